"""Save and load the checkpoints of `run.checkpoint` and `run.resume`, and start a call that resumes."""

from __future__ import annotations

import sys
from functools import partial
from typing import Any

from lakeshore import wire
from lakeshore.base import hooks, interrupts
from lakeshore.base.locks import Lock
from lakeshore.context import current
from lakeshore.errors import ClaimLost, DispatchError
from lakeshore.functions.body import run_body
from lakeshore.wire.content import Split
from lakeshore.wire.owned import FillingOpener
from lakeshore.worker.output import COMMIT_BYTES
from lakeshore.worker.reporting import checkpoints
from lakeshore.worker.running import loading
from lakeshore.worker.running.results import Packer, Results
from lakeshore.worker.running.state import RunState
from lakeshore.worker.running.uploads import Uploads


def run_resuming(
    state: RunState, results: Results, fn: Any, args: list[Any], kwargs: dict[str, Any], **options: Any
) -> Any:
    """Act like `run_body` for a call with the option ``resume``. If it can take no snapshots, say why."""
    obstacle = _obstacle_of(state, fn)
    if obstacle is None:
        call = hooks.resuming_call(state, results, fn, args, kwargs)
        return run_body(call, (), {}, yields=call.yields, **options)
    from lakeshore.operations.stored import SavingReport, saving_frames  # few workers have such an obstacle

    report = SavingReport(saved_at=None, line=None, obstacle=obstacle, notes=[], remarks=[])
    state.sink.variables(saving_frames(report))
    return run_body(fn, args, kwargs, **options)


def _obstacle_of(state: RunState, fn: object) -> str | None:
    if not state.rules.allow_pickled:
        return (
            "this job takes no snapshots, because they are pickles, which its worker does not load. Start "
            "the worker with --allow-pickled"
        )
    if not state.rules.is_child or sys.platform == "win32":
        return (
            "this job takes no snapshots, because its worker runs on Windows, or has registered functions "
            "that cannot be sent to a child process"
        )
    if "_lakeshore_statements" in getattr(fn, "__dict__", ()):  # see `lakeshore.notebook.whole`
        return "a whole cell that an earlier release has submitted takes no snapshots. Submit it again"
    if "pooled" in state.envelope.fn:
        return "a call of an executor or of joblib takes no snapshots. Submit the function with q.submit"
    return None


class Checkpointer:
    """The checkpoints of one attempt."""

    def __init__(self, state: RunState, packer: Packer, uploads: Uploads, results: Results) -> None:
        self._state = state
        self._packer = packer
        self._uploads = uploads
        self._results = results
        self._has_resumed = self._has_saved = self._has_failed_to_save = False
        self._pace: checkpoints.Pace | None = None
        self._saving = Lock()  # a function may save from several threads
        self._checkpoint_content: tuple[str, ...] = ()  # the content that the last stored checkpoint uses
        self._resumed_content: tuple[str, ...] = ()  # that of the checkpoint that other ranks may still read

    def save(self, value: Any, keys: list[str]) -> None:
        """Write a checkpoint. If the worker is draining, stop the function once the checkpoint is stored."""
        with interrupts.postponed():  # the next checkpoint would continue the parts of an unfinished one
            self._save(value, keys)

    def _save(self, value: Any, keys: list[str]) -> None:
        self._state.check_process("run.checkpoint")
        self._state.stop_if_affected()
        self._state.sink.has_own_checkpoints = True
        self._uploads.publish(current(), value, keys)
        split = Split(self._packer.splits)
        packed = self._packer.pack_into(split, wire.pack_apart, value, is_exact=True, may_omit=False)
        names = tuple(split.parts)
        is_last = self._state.cancel.is_draining()
        with self._saving, self._state.claim:
            self._has_saved = True
            batch: list[bytes] = []
            size = 0
            has_content = bool(names or self._checkpoint_content)
            if names and not self._put_checkpoint(split):
                return
            attempt = self._state.claimed.attempt
            for frame in checkpoints.frames_of(packed, attempt, self._results.frames):
                size += len(frame)
                if batch and size > COMMIT_BYTES:
                    self._state.sink.checkpoint(batch, more=True)
                    batch, size = [], len(frame)
                batch.append(frame)
            # Wait if there are files, because the job may delete the previous checkpoint's files next.
            must_wait = is_last or bool(keys) or has_content
            self._pace = self._pace or checkpoints.Pace()
            is_stored = self._state.sink.checkpoint(batch, wait=self._pace.waits() or must_wait)
            if has_content:
                self._checkpoint_content = names if is_stored else self._checkpoint_content
                self._release_earlier_checkpoints()
        if is_last and is_stored:
            self._state.cancel.end_saved()

    def _release_earlier_checkpoints(self) -> None:
        self._state.sink.content.keep("checkpoint", self._checkpoint_content + self._resumed_content)

    def _put_checkpoint(self, split: Split) -> bool:
        """Store the large parts of a checkpoint. On failure, the job continues with the previous one."""
        try:
            self._state.sink.content.put("checkpoint", split)
        except ClaimLost:
            raise
        except DispatchError as exc:
            self._release_earlier_checkpoints()
            if not self._has_failed_to_save:
                self._has_failed_to_save = True
                note = f"could not store a checkpoint, so the previous one is kept: {exc}"
                self._state.sink.write("stderr", f"\n[lakeshore: {note}]\n")
            return False
        return True

    def resume(self, default: Any) -> Any:
        """Return the value of the latest checkpoint, or `default` if there is none."""
        self._state.check_process("run.resume")
        self._state.sink.has_own_checkpoints = True
        with self._saving, self._state.claim:
            is_first = not self._has_resumed
            if is_first and (self._results.frames or self._has_saved):
                self._state.refused = DispatchError(
                    "run.resume: cannot resume, because the job has already yielded a value or saved a "
                    "checkpoint. Call run.resume before the first `yield` and the first `run.checkpoint`"
                )
                raise self._state.refused
            self._has_resumed = True
            if self._state.claimed.fence == 1 and not (self._has_saved or self._state.rules.rank):
                return default
            names: list[str] = []

            def opener(name: str) -> memoryview:
                names.append(name)
                return self._state.open(name)

            def fill(name: str, target: memoryview) -> None:
                target[:] = opener(name)

            saved = self._state.sink.resume(partial(checkpoints.read, opener=FillingOpener(opener, fill)))
            self._checkpoint_content = tuple(names)
            if is_first and self._state.rules.rank == 0:
                self._resumed_content = tuple(names)
        if saved is None:
            return default
        if is_first:
            self._results.continue_from(saved)
        return loading.unpickled(self._state, saved.value, "run.resume: the checkpoint")
