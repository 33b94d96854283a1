"""What all parts of an attempt share."""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from lakeshore import wire
from lakeshore.errors import ClaimLost, DispatchError, LakeshoreError
from lakeshore.planes.contract import Claimed
from lakeshore.worker import os_process
from lakeshore.worker.cancel import CancelScope
from lakeshore.worker.options import Rules
from lakeshore.worker.output import Sink
from lakeshore.worker.sigterm_effects import watch


class _OwnClaim(AbstractContextManager["_OwnClaim", None]):
    """A context for calls that need the job's claim. A `ClaimLost` from elsewhere is the function's error."""

    loss: ClaimLost | None = None

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, ClaimLost):
            self.loss = error


@dataclass(eq=False, repr=False, slots=True)
class RunState:
    """One attempt at a job, in the process that runs its function."""

    envelope: wire.Envelope
    claimed: Claimed
    rules: Rules
    sink: Sink
    cancel: CancelScope
    claim: _OwnClaim = field(default_factory=_OwnClaim)
    refused: LakeshoreError | None = None
    """The latest error that a retry would not fix."""
    names: dict[str, Any] = field(default_factory=dict)
    """The globals of the function, once it is loaded."""

    def note(self, text: str) -> None:
        """Write a note to the job's log."""
        if not self.rules.rank:  # rank 0 has the same note
            self.sink.write("stderr", f"lakeshore: {text}\n")

    def owner_name(self) -> str:
        """Return the name of the directories of the job's owner."""
        from lakeshore.outputs import owner_folders  # most jobs have no owner

        remote = self.rules.remote
        return owner_folders.name_of(
            self.claimed.owner or "", "default" if remote is None else remote.namespace
        )

    def root(self) -> Path:
        """Return the root of the job's keys."""
        if self.claimed.owner is None or self.rules.is_personal:
            return self.rules.root
        from lakeshore.outputs import owner_folders  # most jobs have no owner

        return owner_folders.root_of(self.rules.root, self.owner_name())

    def open(self, name: str) -> memoryview:
        """Return stored content by its name."""
        return self.sink.content.open(name)

    def is_forked(self) -> bool:
        """Return whether the caller is in a process that the function has forked."""
        return os_process.process_token() != self.sink.process

    def check_process(self, what: str) -> None:
        """Raise `DispatchError` in a forked process, where `what` is not allowed."""
        if self.is_forked():
            raise DispatchError(
                f"`{what}` is not allowed in a process forked from the job. Use `{what}` only in the job's "
                "own process. To pass values between the two processes, use a pipe or a "
                "`multiprocessing.Queue`"
            )

    def stop_if_affected(self) -> None:
        """Return the job to its queue instead of storing a value that a subprocess may not have finished."""
        if watch.is_affected(trusts_handler=True):
            self.cancel.end_saved()
