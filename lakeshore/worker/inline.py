"""Runs functions in the worker's own thread: the default of `run_worker` and of a kernel's worker."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from lakeshore.functions.body import carrying
from lakeshore.planes.contract import Claimed, Plane
from lakeshore.worker import display, patches
from lakeshore.worker.execute import CancelScope, perform
from lakeshore.worker.heartbeat import RunningJob
from lakeshore.worker.journals import Flusher, Journals
from lakeshore.worker.options import Rules
from lakeshore.worker.os_process import ProcessState, ProcessToken, owns_the_process, process_token
from lakeshore.worker.outcome import Done, Outcome

if TYPE_CHECKING:
    from lakeshore.wire import Envelope
    from lakeshore.worker.figures import Figures


class InlineRunner:
    """Runs functions in the slot's own thread."""

    def __init__(
        self, plane: Plane, rules: Rules, flusher: Flusher, *, tee: Callable[[str], object] | None = None
    ) -> None:
        self._plane, self._rules, self._flusher, self._tee = plane, rules, flusher, tee
        # A process of our own returns to its directory after each job; a kernel's directory is the user's.
        self._directory = str(Path.cwd()) if owns_the_process() else None
        self._state = ProcessState(environ=False)
        self._process = process_token()
        self._installed = patches.Installed()
        self._installed.__enter__()
        self._carrying: carrying | None = None

    def send_ahead(self, claims: Sequence[Claimed]) -> None:
        """Do nothing: no function runs ahead in this thread."""

    def take_back(self, claims: list[Claimed]) -> list[Claimed]:
        """Return `claims`: none has begun."""
        return claims

    def run(self, job: RunningJob, envelope: Envelope) -> Outcome:
        """Run one job's function to its outcome."""
        cancel = CancelScope()
        journals = _InlineJournals(self._plane, job, self._flusher, cancel=cancel, tee=self._tee)
        journals.process = self._process
        if self._carrying is None:  # kept until there is no next job, which would have to set it up again
            self._carrying = carrying()
            self._carrying.__enter__()
        job.cancel = cancel
        try:
            outcome = perform(envelope, job.claimed, self._rules, journals, cancel)
            journals.close(has_result=isinstance(outcome, Done))
            return outcome
        finally:
            if self._directory is not None:
                try:  # noqa: SIM105 - at each job, and suppress costs more than the call
                    os.chdir(self._directory)
                except OSError:
                    pass  # the function removed it
                self._state.put_back()

    def warm_up(self) -> None:
        """Let threads start as before: no function runs."""
        self._stop_carrying()

    def close(self) -> None:
        """Restore what was patched in this process."""
        self._stop_carrying()
        self._installed.__exit__()

    def _stop_carrying(self) -> None:
        kept, self._carrying = self._carrying, None
        if kept is not None:
            kept.__exit__(None, None, None)


class _InlineJournals(Journals):
    """The journals of a function in this process, which displays objects and no bundles."""

    process: ProcessToken
    figures: Figures | None = None

    def show(self, obj: object, id: str | None = None) -> None:
        """Format `obj` and write it to the log."""
        self.display(display.bundle(obj), id)
