"""Execute one job: load its function, call it in its run context, and serialize its result.

Errors are returned as outcomes. Only a lost claim is raised.
"""

from __future__ import annotations

import os
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from lakeshore import settings, wire
from lakeshore.base import hooks, thread_jobs
from lakeshore.base.caching import remember
from lakeshore.base.integrations.registry import package_of
from lakeshore.base.locks import Lock
from lakeshore.base.patching import Assigned
from lakeshore.context import RunContext, current, job_context, stamp_of
from lakeshore.errors import (
    ClaimLost,
    ContentError,
    DispatchError,
    KeyContractError,
    LakeshoreError,
    PackError,
    PickleRefused,
    RuntimeMismatch,
    StaleSource,
    TransportError,
    UnknownInvocation,
    UnpackError,
)
from lakeshore.functions import copies, transport
from lakeshore.functions.body import BodyWrapper, run_body
from lakeshore.functions.logs import logs_as
from lakeshore.functions.yields import Yields, is_key_manifest
from lakeshore.keys import join, strings
from lakeshore.metrics.logged import Logger
from lakeshore.metrics.numbers import numbers_in
from lakeshore.planes.content.store import StorageError
from lakeshore.planes.contract import RESULT_SUFFIX, Claimed
from lakeshore.queues.notice import KIND as NOTICE
from lakeshore.queues.stream import STREAMED
from lakeshore.wire import readers
from lakeshore.wire.codecs import CONTENT_MARK
from lakeshore.wire.content import LazyOpener, Opener, Split
from lakeshore.wire.large import BYTES, Packed, cut
from lakeshore.wire.owned import FillingOpener
from lakeshore.wire.paths import are_arguments
from lakeshore.worker import display, job_folder, os_process, output, patches, result_table
from lakeshore.worker.cancel import CancelScope
from lakeshore.worker.children.outdated import OutdatedProcess
from lakeshore.worker.full_disk import NoSpace
from lakeshore.worker.job_project import JobProject
from lakeshore.worker.options import Rules
from lakeshore.worker.outcome import Document, Done, Failed, Outcome, Stopped, failed, user_traceback
from lakeshore.worker.output import COMMIT_BYTES, Sink
from lakeshore.worker.programs.attempt import Attempt
from lakeshore.worker.reporting import checkpoints
from lakeshore.worker.reporting.written_keys import record_keys
from lakeshore.worker.sigterm_effects import watch

if TYPE_CHECKING:
    from lakeshore.operations.stored import WorkspaceReport
    from lakeshore.shipping.git_trees.mount import Mount
    from lakeshore.shipping.manifest import FileOptions
    from lakeshore.shipping.moved_values import MoveCall
    from lakeshore.shipping.own_folders.running import SweptJob
    from lakeshore.worker.remote import RemoteFiles

T = TypeVar("T")

KNOWN: Final = 1000
"""The maximum number of by-reference functions that a worker caches."""
RESULT_BYTES: Final = 60 * 1024 * 1024
"""A result above this size does not fit into one request to a control plane. If it cannot be stored as
content, because the client or the plane is from an earlier release, it is stored in pieces."""
_REFUSALS: Final = (PickleRefused, RuntimeMismatch, StaleSource, UnpackError, ContentError, UnknownInvocation)
"""Errors while loading a job that a retry would not fix."""
_NO_CONTEXT: Final[AbstractContextManager[object]] = nullcontext()
_ITEMS_CHECKED: Final = 20
"""The number of items of an unserializable result that are checked for figures."""


def perform(
    envelope: wire.Envelope,
    claimed: Claimed,
    rules: Rules,
    sink: Sink,
    cancel: CancelScope,
    *,
    may_move: bool = False,
) -> Outcome:
    """Run one job function in this thread, in a copy of the thread's context variables.

    The programs that it starts are ended unless it succeeds. See `lakeshore.worker.programs`.

    Parameters
    ----------
    cancel : CancelScope
        A scope that was created for this run, in this thread.
    may_move : bool
        Whether the caller can give the job a new process if the outcome `asks_for_process`.

    Raises
    ------
    ClaimLost
        If a frame was rejected because another worker has the job.
    """
    run = _Run(envelope, claimed, rules, sink, cancel, may_move)
    attempt = Attempt.of(rules.store, claimed, os.getpid())
    cancel.unblock = attempt.unblock
    context = copy_context()
    context.run(attempt.begin)
    watch.begin_job()
    outcome = None
    try:
        outcome = _outcome_of(run, cancel, *cancel.run(context.run, run.steps))
        return outcome
    finally:
        if run.project is not None:  # a cancellation may have come just before its clean-up
            context.run(run.project.close)
        # As in a kernel, the next cell may use the programs of one that has failed. A retry ends them first.
        if not isinstance(outcome, Failed) or (attempt.has_programs and "process" not in envelope.cfg):
            attempt.close(keeps_programs=isinstance(outcome, Done))


def _outcome_of(run: _Run, cancel: CancelScope, value: object, exc: BaseException | None) -> Outcome:
    if isinstance(exc, ClaimLost) and run.claim.loss is exc:
        raise exc
    if isinstance(value, Failed):
        return value
    if cancel.reason is not None:  # a stopped function has no result, even if it returned normally
        return Stopped(cancel.reason, None if exc is None else user_traceback(exc), run.frames)
    if watch.is_affected(has_failed=exc is not None):
        return Stopped("release", None, run.frames)
    if exc is not None:
        return failed(exc, refused=run.refused is exc, frames=run.frames)
    assert isinstance(value, Done)
    return value


class _OwnClaim(AbstractContextManager["_OwnClaim", None]):
    """A context for calls that need the job's claim. A `ClaimLost` from elsewhere is the function's error."""

    loss: ClaimLost | None = None

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, ClaimLost):
            self.loss = error


class _Run:
    """One attempt at a job function: load it, call it in its run context, and serialize its result."""

    def __init__(
        self,
        envelope: wire.Envelope,
        claimed: Claimed,
        rules: Rules,
        sink: Sink,
        cancel: CancelScope,
        may_move: bool,
    ) -> None:
        self._envelope, self._claimed, self._rules = envelope, claimed, rules
        self._sink, self._cancel = sink, cancel
        self._may_move = may_move
        self.project: JobProject | None = None
        self.frames = 0
        self._published: dict[str, str] = {}  # the `stamp_of` each uploaded file, by key
        self._has_resumed = self._has_saved = self._has_failed_to_save = self._has_earlier_values = False
        self._is_shrinking = False  # whether the small parts of a value that is too large are being stored
        self._keys: list[Any] | None = []  # see `checkpoints.Saved`
        self._pace: checkpoints.Pace | None = None
        self._logger: Logger | None = None
        self._saving = Lock()  # a function may save from several threads
        self.refused: LakeshoreError | None = None
        self.claim = _OwnClaim()
        self._names: dict[str, Any] = {}
        self._checkpoint_content: tuple[str, ...] = ()  # the content that the last stored checkpoint uses
        self._resumed_content: tuple[str, ...] = ()  # that of the checkpoint that other ranks may still read

    def steps(self) -> Done | Failed:
        """Run the function. A process that the function forked exits here, as it would after a script."""
        patches.renew()
        output.current.set(self._sink)
        remote, process = self._rules.remote, self._sink.process
        try:
            outcome = self._call_here(None) if remote is None else self._call_mounted(remote)
        except BaseException as exc:
            os_process.exit_if_forked(process, exc)
            if self._sink.figures is not None and isinstance(exc, Exception):
                self._sink.figures.show_unseen()
            raise
        os_process.exit_if_forked(process)
        if self._sink.figures is not None:
            self._sink.figures.show_unseen()
        return outcome

    def _call_mounted(self, remote: RemoteFiles) -> Done | Failed:
        """Call the function with the job's own code first on the import path."""
        try:
            with remote.mounted(self._envelope.cfg) as mount:
                origin = self._envelope.cfg.get("origin")
                # A thread of a kernel must not change that kernel's directory or modules.
                is_in_kernel = settings.kernel_host() and not os_process.owns_the_process()
                is_hosted = settings.client_environment() and not is_in_kernel
                if isinstance(origin, dict) and "directory" in origin and is_hosted:
                    return self._call_hosted(mount, origin, remote)
                return self._call_here(mount)
        except TransportError as exc:
            if exc.code == "archive_refused":
                return failed(exc, refused=True)
            raise

    def _call_here(self, mount: Mount | None) -> Done | Failed:
        """Call the function in the working directory, of which a job of a sweep gets its own version."""
        if self._rules.job_folders and (note := job_folder.why_elsewhere(self._envelope)):
            self._note(note)
        swept = self._swept()
        if swept is None:
            return self._call(mount)
        from lakeshore.shipping.own_folders.running import own_folder, tree_for

        with own_folder(swept, tree_for(swept, settings.read().home)):
            return self._call(mount)

    def _swept(self) -> SweptJob | None:
        cfg = self._envelope.cfg
        if "own_folder" not in cfg or not self._rules.allow_pickled:
            return None
        if sys.platform == "win32" or not Path.cwd().name:
            self._note(
                f"the jobs of this sweep share the files in {Path.cwd()}, so give those different names"
            )
            return None
        from lakeshore.operations.members import Members
        from lakeshore.shipping.own_folders.running import SweptJob

        return SweptJob(
            id=self._claimed.id,
            option=cfg["own_folder"],
            members=Members.of(self._envelope),
            is_beside_kernel=job_folder.folder_of(cfg) == str(Path.cwd()),
            note=self._note,
            report=self._report,
            is_forked=self._is_forked,
        )

    def _note(self, text: str) -> None:
        if not self._rules.rank:  # rank 0 has the same note
            self._sink.write("stderr", f"lakeshore: {text}\n")

    def _report(self, facts: WorkspaceReport) -> None:
        from lakeshore.operations.stored import workspace_frames

        self._sink.variables(workspace_frames(facts))

    def _call_hosted(self, mount: Mount | None, origin: dict[str, Any], remote: RemoteFiles) -> Done | Failed:
        """Call the function in its directory on the host of an agent, with the files that were sent."""
        from lakeshore.shipping.job_imports import unload_kept_modules  # only a host needs shipping

        cfg = self._envelope.cfg
        root = self._rules.root
        claimed = self._claimed
        try:
            os_process.enter_hosted_folder(origin, root)
        except OSError as exc:
            return Failed(
                type(exc).__name__,
                f"the job cannot run in the directory {exc.filename!r} on the host ({exc.strerror}). Create "
                "the directory, or connect again and pass another directory to --cd",
                refused=True,
            )

        def store(path: Path, key: str) -> bool:
            if self._cancel.stopping():
                return False
            try:
                full = join(self._envelope.prefix, key, "key")
                if full not in self._published:
                    remote.attach(claimed.id, claimed.fence, path, full, self._cancel.stopping)
            except NoSpace as exc:
                self._note(f"{key} stays on the host, because storing a copy failed: {exc}")
                return False
            except LakeshoreError:  # the job's work is done, and the file is still on the host
                return False
            return full not in self._published

        if "files" not in cfg:
            unload_kept_modules()
            return self._call(mount)
        from lakeshore.shipping.workspace import HostedJob, workspace

        job = HostedJob(
            options=cast("FileOptions", cfg),
            submitted_from=origin["folder"],
            is_in_users_folder=origin["directory"] is not None,
            root=root,
            notebook_folders=root / os_process.NOTEBOOK_FOLDERS,
            mount=mount,
            open_content=self._open,
            note=self._note,
            report=self._report,
            store=store,
            is_forked=self._is_forked,
            remember=self._sink.remember,
            remembered=self._sink.remembered if claimed.fence > 1 else list,
            swept=self._swept(),
            id=claimed.id,
            rank=self._rules.rank,
        )
        with workspace(job) as relocate:
            return self._call(mount, relocate)

    def _call(self, mount: Mount | None, relocate: MoveCall | None = None) -> Done | Failed:
        fn = self._envelope.fn
        if fn.get("kind") == NOTICE:
            return self._notify()
        if "project" not in fn and "pooled" not in fn and self._rules.rank is None:
            return self._load_and_call(mount, relocate, None)
        project = self.project = JobProject(self._envelope, self._rules, self._open, self._note)
        try:
            return self._load_and_call(mount, relocate, project)
        finally:
            if not self._is_forked():
                with self._cancel.postponed():
                    project.close()

    def _load_and_call(
        self, mount: Mount | None, relocate: MoveCall | None, project: JobProject | None
    ) -> Done | Failed:
        rules, envelope = self._rules, self._envelope
        loaded: list[Any] = []
        fetching = wire.fetch_result.set(self._result_of)
        try:
            opener = self._sink.content.open if envelope.content else None
            with Assigned(copies.collected, loaded):
                if project is not None:
                    project.open(mount, may_move=self._may_move)
                fn = _resolved(envelope.fn, _rules_for(envelope.fn, rules, project), mount, opener)
            self._names = getattr(fn.fn if isinstance(fn, BodyWrapper) else fn, "__globals__", {})
            args, kwargs = _arguments(envelope, opener)
            move_back = None
            if relocate is not None and not envelope.cfg.get("lazy_content"):  # a cell moves its own paths
                parts = [fn, args, kwargs]
                move_back = relocate(parts) if project is None else project.moved(relocate, parts)
        except (*_REFUSALS, OutdatedProcess) as exc:
            if isinstance(exc, ContentError) and self._cancel.reason is not None:  # an interrupted download
                raise
            return failed(exc, refused=True)
        finally:
            wire.fetch_result.reset(fetching)
        if project is not None:
            project.begin()
        folder = (
            job_folder.folder_of(envelope.cfg) if rules.is_automatic and not settings.read().root else None
        )
        try:
            context = job_context(
                prefix=envelope.prefix,
                root=rules.root if folder is None else Path(folder),
                invocation_id=self._claimed.id,
                attempt=self._claimed.attempt,
                fence=self._claimed.fence,
                on_progress=self._progress,
                on_display=self._show,
                on_missing=None if rules.remote is None else rules.remote.fetch,
                on_checkpoint=self._save,
                on_resume=self._resume,
                cancelled=self._cancel.stopping,
                stopping=self._cancel.is_draining,
                on_log=self._log,
            )
        except KeyContractError as exc:
            return failed(exc, refused=True)
        setup = envelope.cfg.get("logging")
        if isinstance(pool := envelope.fn.get("pooled"), dict):
            fn = _for_pool(fn, pool, rules)
        spares = copies.discarding_unchanged(loaded) if loaded else _NO_CONTEXT
        call: Callable[..., Any] = run_body
        if rules.rank is not None:
            from lakeshore.worker.ranks.member import run_in_rank  # few jobs have ranks

            call = run_in_rank
        with context as run, logs_as(setup) if isinstance(setup, dict) else nullcontext():
            in_settings = _NO_CONTEXT if project is None else project.settings
            with self._keeping_variables(), spares, in_settings, self._observed(fn, args, kwargs):
                value = call(
                    fn,
                    args,
                    kwargs,
                    emit=self.emit,
                    check=self.check,
                    forked=os_process.end,
                    manifest=self._manifest,
                )
            if rules.remote is not None:
                self._publish(run)
            record_keys(self._sink, run.written(), is_uploaded=rules.remote is not None)
        if move_back is not None:
            value = move_back(value)
        try:
            packed = self._packed_result(value)
        except (DispatchError, PackError) as exc:
            raise self._after_storing_small_parts(value, "result", exc) from None
        result_table.show(self._envelope, value, packed, self._sink.display)
        return Done(packed, self.frames)

    def _after_storing_small_parts(
        self, value: Any, name: str, error: DispatchError | PackError
    ) -> Exception:
        """If `error` says that a value is too large, yield what fits. Return the error that fails the job."""
        # An executor would take the yielded value for the results of a batch.
        if not self._is_too_large(error) or self._is_shrinking or "pooled" in self._envelope.fn:
            return error
        from lakeshore.worker.reporting.small_parts import smaller_versions  # it loads cloudpickle

        self._is_shrinking = True
        for rest in smaller_versions(value, name):
            try:
                self.emit(rest.value)
            except (DispatchError, PackError) as again:
                if self._is_too_large(again):
                    continue
                raise
            error = type(error)(
                f"{rest.named()} could not be stored: {str(error).rstrip('.')}. The rest of the {name} was "
                "saved as the last value of the job's stream"
            )
            break
        self.refused = error
        return error

    def _is_too_large(self, error: DispatchError | PackError) -> bool:
        """Return whether an error says that the store, or LAKESHORE_MAX_PAYLOAD, has refused a value."""
        return error.too_large if isinstance(error, PackError) else error is self.refused

    def _observed(self, fn: Any, args: Any, kwargs: Any) -> AbstractContextManager[object]:
        """Return a context in which a notebook notices that it disturbs the function."""
        observer = thread_jobs.observer
        if observer is None:
            return _NO_CONTEXT
        values = [fn.fn if isinstance(fn, BodyWrapper) else fn, *args, *kwargs.values()]
        is_pooled = "pooled" in self._envelope.fn
        return observer(
            thread_jobs.ThreadCall(self._claimed.id, values, self._note, self._cancel.stopping, is_pooled)
        )

    def _keeping_variables(self) -> AbstractContextManager[object]:
        """Return a context that stores the cell's variables on exit, if the job asks for that."""
        keep = self._envelope.cfg.get("keep")
        if not isinstance(keep, dict) or not self._rules.allow_pickled:
            return nullcontext()
        return hooks.keep_variables(self._names, keep, self._sink)

    def _notify(self) -> Done | Failed:
        """Send a notification. A job may supply its own address only if it could also run arbitrary code."""
        fn = self._envelope.fn
        if "address" in fn and not self._rules.allow_pickled:
            return Failed(
                "PickleRefused",
                "this worker does not let jobs from this store or control plane choose their own "
                "notification address. Submit with notify=True to use the address in the worker's "
                "LAKESHORE_NOTIFY, or start the worker with --allow-pickled",
                refused=True,
            )
        problem = self._sink.notify(fn)
        return Failed("NotSent", problem) if problem else Done(wire.pack(None))

    def _result_of(self, id: str) -> Any:
        """Return the result of another job, for a `result_of` in this job's arguments."""

        def read(pieces: Iterable[bytes]) -> Any:
            rest = iter(pieces)
            packed = next(rest)
            if CONTENT_MARK in packed:
                deque(rest, maxlen=0)  # finish reading this reply before asking the worker for content
            value = wire.unpack(packed, self._open) if packed else None
            if type(value) is str and value == STREAMED:
                deque(rest, maxlen=0)
                raise UnpackError(
                    f"result_of() cannot return the result of job {id}, because that job ran a generator "
                    "function through an Executor. Such a job stores each yielded value separately and has "
                    "no single result. Make the function return a list instead."
                )
            if type(value) is wire.LargeResult:
                value = wire.unpack_apart(value.sizes, rest)
            return self._loaded(value, f"result_of: the result of {id}")

        try:
            return self._sink.result_of(id, read)
        except UnknownInvocation:
            raise UnknownInvocation(
                f"result_of() cannot return the result of job {id}, because that job was pruned (deleted "
                "after it finished). Submit a replacement for the pruned job. Then submit the dependent job "
                "again, passing the replacement's id to result_of()."
            ) from None

    def _open(self, name: str) -> memoryview:
        return self._sink.content.open(name)

    def _splits(self) -> bool:
        """Return whether the large parts of the job's values are stored as content."""
        return self._envelope.accepts > 1 and self._sink.content.is_possible()

    def _put(self, split: Split) -> None:
        """Store the large parts of a value that was just packed."""
        try:
            with self.claim:
                self._sink.content.put("job", split, waits=not self._is_shrinking)
        except DispatchError as exc:
            if not isinstance(exc, (ClaimLost, StorageError)):  # a retry would produce the same value
                self.refused = exc
            raise

    def _packed_result(self, value: Any) -> bytes:
        """Serialize the result. If only a part of it is serializable, save that part in the job's stream."""
        try:
            if type(value) is Document:
                return self._store_document(value)
            packed = self._pack(wire.pack_apart, value)
            if len(packed) <= RESULT_BYTES:
                return b"".join(packed.whole())
            from lakeshore.functions.results import described

            return self._store(packed, *described(value), numbers_in(value))
        except PackError as exc:
            error = exc
        self.emit(self._rest(value, error))
        self.refused = PackError(
            f"{error}. The rest of the result was saved as the last value of the job's stream"
        )
        raise self.refused

    def _store_document(self, document: Document) -> bytes:
        if not self._splits():
            return self._store(wire.pack_apart(document.data), document.type, document.text, {})
        split = Split(self._splits)
        stored = replace(split.leaf(document, BYTES, document.data), type=document.type, text=document.text)
        self._put(split)
        return wire.pack(stored)

    def _store(self, packed: Packed, kind: str, text: str, numbers: dict[str, float]) -> bytes:
        """Write a large result to its journal, and return the placeholder for the job's row."""
        for piece in cut(packed.apart(), COMMIT_BYTES):
            try:
                with self.claim:
                    self._sink.result(wire.value_frames(piece))
            except DispatchError as exc:
                if not isinstance(exc, ClaimLost):  # a retry would produce the same result
                    self.refused = exc
                raise
        journal = self._claimed.id + RESULT_SUFFIX
        return wire.pack(wire.LargeResult(journal, kind, text, packed.sizes(), numbers))

    def _rest(self, value: Any, error: PackError) -> Any:
        """Return `value` without its unserializable parts, or raise `error` if nothing is left."""
        if not self._takes_pickle(error):
            raise error
        from lakeshore.functions.results import storable

        try:
            rest = storable(value)
        except Exception:  # noqa: BLE001 - the user's classes may not load without the part that is missing
            raise error from None
        if type(rest) is str:
            raise error
        return rest

    def _takes_pickle(self, exc: PackError) -> bool:
        return self._rules.allow_pickled and not exc.too_large

    def _pack(self, pack: Callable[..., T], value: Any, *args: Any) -> T:
        """Pack a result or a yielded value, and store its large parts."""
        split = Split(self._splits)
        with Assigned(readers.accepts, self._envelope.accepts):
            packed = self._split(split, pack, value, *args)
        if split.parts:
            self._put(split)
        return packed

    def _split(self, split: Split, pack: Callable[..., T], value: Any, *args: Any) -> T:
        """Call `pack` with the value, or with its pickle if the wire format cannot represent it exactly."""
        limit = self._rules.max_payload
        try:
            try:
                return pack(value, *args, limit=limit, split=split)
            except PackError as exc:
                if not self._takes_pickle(exc):
                    raise
            from lakeshore.functions.results import pickled  # few jobs need it, and it loads cloudpickle

            split.take()
            return pack(pickled(value, self._splits), *args, limit=limit, split=split)
        except PackError as exc:
            raise self._refused_value(exc, value) from None

    def _publish(self, run: RunContext, keys: Iterable[str] | None = None) -> None:
        """Upload the files that the function wrote, or only `keys`, so that other machines can read them."""
        remote = self._rules.remote
        if remote is None or self._is_forked():
            return
        written = run.written(keys)
        # The job may have deleted the file of an earlier checkpoint.
        chosen = [full for full, path in written.items() if keys is not None or path.exists()]
        stamps = {full: stamp_of(written[full]) if written[full].exists() else "" for full in chosen}
        changed = {full: stamp for full, stamp in stamps.items() if self._published.get(full) != stamp}
        claimed = self._claimed
        if changed:
            upload = partial(
                remote.publish, claimed.id, claimed.fence, run.root, changed, self._cancel.stopping
            )
            self._sink.content.upload(upload, sum(_size_of(written[full]) for full in changed))
        self._published |= changed

    def check(self, result: Any, yielded: list[str]) -> None:
        """Check that the written keys were returned. A job that fails this check is not retried.

        The result of such a job is saved as the last value of its stream.
        """
        try:
            current().check_keys(result, frozenset(yielded))
        except KeyContractError as exc:
            if result is not None:
                with suppress(PackError):
                    self.emit(result)
                    note = "lakeshore: the result was saved as the last value of the job's stream"
                    print(note, file=sys.stderr)  # noqa: T201 - output for the user
            self.refused = exc
            raise

    def emit(self, value: Any) -> None:
        """Write one yielded value."""
        self._check_process("yield")
        self._stop_if_affected()
        if self._rules.remote is not None:
            self._publish(current(), strings(value))  # a reader of the stream may open the file immediately
        try:
            frames = self._frames_of(value)
        except (DispatchError, PackError) as exc:
            raise self._after_storing_small_parts(value, "value", exc) from None
        with self.claim:
            self._sink.values(frames)
        self.frames += len(frames)
        if self._keys is not None:
            is_kept = self.frames <= checkpoints.KEYS_KEPT and is_key_manifest(value)
            self._keys = [*self._keys, value] if is_kept else None

    def _frames_of(self, value: Any) -> list[bytes]:
        try:
            return self._pack(wire.value_frames, value, self.frames)
        except PackError as exc:
            frames = self._pack(wire.value_frames, self._rest(value, exc), self.frames)
            self.refused = None
            print(f"lakeshore: part of a yielded value was stored as text: {exc}", file=sys.stderr)  # noqa: T201 - output for the user
            return frames

    def _manifest(self, yields: Yields) -> Any:
        """Return the result of a generator that returned None: the keys yielded by all of its attempts."""
        if not self._has_earlier_values or not yields.are_keys:
            return yields.manifest()
        packed = self._sink.yielded_keys(self.frames)
        return None if packed is None else wire.unpack(packed)

    def _save(self, value: Any, keys: list[str]) -> None:
        """Write a checkpoint. If the worker is draining, stop the function once the checkpoint is stored."""
        self._check_process("run.checkpoint")
        self._stop_if_affected()
        self._sink.has_own_checkpoints = True
        self._publish(current(), keys)
        split = Split(self._splits)
        packed, names = self._split(split, wire.pack_apart, value), tuple(split.parts)
        is_last = self._cancel.is_draining()
        with self._saving, self.claim:
            self._has_saved = True
            batch: list[bytes] = []
            size = 0
            has_content = bool(names or self._checkpoint_content)
            if names and not self._put_checkpoint(split):
                return
            for frame in checkpoints.frames_of(packed, self._claimed.attempt, self.frames, self._keys):
                size += len(frame)
                if batch and size > COMMIT_BYTES:
                    self._sink.checkpoint(batch, more=True)
                    batch, size = [], len(frame)
                batch.append(frame)
            # Wait if there are files, because the job may delete the previous checkpoint's files next.
            must_wait = is_last or bool(keys) or has_content
            self._pace = self._pace or checkpoints.Pace()
            is_stored = self._sink.checkpoint(batch, wait=self._pace.waits() or must_wait)
            if has_content:
                self._checkpoint_content = names if is_stored else self._checkpoint_content
                self._release_earlier_checkpoints()
        if is_last and is_stored:
            self._cancel.end_saved()

    def _release_earlier_checkpoints(self) -> None:
        self._sink.content.keep("checkpoint", self._checkpoint_content + self._resumed_content)

    def _put_checkpoint(self, split: Split) -> bool:
        """Store the large parts of a checkpoint. On failure, the job continues with the previous one."""
        try:
            self._sink.content.put("checkpoint", split)
        except ClaimLost:
            raise
        except DispatchError as exc:
            self._release_earlier_checkpoints()
            if not self._has_failed_to_save:
                self._has_failed_to_save = True
                note = f"could not store a checkpoint, so the previous one is kept: {exc}"
                self._sink.write("stderr", f"\n[lakeshore: {note}]\n")
            return False
        return True

    def _resume(self, default: Any) -> Any:
        """Return the value of the latest checkpoint, or `default` if there is none."""
        self._check_process("run.resume")
        self._sink.has_own_checkpoints = True
        with self._saving, self.claim:
            is_first = not self._has_resumed
            if is_first and (self.frames or self._has_saved):
                self.refused = DispatchError(
                    "run.resume: cannot resume, because the job has already yielded a value or saved a "
                    "checkpoint. Call run.resume before the first `yield` and the first `run.checkpoint`"
                )
                raise self.refused
            self._has_resumed = True
            if self._claimed.fence == 1 and not (self._has_saved or self._rules.rank):
                return default
            names: list[str] = []

            def opener(name: str) -> memoryview:
                names.append(name)
                return self._open(name)

            def fill(name: str, target: memoryview) -> None:
                target[:] = opener(name)

            saved = self._sink.resume(partial(checkpoints.read, opener=FillingOpener(opener, fill)))
            self._checkpoint_content = tuple(names)
            if is_first and self._rules.rank == 0:
                self._resumed_content = tuple(names)
        if saved is None:
            return default
        if is_first:
            self.frames, self._keys, self._has_earlier_values = saved.frames, saved.keys, saved.frames > 0
        return self._loaded(saved.value, "run.resume: the checkpoint")

    def _loaded(self, value: Any, what: str) -> Any:
        """Return a stored value with its pickled parts loaded, if this worker may load pickles."""
        parts = value.values() if type(value) is dict else (value,)
        if not any(type(part) is wire.Pickled for part in parts):
            return value
        if not self._rules.allow_pickled:
            self.refused = PickleRefused(
                f"{what} is pickled, and this worker does not load pickles. "
                "Start the worker with --allow-pickled"
            )
            raise self.refused
        from lakeshore.functions.results import own_names  # few jobs load a pickle

        with Assigned(own_names, self._names):
            if type(value) is wire.Pickled:
                return value.load(copy=False)
            return {key: part.load() if type(part) is wire.Pickled else part for key, part in value.items()}

    def _refused_value(self, exc: PackError, value: Any) -> PackError:
        """Display an unserializable value in the log, and return an error that prevents a pointless retry."""
        hint = _hint(value) if exc.no_codec else ""
        refused = self.refused = PackError(f"{exc}{hint}")
        refused.too_large = exc.too_large
        if not self._is_forked():
            try:
                self._sink.display(display.abridged(value))
            except Exception as error:  # noqa: BLE001 - user code raised, but the PackError matters more
                print(f"[lakeshore: displaying the value raised {type(error).__name__}]", file=sys.stderr)  # noqa: T201 - output for the user
        return refused

    def _check_process(self, what: str) -> None:
        if self._is_forked():
            raise DispatchError(
                f"`{what}` is not allowed in a process forked from the job. Use `{what}` only in the job's "
                "own process. To pass values between the two processes, use a pipe or a "
                "`multiprocessing.Queue`"
            )

    def _stop_if_affected(self) -> None:
        """Return the job to its queue instead of storing a value that a subprocess may not have finished."""
        if watch.is_affected(trusts_handler=True):
            self._cancel.end_saved()

    def _is_forked(self) -> bool:
        return os_process.process_token() != self._sink.process

    def _progress(self, done: float, total: float | None = None, note: str | None = None) -> None:
        if not self._is_forked():
            self._sink.progress(done, total, note)

    def _log(self, values: Mapping[Any, Any]) -> None:
        if not self._is_forked():
            self._logger = self._logger or Logger(self._sink.record, partial(self._sink.write, "stderr"))
            self._logger(values)

    def _show(self, obj: object) -> None:
        if self._is_forked():
            print(display.bundle(obj).get("text/plain", ""), flush=True)  # noqa: T201 - it has no sink
        else:
            self._sink.display(display.bundle(obj))


def _for_pool(fn: Callable[..., Any], pool: Mapping[str, Any], rules: Rules) -> Callable[..., Any]:
    """Wrap the function of an `Executor` or joblib job."""
    from lakeshore.functions import pooled  # only such jobs need it

    may_pickle = rules.trusted and rules.allow_pickled and pool.get("loads_pickles") is True
    return pooled.Pooled(fn, may_pickle=may_pickle)


def _rules_for(fn: Mapping[str, Any], rules: Rules, project: JobProject | None) -> Rules:
    """Return the rules for a function. One that comes with its source is as good as a pickle."""
    if project is None or not project.has_source_of(fn.get("module")):
        return rules
    return replace(rules, trusted=True, runtime_policy="off", known={})


def _size_of(path: Path) -> int:
    """Return the size of a file, or of the files in a directory."""
    with suppress(OSError):  # the upload reports it
        return sum(file.stat().st_size for file in (path, *path.rglob("*")) if file.is_file())
    return 0


def _hint(value: Any) -> str:
    """Return advice on saving an object that cannot be serialized, such as a figure or a fitted model."""
    parts = [value, *value[:_ITEMS_CHECKED]] if isinstance(value, (list, tuple)) else [value]
    if isinstance(value, dict):
        parts += list(value.values())[:_ITEMS_CHECKED]
    plotting = display.PLOTTING.declared(package_of(type(part).__module__) for part in parts)
    if plotting:
        return f". {plotting[0].advice}"
    if type(value).__module__ in ("builtins", "collections"):
        return ""
    return ". To save the object, pickle it to run.write('it.pkl') and return 'it.pkl'"


def _resolved(
    fn: Mapping[str, Any], rules: Rules, mount: Mount | None, opener: Callable[[str], memoryview] | None
) -> Callable[..., Any]:
    """Return the function that an envelope refers to, if the worker's rules allow it.

    On a trusted plane, a reference is checked only once. The function is then cached for as long as its
    module has the same function under that name.
    """
    module, name, src_hash = fn.get("module"), fn.get("qualname"), fn.get("src_hash")
    plain = rules.trusted and not rules.registry and mount is None and fn.get("kind") == "ref"
    if not (plain and isinstance(module, str) and isinstance(name, str) and isinstance(src_hash, str)):
        return _checked(fn, rules, mount, opener)
    key = (module, name, src_hash)
    known = rules.known.get(key)
    if known is not None:
        home, body = known
        found = home.__dict__.get(name)
        if sys.modules.get(module) is home and body is (
            found.fn if isinstance(found, BodyWrapper) else found
        ):
            return body
    body = _checked(fn, rules)
    if module in sys.modules:
        remember(rules.known, key, (sys.modules[module], body), most=KNOWN)
    return body


def _checked(
    fn: Mapping[str, Any],
    rules: Rules,
    mount: Mount | None = None,
    opener: Callable[[str], memoryview] | None = None,
) -> Callable[..., Any]:
    return transport.resolve(
        fn,
        registry=rules.registry,
        allow_pickled=rules.allow_pickled,
        runtime_policy=rules.runtime_policy,
        trusted=rules.trusted,
        allow_modules=rules.allow_modules,
        mount=mount,
        opener=opener,
    )


_NO_ARGS: Final = wire.pack([])
_NO_KWARGS: Final = wire.pack({})


def _arguments(envelope: wire.Envelope, opener: Opener | None) -> tuple[list[Any], dict[str, Any]]:
    if envelope.args == _NO_ARGS and envelope.kwargs == _NO_KWARGS:
        return [], {}
    if opener is not None and envelope.cfg.get("lazy_content"):
        opener = LazyOpener(opener)
    with Assigned(are_arguments, True):
        args, kwargs = wire.unpack(envelope.args, opener), wire.unpack(envelope.kwargs, opener)
    if not isinstance(args, list) or not isinstance(kwargs, dict):
        raise UnpackError(
            "the job's arguments are invalid: expected args to be a list and kwargs to be a dict. Submit "
            "the job with `q.submit`"
        )
    return args, kwargs
