"""Run job functions in the worker's own thread. This is the default for `run_worker` and in a kernel."""

from __future__ import annotations

import functools
import os
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn

from lakeshore import settings
from lakeshore.errors import LakeshoreError
from lakeshore.functions import transport
from lakeshore.functions.body import carrying
from lakeshore.planes.contract import Claimed, Plane
from lakeshore.wire.earlier import needs_reader
from lakeshore.wire.origin import is_submitted_call
from lakeshore.wire.resumable import resumes
from lakeshore.worker import patches
from lakeshore.worker.cancel import CancelScope
from lakeshore.worker.execute import perform
from lakeshore.worker.garbage import Collector
from lakeshore.worker.heartbeat import RunningJob
from lakeshore.worker.job_folder import folder_to_enter
from lakeshore.worker.options import Rules
from lakeshore.worker.os_process import ProcessState, ProcessToken, owns_the_process, process_token, shell
from lakeshore.worker.outcome import Done, Outcome
from lakeshore.worker.reporting.journals import Flusher, Journals
from lakeshore.worker.running.loading import takes_parcel
from lakeshore.worker.sigterm_effects import watch

if TYPE_CHECKING:
    from lakeshore.wire import Envelope
    from lakeshore.wire.job_config import JobConfig
    from lakeshore.worker.children.process import ChildRunner

_KEPT_VALUES: Final = "lakeshore.worker.once.values"
"""The module with the values of `run.once`, which only their first use imports."""


class InlineRunner:
    """Runs plain calls in the slot's own thread, and gives other jobs to a `ChildRunner`.

    Those are cells and parcels, and calls that have ranks, or come from a notebook in another directory,
    because other code may depend on this process's working directory. So is a call with an owner, which
    shares no process with the jobs of others, and one that resumes, whose snapshots are of a whole process.
    """

    def __init__(
        self,
        plane: Plane,
        rules: Rules,
        flusher: Flusher,
        make_runner: Callable[..., ChildRunner],
        *,
        tee: Callable[[str], object] | None = None,
        once: bool = False,
    ) -> None:
        self._plane, self._rules, self._flusher, self._tee = plane, rules, flusher, tee
        # A kernel's environment goes on changing, which must not reach the jobs that it has already queued.
        self._make_runner = functools.partial(make_runner, environment=settings.without_token())
        self._once = once
        # Restore the working directory after each job, except in a kernel, where it belongs to the user.
        self._directory = str(Path.cwd()) if owns_the_process() else None
        self._state = ProcessState(environ=False)
        self._process = process_token()
        self._installed = patches.Installed()
        self._installed.__enter__()
        self._carrying: carrying | None = None
        self._child: ChildRunner | None = None
        self._collector = Collector()
        if not once and hasattr(shell(), "_lakeshore_session"):  # the notebook has the magics
            self._children().expect_jobs()

    def send_ahead(self, claims: Sequence[Claimed]) -> None:
        """Do nothing, because this runner cannot start jobs ahead of `run`."""

    def take_back(self, claims: list[Claimed]) -> list[Claimed]:
        """Return all of `claims`, because none of them has started."""
        return claims

    def run(self, job: RunningJob, envelope: Envelope) -> Outcome:
        """Run one job function and return its outcome."""
        is_apart = job.claimed.owner is not None or resumes(envelope.fn) or is_submitted_call(envelope.cfg)
        takes_process = takes_parcel(envelope, self._rules) or (
            self._rules.allow_pickled and needs_reader(envelope)
        )
        if (
            takes_process
            or (is_apart and self._can_separate)
            or (envelope.cfg and self._needs_child(envelope.cfg))
        ):
            return self._run_in_child(job, envelope)
        self._collector.before_job()
        began = time.monotonic()
        outcome = self._run_here(job, envelope)
        if _KEPT_VALUES in sys.modules:
            sys.modules[_KEPT_VALUES].free_after_job()
        self._collector.after_job(time.monotonic() - began, has_cycles=False)
        return outcome

    def _run_here(self, job: RunningJob, envelope: Envelope) -> Outcome:
        cancel = CancelScope()
        journals = _InlineJournals(self._plane, job, self._flusher, cancel=cancel, tee=self._tee)
        journals.process = self._process
        if self._carrying is None:  # kept between consecutive jobs, to avoid setting it up for each
            self._carrying = carrying()
            self._carrying.__enter__()
        job.cancel = cancel
        try:
            outcome = perform(envelope, job.claimed, self._rules, journals, cancel)
            journals.close(has_result=isinstance(outcome, Done))
            return outcome
        finally:
            if self._directory is not None:
                try:  # noqa: SIM105 - this runs for every job, and suppress costs more than the call
                    os.chdir(self._directory)
                except OSError:
                    pass  # the function removed it
                self._state.put_back()

    @functools.cached_property
    def _can_separate(self) -> bool:
        """Whether there can be a child process, which needs the registered functions."""
        try:
            for fn in self._rules.registry.values():
                transport.describe(fn)
        except LakeshoreError:
            return False
        return True

    def _needs_child(self, cfg: JobConfig) -> bool:
        if "process" in cfg or "ranks" in cfg:
            return True
        origin = cfg.get("origin")
        if not self._rules.job_folders or not isinstance(origin, dict):
            return False
        try:
            if origin.get("folder") == os.getcwd():  # noqa: PTH109 - this runs for every job
                return False
            folder = folder_to_enter(cfg)
            return folder is not None and not Path(folder).samefile(".")
        except OSError:  # the working directory was deleted
            return True

    def _run_in_child(self, job: RunningJob, envelope: Envelope) -> Outcome:
        self._stop_carrying()
        return self._children().run(job, envelope)

    def _children(self) -> ChildRunner:
        if self._child is None:  # many inline workers never need it
            self._child = self._make_runner()
        return self._child

    def warm_up(self) -> None:
        """While no job is running, stop passing the run context to new threads, and free unused memory."""
        self._stop_carrying()
        if _KEPT_VALUES in sys.modules:
            sys.modules[_KEPT_VALUES].free_after_job()
        if self._child is not None:
            self._child.warm_up()

    def close(self) -> None:
        """Undo the patches, and stop the child process if there is one."""
        self._stop_carrying()
        self._installed.__exit__()
        if _KEPT_VALUES in sys.modules:
            sys.modules[_KEPT_VALUES].free_after_worker(may_return=self._once)
        if self._child is not None:
            self._child.close()

    def _stop_carrying(self) -> None:
        kept, self._carrying = self._carrying, None
        if kept is not None:
            kept.__exit__(None, None, None)


class _InlineJournals(Journals):
    """The sink of a job that runs in this process: its journals, plus the formatting of displayed objects."""

    _cancel: CancelScope
    process: ProcessToken
    figures: Any = None
    is_automatic = False

    @property
    def holder(self) -> str:
        """The id of the slot that runs the job."""
        return self._job.worker_id

    def on_release(self, callback: Callable[[], object]) -> None:
        """Do nothing, because only a child process holds a notebook's objects."""

    def on_deletion(self, callback: Callable[[bytes], object]) -> None:
        """Do nothing, like `on_release`."""

    def finish(self, *, has_failed: bool = False) -> None:
        """Disable cancellation, so that the cell's variables can be stored."""
        if self._cancel.reason is None and watch.is_affected(has_failed=has_failed):
            self.leave()
        self._cancel.close()

    def leave(self) -> NoReturn:
        """Return the job to its queue. The stack unwinds, because the process belongs to the worker."""
        self._cancel.end_saved()
