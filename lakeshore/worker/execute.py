"""Execute one job: load its function, call it in its run context, and serialize its result.

Errors are returned as outcomes. Only a lost claim is raised.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from lakeshore import settings, wire
from lakeshore.base import hooks, interrupts, once_hooks
from lakeshore.base.patching import Assigned, tolerating
from lakeshore.context import RunContext, job_context
from lakeshore.errors import (
    ClaimLost,
    ContentError,
    KeyContractError,
    PickleRefused,
    RuntimeMismatch,
    StaleSource,
    UnknownInvocation,
    UnpackError,
)
from lakeshore.functions import copies
from lakeshore.functions.body import BodyWrapper, run_body
from lakeshore.functions.logs import logs_as
from lakeshore.planes.contract import Claimed
from lakeshore.wire import resumable
from lakeshore.wire.earlier import needs_reader
from lakeshore.wire.notice import KIND as NOTICE
from lakeshore.wire.origin import is_submitted_cell
from lakeshore.worker import display, job_folder, os_process, output, patches
from lakeshore.worker.cancel import CancelScope
from lakeshore.worker.children.outdated import OutdatedProcess
from lakeshore.worker.options import Rules
from lakeshore.worker.outcome import Done, Failed, Outcome, Reported, Stopped, failed, user_traceback
from lakeshore.worker.output import Sink
from lakeshore.worker.programs.attempt import Attempt
from lakeshore.worker.reporting.written_keys import record_keys
from lakeshore.worker.running import gpu_memory, loading
from lakeshore.worker.running.folders import Folders
from lakeshore.worker.running.results import Packer, Results
from lakeshore.worker.running.resuming import Checkpointer, run_resuming
from lakeshore.worker.running.state import RunState
from lakeshore.worker.running.uploads import JobOutputs, Uploads
from lakeshore.worker.sigterm_effects import watch

if TYPE_CHECKING:
    from lakeshore.metrics.logged import Logger
    from lakeshore.shipping.git_trees.mount import Mount
    from lakeshore.shipping.moved_values import MoveCall
    from lakeshore.worker.running.script import Script

_REFUSALS: Final = (PickleRefused, RuntimeMismatch, StaleSource, UnpackError, ContentError, UnknownInvocation)
"""Errors while loading a job that a retry would not fix."""
_NO_CONTEXT: Final[AbstractContextManager[object]] = nullcontext()


def perform(
    envelope: wire.Envelope,
    claimed: Claimed,
    rules: Rules,
    sink: Sink,
    cancel: CancelScope,
    *,
    may_move: bool = False,
    script: Script | None = None,
) -> Outcome:
    """Run one job function in this thread, in a copy of the thread's context variables.

    The programs that it starts are ended unless it succeeds. See `lakeshore.worker.programs`.

    Parameters
    ----------
    cancel : CancelScope
        A scope that was created for this run, in this thread.
    may_move : bool
        Whether the caller can give the job a new process if the outcome `asks_for_process`.
    script : Script, optional
        For a job whose threads are part of its work, and that ends its process unless it is a cell.

    Raises
    ------
    ClaimLost
        If a frame was rejected because another worker has the job.
    """
    state = RunState(envelope, claimed, rules, sink, cancel)
    run = _Run(state, may_move, script)
    attempt = Attempt.of(rules.store, claimed, os.getpid())
    cancel.unblock = attempt.unblock
    cancel.with_programs = attempt.interrupting
    context = copy_context()
    context.run(attempt.begin)
    borrower = once_hooks.Borrower(claimed.owner)
    context.run(once_hooks.borrower.set, borrower)
    watch.begin_job()
    outcome = None
    try:
        outcome = _outcome_of(state, run.results, *cancel.run(context.run, run.steps))
        if run.post_mortem is not None and not isinstance(outcome, Done):
            outcome = replace(outcome, post_mortem=run.post_mortem)
        if isinstance(outcome, Failed) and claimed.owner is not None and not rules.is_personal:
            from lakeshore.worker.running import missing_software  # most jobs succeed

            outcome = missing_software.with_advice(outcome, claimed.queue)
        return outcome
    finally:
        borrower.ended_at = time.monotonic()
        if run.call is not None:  # a cancellation may have come just before its clean-up
            context.run(run.call.close)
        # As in a kernel, the next cell may use the programs of one that has failed. A retry ends them first.
        if not isinstance(outcome, Failed) or (attempt.has_programs and "process" not in envelope.cfg):
            attempt.close(keeps_programs=isinstance(outcome, Done))
        run.outputs.close()  # after the programs, which may have been writing


def _outcome_of(state: RunState, results: Results, value: object, exc: BaseException | None) -> Outcome:
    if isinstance(exc, ClaimLost) and state.claim.loss is exc:
        raise exc
    if isinstance(value, Failed):
        return value
    if state.cancel.reason is not None:  # a stopped function has no result, even if it returned normally
        return Stopped(state.cancel.reason, None if exc is None else user_traceback(exc), results.frames)
    if watch.is_affected(has_failed=exc is not None):
        return Stopped("release", None, results.frames)
    if exc is not None:
        failure = failed(exc, refused=state.refused is exc, frames=results.frames)
        with tolerating("measure the GPU's memory"):
            if gpu_memory.is_shortage(exc):
                return gpu_memory.explained(failure, state.envelope.cfg.get("origin"))
        return failure
    assert isinstance(value, Done)
    return value


class _Run:
    """One attempt at a job function: load it, and call it in its run context."""

    def __init__(self, state: RunState, may_move: bool, script: Script | None) -> None:
        self._state = state
        self._script = script
        self._may_move = may_move
        self.outputs = JobOutputs(state)
        self._uploads = Uploads(state, self.outputs)
        packer = Packer(state)
        self.results = Results(state, packer, self._uploads)
        self._checkpointer = Checkpointer(state, packer, self._uploads, self.results)
        self._logger: Logger | None = None
        self.call: loading.Call | None = None
        self.post_mortem: bytes | None = None

    def steps(self) -> Done | Failed:
        """Run the function. A process that the function forked exits here, as it would after a script."""
        patches.renew()
        output.current.set(self._state.sink)
        interrupts.current.set(self._state.cancel)
        process = self._state.sink.process
        try:
            outcome = Folders(self._state, self._uploads, self._call).call_inside()
        except BaseException as exc:
            os_process.exit_if_forked(process, exc)
            if self._state.sink.figures is not None and isinstance(exc, Exception):
                self._state.sink.figures.show_unseen()
            raise
        os_process.exit_if_forked(process)
        if self._state.sink.figures is not None:
            self._state.sink.figures.show_unseen()
        return outcome

    def _call(self, mount: Mount | None, relocate: MoveCall | None) -> Done | Failed:
        fn = self._state.envelope.fn
        if fn.get("kind") == NOTICE:
            return self._notify()
        state = self._state
        if loading.takes_parcel(state.envelope, state.rules):
            self.call = hooks.parcel_call(state)
        elif needs_reader(state.envelope) and state.rules.is_child:
            self.call = hooks.earlier_call(state)
        elif not state.rules.allow_pickled and fn.get("parcel", {}).get("environment", {}).get("variables"):
            state.note(
                "this job lacks the notebook's environment variables and settings, because its worker was "
                "started without --allow-pickled"
            )
        outcome = None
        try:
            outcome = self._load_and_call(mount, relocate)
            return outcome
        except BaseException as error:  # the frames are recorded while the process has the job's modules
            if self._may_be_debugged(error):
                state.cancel.hold(True)
                with tolerating("record the frames of the error"):
                    like = output.failed_like(error)
                    self.post_mortem = wire.pack({"like": like}) if like else hooks.packed_frames(error)
            raise
        finally:
            if not state.is_forked():
                self._end(has_failed=not isinstance(outcome, Done))

    def _end(self, *, has_failed: bool) -> None:
        """Run the exit handlers while the job has its modules, and before its files are collected."""
        state = self._state
        if self._script is not None and "process" not in state.envelope.cfg:
            modules = () if self.call is None else self.call.modules()
            self._script.end(modules, has_failed=has_failed, is_stopped=state.cancel.stopping())
        if self.call is not None:
            with state.cancel.postponed():
                self.call.close()

    def _may_be_debugged(self, error: BaseException) -> bool:
        state = self._state
        if state.is_forked() or isinstance(error, Reported) or "pooled" in state.envelope.fn:
            return False
        # A child process is not told whether it is stopped because of the timeout.
        has_timed_out = state.cancel.reason in ("timeout", "lost") and "timeout" in state.envelope.cfg
        return state.cancel.reason is None or has_timed_out

    def _load_and_call(self, mount: Mount | None, relocate: MoveCall | None) -> Done | Failed:
        rules, envelope = self._state.rules, self._state.envelope
        loaded: list[Any] = []
        fetching = wire.fetch_result.set(self._result_of)
        try:
            described = resumable.to_load(envelope.fn)
            # The task of a study may have `os.path.exists` in its globals.
            is_study = envelope.key is not None and "pooled" in envelope.fn
            with Assigned(copies.collected, loaded), _reporting_looks() if is_study else _NO_CONTEXT:
                if self.call is None:
                    opener = self._state.sink.content.open if envelope.content else None
                    fn = loading.function(described, rules, mount, opener)
                    args, kwargs = loading.arguments(envelope, opener)
                else:
                    fn, args, kwargs = self.call.load(described, mount, may_move=self._may_move)
            self._state.names = getattr(fn.fn if isinstance(fn, BodyWrapper) else fn, "__globals__", {})
            move_back = None
            if relocate is not None and not envelope.cfg.get("lazy_content"):  # a cell moves its own paths
                parts = [fn, args, kwargs]
                move_back = relocate(parts) if self.call is None else self.call.moved(relocate, parts)
        except (*_REFUSALS, OutdatedProcess) as exc:
            if isinstance(exc, ContentError) and self._state.cancel.reason is not None:
                raise  # the download was interrupted
            return failed(exc, refused=True)
        finally:
            if not is_submitted_cell(envelope.cfg):  # a cell loads its own variables
                wire.fetch_result.reset(fetching)
        try:
            context = self._context()
        except KeyContractError as exc:
            return failed(exc, refused=True)
        setup = envelope.cfg.get("logging")
        if isinstance(pool := envelope.fn.get("pooled"), dict):
            fn = loading.for_pool(fn, pool, rules)
        spares = copies.discarding_unchanged(loaded) if loaded else _NO_CONTEXT
        call: Callable[..., Any] = run_body
        if rules.rank is not None:
            from lakeshore.worker.ranks.member import run_in_rank  # few jobs have ranks

            call = run_in_rank
        elif described is not envelope.fn:
            call = partial(run_resuming, self._state, self.results)
        with context as run, logs_as(setup) if isinstance(setup, dict) else _NO_CONTEXT:
            self.outputs.begin(run.root)
            running = _NO_CONTEXT if self.call is None else self.call.running()
            threads = _NO_CONTEXT if self._script is None else self._script.awaiting_threads(self._state)
            with spares, running, self._keeping_variables(), threads:
                value = call(
                    fn,
                    args,
                    kwargs,
                    emit=self.results.emit,
                    check=self.results.check,
                    forked=os_process.end,
                    manifest=self.results.manifest,
                )
            written = self._uploads.publish_all(run, value)
        if move_back is not None:
            value = move_back(value)
        if written:
            record_keys(self._state.sink, run.root, written, is_uploaded=rules.remote is not None)
        done = self.results.finish(value)
        merged = self.outputs.close(has_succeeded=not self._state.cancel.stopping())
        if merged:
            self._uploads.share(run.root, merged)
        return done

    def _result_of(self, job: str) -> object:
        if is_submitted_cell(self._state.envelope.cfg):
            self._state.names = vars(sys.modules["__main__"])
        result = loading.result_of(self._state, job)
        self.outputs.receive(job, result)
        return result

    def _context(self) -> AbstractContextManager[RunContext]:
        """Return the context in which `lakeshore.run` refers to this job."""
        rules, envelope = self._state.rules, self._state.envelope
        folder = (
            job_folder.folder_of(envelope.cfg) if rules.is_automatic and not settings.read().root else None
        )
        return job_context(
            prefix=envelope.prefix,
            root=self._state.root() if folder is None else Path(folder),
            invocation_id=self._state.claimed.id,
            attempt=self._state.claimed.attempt,
            fence=self._state.claimed.fence,
            on_progress=self._progress,
            on_display=self._show,
            on_missing=None
            if rules.remote is None
            else partial(rules.remote.fetch, job=self._state.claimed.id),
            on_checkpoint=self._checkpointer.save,
            on_resume=self._checkpointer.resume,
            cancelled=self._state.cancel.stopping,
            stopping=self._state.cancel.is_draining,
            on_log=self._log,
            paths=self.outputs,
        )

    def _keeping_variables(self) -> AbstractContextManager[object]:
        """Return a context that stores the cell's variables on exit, if the job asks for that."""
        keep = self._state.envelope.cfg.get("keep")
        if not isinstance(keep, dict) or not self._state.rules.allow_pickled:
            return _NO_CONTEXT
        return hooks.keep_variables(self._state.names, keep, self._state.sink)

    def _notify(self) -> Done | Failed:
        """Send a notification. A job may supply its own address only if it could also run arbitrary code."""
        fn = self._state.envelope.fn
        if "address" in fn and not self._state.rules.allow_pickled:
            return Failed(
                "PickleRefused",
                "this worker does not let jobs from this store or control plane choose their own "
                "notification address. Submit with notify=True to use the address in the worker's "
                "LAKESHORE_NOTIFY, or start the worker with --allow-pickled",
                refused=True,
            )
        problem = self._state.sink.notify(fn)
        return Failed("NotSent", problem) if problem else Done(wire.pack(None))

    def _progress(self, done: float, total: float | None = None, note: str | None = None) -> None:
        if not self._state.is_forked():
            self._state.sink.progress(done, total, note)

    def _log(self, values: Mapping[Any, Any]) -> None:
        if self._state.is_forked():
            return
        if self._logger is None:
            from lakeshore.metrics.logged import Logger  # it would delay the start of every child process

            self._logger = Logger(self._state.sink.record, partial(self._state.sink.write, "stderr"))
        self._logger(values)

    def _show(self, obj: object) -> None:
        if self._state.is_forked():
            print(display.bundle(obj).get("text/plain", ""), flush=True)  # noqa: T201 - it has no sink
        else:
            data, metadata = display.formatted(obj)
            self._state.sink.display(data, None, metadata)


def _reporting_looks() -> AbstractContextManager[None]:
    from lakeshore.tracking.patches import reporting_looks  # few jobs need it

    return reporting_looks()
