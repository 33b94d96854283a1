"""The child process that runs job functions with ``isolation="process"``.

The child has no plane and holds no claim. It runs one function at a time and reports to its worker over a
socket. It exits with its worker, or after a submitted call. See `lakeshore.worker.children.process` for a
diagram.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import atexit
import contextlib
import gc
import io
import os
import signal
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import astuple
from functools import cached_property
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, NoReturn, TextIO, TypeVar

from lakeshore import wire
from lakeshore.base import posix
from lakeshore.base.locks import Lock, RLock
from lakeshore.errors import ClaimLost, DispatchError, JobCancelled, UnknownInvocation
from lakeshore.functions import transport
from lakeshore.functions.body import carrying
from lakeshore.planes.contract import Claimed
from lakeshore.wire.codecs import plain_packb
from lakeshore.wire.earlier import needs_reader
from lakeshore.wire.notice import KIND as NOTICE
from lakeshore.wire.origin import has_own_process, is_submitted_call
from lakeshore.wire.parcel_calls import kernel_of
from lakeshore.worker import job_folder, os_process, output, patches
from lakeshore.worker.cancel import CancelScope
from lakeshore.worker.children import gpu_use, pipe, polling
from lakeshore.worker.children.outdated import OutdatedProcess, asks_for_process
from lakeshore.worker.display import log_item
from lakeshore.worker.execute import perform
from lakeshore.worker.garbage import Collector
from lakeshore.worker.options import Rules
from lakeshore.worker.os_process import ProcessState
from lakeshore.worker.outcome import Done, Failed, Outcome
from lakeshore.worker.programs.attempt import export_marks
from lakeshore.worker.reporting import stack_probes
from lakeshore.worker.running.script import Script, has_kept_values
from lakeshore.worker.sigterm_effects import watch
from lakeshore.worker.spares import plan
from lakeshore.worker.spares.spare import Spare

if TYPE_CHECKING:
    from lakeshore.worker.content import ChildContent

_PR_SET_PDEATHSIG: Final = 1
_PRINT_WAIT: Final = 1.0
_THREAD_WAIT: Final = 1.0
_SEND_BYTES: Final = 64 * 1024
"""The size of the socket's send buffer. A small buffer slows down a function that yields faster than frames
are committed, so that readers see new values promptly. Tripling the size nearly doubles that latency."""


T = TypeVar("T")


class SignalCancelScope(CancelScope):
    """Stops the job function from a signal handler in the function's own thread, and so uses no lock.

    `is_draining` returns whether the worker is shutting down.
    """

    __slots__ = ("is_draining",)

    def __init__(self, is_draining: Callable[[], bool]) -> None:
        super().__init__()
        self.is_draining = is_draining  # type: ignore[method-assign]

    def stop(self, reason: Any, *, at_once: bool = False) -> None:
        """Raise `JobCancelled` immediately or, inside a ``with`` block of this object, when that exits."""
        if not self._open:
            return
        self.reason = self.reason or reason
        if not self._shielded:
            raise JobCancelled

    def interrupt(self) -> bool:
        """Raise `KeyboardInterrupt` immediately, or as soon as it no longer has to wait."""
        self.is_pending = self.reason is None
        self._raise_pending()
        return True

    def hold(self, is_held: bool) -> None:
        """Make interrupts wait, or let them pass and raise the one that has waited."""
        self.is_held = is_held
        self._raise_pending()

    def close(self) -> None:
        """Disable cancellation, because the function has finished."""
        self._open = False

    def __enter__(self) -> None:
        self._shielded = True
        if self.reason is not None:
            self._shielded = False
            raise JobCancelled

    def __exit__(self, *exc_info: object) -> None:
        self._shielded = False
        if self.reason is not None and self._open:
            raise JobCancelled
        self._raise_pending()


class ParentPipe:
    """Sends messages to the parent. Processes forked from this one cannot use it."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket, self.process = sock, os_process.process_token()
        self._lock = Lock()
        posix.after_fork(sock.close)

    def send(self, *message: Any) -> None:
        """Send one complete message.

        Raises
        ------
        ClaimLost
            If the parent has exited, or if the caller is a forked process.
        """
        if os_process.process_token() != self.process:
            raise ClaimLost(
                "a process forked from a job cannot communicate with the worker. Only the process that runs "
                "the job function can do that"
            )
        with self._lock:
            try:
                pipe.send(self._socket, list(message))
            except OSError as exc:
                raise ClaimLost("the worker has exited, so the job's result is discarded") from exc


class Reports:
    """The sink of one job in a child process. It forwards values, progress and displays to the parent.

    Threads and callbacks that outlive the job function keep a reference to this object, so their output never
    reaches a later job.

    Attributes
    ----------
    closed : bool
        Whether the function has finished. Anything sent afterwards is discarded.
    printing : RLock
        Held while the function or one of its threads prints.
    """

    def __init__(
        self,
        line: ParentPipe,
        claimed: Claimed,
        cancel: CancelScope,
        reply: Callable[[], Any],
        *,
        holder: str,
        is_automatic: bool,
    ) -> None:
        self._line, self._cancel, self._reply = line, cancel, reply
        self.process = line.process
        self.figures: Any = None
        self._name = (claimed.id, claimed.fence)
        self.printing = RLock()  # a signal handler may print too
        self._asking = RLock()  # held until the parent replies, even by a thread that outlives the function
        self.closed = self._is_finishing = False
        self.has_own_checkpoints = False
        self._is_first_claim = claimed.fence == 1
        self.holder = holder
        self.is_automatic = is_automatic
        self.release: Callable[[], object] | None = None
        self.free_deleted: Callable[[bytes], object] | None = None

    def send(self, kind: str, *fields: Any) -> None:
        """Send one complete message, shielded from cancellation."""
        if not self.closed:
            with self._cancel.shield():
                self._line.send(kind, *self._name, *fields)

    def close(self) -> None:
        """Discard everything that is sent or printed afterwards."""
        # Wait for a thread that is printing, because its text still belongs to this job. The timeout is for a
        # thread that is blocked because the function redirected stdout to a pipe that nobody reads.
        acquired = self.printing.acquire(timeout=_PRINT_WAIT)
        with self._asking:
            self.closed = True
        if acquired:
            self.printing.release()

    def end(self, kind: str, *fields: Any) -> None:
        """Send a message after `close`, such as the job's outcome."""
        self._line.send(kind, *self._name, *fields)

    @cached_property
    def content(self) -> ChildContent:
        """The job's large data."""
        from lakeshore.worker.content import ChildContent  # most jobs have none

        return ChildContent(self._ask_about_content)

    def _ask_about_content(self, *question: Any) -> list[Any]:
        with self._cancel.shield_while_open(), self._asking:
            if self.closed:
                raise ClaimLost(
                    "the job has finished, so threads that it started can no longer read or store data"
                )
            answer: list[Any] = self._request("content", *question)
            return answer

    def _request(self, kind: str, *fields: Any) -> Any:
        """Send a message, and wait for the parent's reply."""
        self._line.send(kind, *self._name, *fields)
        return self._reply()

    def values(self, frames: list[bytes]) -> None:
        """Send the frames of one yielded value."""
        self.send("values", frames)

    def result(self, frames: list[bytes]) -> None:
        """Send a piece of a large result."""
        self.send("result", frames)

    def variables(self, frames: list[bytes]) -> None:
        """Send frames for the journal of a cell's variables."""
        if self._is_finishing:
            self._line.send("variables", *self._name, frames)
        else:
            self.send("variables", frames)

    def on_release(self, callback: Callable[[], object]) -> None:
        """Record that this process holds a notebook's objects, and that `callback` drops them."""
        self.release = callback

    def on_deletion(self, callback: Callable[[bytes], object]) -> None:
        """Record what to call between two jobs if the notebook reports that it has deleted variables."""
        self.free_deleted = callback

    def finish(self, *, has_failed: bool = False) -> None:
        """Disable cancellation, and ask the parent for time to store the cell's variables."""
        may_be_affected = self._cancel.reason is None or watch.is_suspected()
        if may_be_affected and watch.is_affected(has_failed=has_failed):
            self.leave()
        watch.finish_job()
        self._cancel.close()
        self._is_finishing = True
        self._line.send("finishing", *self._name)

    def output(self, item: dict[str, Any]) -> None:
        """Send a log item, and wait until the parent has placed it after the text printed so far."""
        with self._cancel.shield(), self._asking:
            if not self.closed:
                self._request("output", wire.pack(item))

    def checkpoint(
        self, frames: list[bytes], *, more: bool = False, wait: bool = False, is_snapshot: bool = False
    ) -> bool:
        """Send a checkpoint, or a part of one if `more` is set. With `wait`, return whether it was stored."""
        if is_snapshot:
            os_process.flush_streams()
        with self._cancel.shield(), self._asking:
            if self.closed:
                return False
            self._line.send("checkpoint", *self._name, frames, more, wait, is_snapshot)
            return wait and bool(self._reply())

    def resume(self, read: Callable[[Iterable[bytes]], T]) -> T:
        """Call `read` with the frames of the latest checkpoint, or with none if that is a snapshot."""
        return self._read_frames("resume", read)

    def snapshot(self, read: Callable[[Iterable[bytes]], T]) -> T:
        """Call `read` with the frames of the latest snapshot, and return its result."""
        if self._is_first_claim:
            return read(())
        saved = self._read_frames("snapshot", read)
        self.has_own_checkpoints |= self._ask("has_own_checkpoints")
        return saved

    def _read_frames(self, kind: str, read: Callable[[Iterable[bytes]], T], *fields: Any) -> T:
        """Send a message, and call `read` with the parent's series of replies."""
        with self._cancel.shield(), self._asking:
            if self.closed:
                return read(())
            self._line.send(kind, *self._name, *fields)
            frames = iter(self._reply, None)
            try:
                return read(frames)
            finally:
                deque(frames, maxlen=0)  # what a failed `read` has left must not pass for later replies

    def rewind(self) -> None:
        """Return the log and the curves to the snapshot that was read."""
        os_process.flush_streams()
        self._ask("rewind")

    def start_over(self) -> None:
        """Discard the log and the curves of earlier attempts."""
        self._ask("start_over")

    def leave(self) -> NoReturn:
        """Report that the job has stopped after saving its state, and kill this process."""
        self._cancel.close()
        try:
            os_process.flush_streams()
            self.close()
            self.end("leaving")
        finally:
            os.kill(os.getpid(), posix.SIGKILL)
            os._exit(1)

    def remember(self, value: Any) -> None:
        """Store a small value for later attempts, and wait until it is committed."""
        self._ask("remember", wire.pack(value))

    def remembered(self) -> list[Any]:
        """Return the values of earlier attempts."""
        if self._is_first_claim:
            return []
        return list(wire.unpack(self._ask("remembered")))

    def _ask(self, kind: str, *fields: Any) -> Any:
        """Send a message, and return the parent's answer or raise its error."""
        # A shield would raise in a function that was stopped and is cleaning up.
        shield = contextlib.nullcontext() if self._cancel.stopping() else self._cancel.shield()
        with shield, self._asking:
            if self.closed:
                raise ClaimLost("the job has finished, so threads that it started can no longer store data")
            problem, answer = self._request(kind, *fields)
        if problem:
            raise DispatchError(problem)
        return answer

    def meet(self, meeting: str) -> bool:
        """Wait for the job's other ranks. Return False, at most once, if they are late."""
        return bool(self._ask("meet", meeting))

    def note_failure(self) -> None:
        """Tell the parent when this rank has failed. The outcome follows once its programs have ended."""
        self._line.send("failing", *self._name, time.monotonic())

    def failed_like(self, place: str) -> str | None:
        """Note where the job has failed. If its frames are not needed, return a job that has such frames."""
        earlier: str | None = self._ask("failed_like", place)
        return earlier

    def yielded_keys(self, n_frames: int) -> bytes | None:
        """Return the packed manifest of the keys yielded by all attempts, or None if a value is not a key."""
        packed: bytes | None = self._ask("yielded_keys", n_frames)
        return packed

    def result_of(self, id: str, read: Callable[[Iterable[bytes]], T]) -> T:
        """Call `read` with another job's packed result, followed by its pieces if the result is large."""

        def read_unless_missing(replies: Iterable[Any]) -> T:
            pieces = iter(replies)
            problem = next(pieces, "the worker has sent no result")
            if problem:
                raise UnknownInvocation(problem)
            return read(pieces)

        return self._read_frames("result_of", read_unless_missing, id)

    def notify(self, fn: dict[str, Any]) -> str:
        """Ask the parent to send a notification. Return an error message, or "" on success."""
        with self._cancel.shield():
            return str(self._request("notify", fn))

    def progress(
        self, done: float, total: float | None = None, note: str | None = None, is_stage: bool = False
    ) -> None:
        """Send a progress report."""
        self.send("progress", done, total, None if note is None else str(note)[:1000], is_stage)

    def record(self, values: dict[str, float], axis: str, step: float, is_captured: bool) -> None:
        """Send a point of each curve."""
        self._send_unless_stopped("record", plain_packb([values, axis, step, is_captured]))

    def observe(self, text: str) -> None:
        """Send text that is only read for its metrics."""
        self._send_unless_stopped("observe", text)

    def _send_unless_stopped(self, kind: str, field: bytes | str) -> None:
        if self._cancel.reason is None:  # `send` would raise in a function that is cleaning up
            self.send(kind, field)

    def display(
        self, bundle: dict[str, Any], id: str | None = None, metadata: dict[str, Any] | None = None
    ) -> None:
        """Send a display that is already formatted."""
        if bundle:
            self.output(log_item(bundle, id, metadata))

    def clear(self, *, wait: bool) -> None:
        """Clear the log by printing a marker character, which keeps its position among the printed text."""
        self.write("stdout", pipe.CLEAR_LATER if wait else pipe.CLEAR)

    def write(self, stream: str, text: str) -> None:
        """Write to this process's stdout or stderr, which the parent reads."""
        getattr(sys, stream).write(text)


class _Printed(io.TextIOWrapper):
    """A text stream that discards what the threads of a finished job print."""

    def write(self, text: str, /) -> int:
        sink = output.sink()
        if not isinstance(sink, Reports):
            return super().write(text)
        with sink.printing:
            return len(text) if sink.closed else super().write(text)


class _Stream:
    """This process's stdout or stderr, which can be restored after a job has closed or replaced it."""

    def __init__(self, descriptor: int, name: str) -> None:
        self._descriptor, self._name = descriptor, name
        self._copy = os.dup(descriptor)
        self._stream: TextIO | None = None

    def restore(self) -> None:
        os.dup2(self._copy, self._descriptor)
        if self._stream is None or self._stream.closed or getattr(sys, self._name) is not self._stream:
            self._stream = _Printed(
                open(self._descriptor, "wb", buffering=0, closefd=False),  # noqa: SIM115 - it stays open
                encoding="utf-8",
                errors="backslashreplace",
                newline="\n",
                write_through=True,
            )
            setattr(sys, self._name, self._stream)
            setattr(sys, f"__{self._name}__", self._stream)

    def unread(self) -> bool:
        """Return whether the parent has yet to read some printed text. This works only on Linux."""
        return sys.platform == "linux" and polling.n_unread(self._copy) > 0


class ChildMain:
    """Runs the jobs that the parent sends, one at a time."""

    def __init__(self, sock: socket.socket, grants: int, life: int) -> None:
        self._inbox = pipe.Inbox(sock, views=True)
        self._messages: deque[list[Any]] = deque()
        self._replies: deque[Any] = deque()
        self._grants, self._granted = grants, polling.poll()
        self._granted.register(grants, polling.POLLIN)
        self._number = 0  # the sequence number of the current job, modulo `pipe.DRAINS`
        self._line = ParentPipe(sock)
        self._life = life
        self._draining = False
        self._is_asked_to_stop = False  # whether the parent wants to stop the current job
        self._is_interrupted_early = False  # whether SIGINT came before the current job had its scope
        self._holder = ""
        self._release: Callable[[], object] | None = None  # drops the notebook's objects
        self._free_deleted: Callable[[bytes], object] | None = None
        self._is_unusable = False
        self._script: Script | None = None  # of the last submitted call
        self._kernel: str | None = None  # `kernel_of` the calls so far
        self._owner: str | None = None  # of the jobs so far
        self._collector = Collector()
        self._directory, self._state = Path.cwd(), ProcessState(environ=True)
        self._last_directory: Path | str = self._directory
        self._cancel: SignalCancelScope | None = None
        self._rules = Rules(root=self._directory)
        self._streams = (_Stream(1, "stdout"), _Stream(2, "stderr"))

    def serve(self, messages: Iterable[list[Any]]) -> None:
        """Handle the messages that were read earlier, and run jobs until the parent closes the socket."""
        signal.signal(signal.SIGTERM, self._on_term)
        posix.after_fork(self._restore_interrupts)
        watch.start(self._is_draining, self._read_life)
        for message in messages:
            self._handle(*message)
        while self._inbox.receive():
            self._messages.extend(self._inbox.take())
            # Jobs that were sent ahead share one installation of the patches for threads.
            with carrying() if len(self._messages) > 1 else contextlib.nullcontext():
                while self._messages:
                    self._handle(*self._messages.popleft())

    def _handle(self, kind: str, *fields: Any) -> None:
        if kind == "rules":
            self._take_rules(*fields)
        elif kind == "drop":
            self._drop_objects()
        elif kind == "deleted":
            if self._free_deleted is not None:
                self._free_deleted(bytes(fields[0]))
        elif not self._is_unusable and self._may_begin():
            self._job(*fields)

    def prepare_exit(self) -> None:
        """Let Python's exit complete what the jobs have left open. The parent sets the deadline."""
        with contextlib.suppress(OSError):  # exit handlers may use relative paths
            os.chdir(self._last_directory)
        if self._script is not None:
            self._script.run_handlers(has_failed=True)
            self._script.free_objects()
            os_process.exit_after_script(Spare.own_libraries)
        if self._release is not None:
            self._release()
        left = [each for each in threading.enumerate() if not each.daemon]
        left.remove(threading.main_thread())
        threading.Thread(target=_exit_despite, args=[left], name="lakeshore-exit").start()

    def _drop_objects(self) -> None:
        """Drop the notebook's objects. An exception ends the process, which drops them too."""
        if self._release is not None:
            self._release()
            self._release = None
        gc.collect()
        self._line.send("dropped", "", 0)

    def _may_begin(self) -> bool:
        """Wait for the grant to start the next job. Return False if the parent has taken the job back."""
        self._number = (self._number + 1) % pipe.DRAINS
        self._is_interrupted_early = False
        _signal.signal(signal.SIGINT, self._on_interrupt)  # a job may have replaced the handler
        while True:
            try:
                return os.read(self._grants, 1) == pipe.BEGIN
            except BlockingIOError:
                self._granted.poll()

    def _wait_for_reader(self, reports: Reports) -> None:
        """Wait until the parent has read this job's output, so that it does not mix with the next job's."""
        if not any(stream.unread() for stream in self._streams):
            return
        reports.end("printed")
        with contextlib.suppress(ClaimLost):
            self._reply()

    def _reply(self) -> Any:
        """Wait for the parent's next reply, and queue any jobs that arrive in the meantime.

        Raises
        ------
        ClaimLost
            If the parent has exited.
        """
        while not self._replies:
            if not self._inbox.receive():
                raise ClaimLost("the worker has exited")
            for message in self._inbox.take():
                if message[0] == "reply":
                    self._replies.append(message[1])
                else:
                    self._messages.append(message)
        return self._replies.popleft()

    def _is_draining(self) -> bool:
        """Return whether the parent has announced a drain. The signal handler may have consumed the byte."""
        noticed = polling.poll()  # one for each call, because two threads cannot use the same one at once
        noticed.register(self._life, polling.POLLIN)
        return bool(noticed.poll(0)) or self._draining

    def _take_rules(self, root: str, gates: dict[str, Any], registry: dict[str, Any], holder: str) -> None:
        self._holder = holder
        gates["allow_modules"] = tuple(gates["allow_modules"])
        if gates["remote"] is not None:
            from lakeshore.worker.remote import RemoteFiles  # only needed with a control plane

            gates["remote"] = RemoteFiles.from_parent(gates["remote"])
        functions = {
            name: transport.resolve(fn, registry=None, allow_pickled=True, runtime_policy="off", trusted=True)
            for name, fn in registry.items()
        }
        self._rules = Rules(root=Path(root), registry=functions, is_child=True, **gates)
        if functions:  # keep the changes made by importing them
            self._state = ProcessState(environ=True)
        os_process.exit_if_forked(self._line.process)  # a module may fork while it is imported
        self._line.send("ready", "", 0)

    def _job(
        self, id: str, envelope: bytes, attempt: int, queue: str, fence: int, owner: str | None = None
    ) -> None:
        self._is_asked_to_stop = False
        # A job may have replaced the handler. `signal.signal` only adds slow conversions of enums.
        _signal.signal(signal.SIGTERM, self._on_term)
        for stream in self._streams:
            stream.restore()
        claimed = Claimed(id, envelope, attempt, queue, fence, owner=owner)
        cancel = self._cancel = SignalCancelScope(self._is_draining)
        if self._is_interrupted_early:
            cancel.interrupt()
        reports = Reports(
            self._line,
            claimed,
            cancel,
            self._reply,
            holder=self._holder,
            is_automatic=self._rules.is_automatic,
        )
        try:
            job = wire.Envelope.from_bytes(envelope, copy=False)
            if self._rules.rank is not None:
                from lakeshore.worker.ranks.member import become  # few jobs have ranks

                job = become(self._rules.rank, job)
            with contextlib.suppress(OSError):  # `perform` then says where the job runs
                if (folder := self._folder_of(job, owner)) is not None:
                    os.chdir(folder)
                    self._last_directory = folder
            self._collector.before_job()
            began = time.process_time()
            script = (
                Script()
                if is_submitted_call(job.cfg)
                or has_own_process(job.cfg)
                or "own_folder" in job.cfg
                or needs_reader(job)
                else None
            )
            self._script = None if "process" in job.cfg else script
            outcome = self._perform(job, claimed, reports, cancel, script)
        finally:
            cancel.close()
            self._cancel = None
        gpu_failure = gpu_use.failure()
        if script is not None and script.has_ended:
            script.free_objects()
        os_process.flush_streams()
        with contextlib.suppress(OSError):  # the job may have removed it
            os.chdir(self._directory)
        reports.close()
        self._wait_for_reader(reports)
        if asks_for_process(outcome) and "process" not in job.cfg:
            self._is_unusable = True  # the parent takes back the jobs that it has sent ahead
        elif gpu_failure is not None:
            self._is_unusable = True
            reports.end("unusable")
        elif "process" in job.cfg:
            self._end_cell(reports)
        elif has_kept_values():
            reports.end("keeps")
        if self._script and self._rules.rank is None and not asks_for_process(outcome):
            reports.end("plan", plan.plan_after_job(self._script.new_modules()))
        if isinstance(outcome, Done):
            reports.end("done", outcome.result, outcome.frames)
        elif isinstance(outcome, Failed):
            reports.end("failed", *astuple(outcome))
        else:
            reports.end("stopped", *astuple(outcome))
        if script is not None and script.has_ended:
            os_process.exit_after_script(Spare.own_libraries)
        self._state.put_back()
        if "process" not in job.cfg:  # the objects of a cell are kept for the next
            self._collector.after_job(time.process_time() - began, has_cycles="parcel" in job.fn)
            if not self._messages:  # a short job that was sent ahead would only fill them again
                gpu_use.free_caches()

    def _folder_of(self, job: wire.Envelope, owner: str | None) -> str | None:
        """Return the directory in which a job must run, or None if the worker's own will do."""
        if not self._rules.job_folders:
            return None
        if self._rules.is_personal and "origin" not in job.cfg:
            return job_folder.submitters_folder(job.cfg)
        return job_folder.folder_to_enter(job.cfg, owner)

    def _perform(
        self,
        job: wire.Envelope,
        claimed: Claimed,
        reports: Reports,
        cancel: CancelScope,
        script: Script | None,
    ) -> Outcome:
        """Run a job, unless this process has the settings and the random state of another submitter."""
        may_move = self._kernel is not None
        if job.fn.get("kind") != NOTICE:
            kernel = kernel_of(job.fn) if self._rules.allow_pickled else ""
            if may_move and (kernel != self._kernel or claimed.owner != self._owner):
                return Failed(OutdatedProcess.__name__, "the process has served another submitter")
            self._kernel = kernel
            self._owner = claimed.owner
            if claimed.owner is not None:
                self._default_to_server(claimed.owner)
        return perform(job, claimed, self._rules, reports, cancel, may_move=may_move, script=script)

    def _default_to_server(self, owner: str) -> None:
        """Keep the children of an owner's job out of the local store of the worker's account."""
        from lakeshore.planes import default, owned_job  # jobs without an owner do not need them

        remote = self._rules.remote
        if remote is None:
            return
        os.environ.update(owned_job.variables_for(owner, remote.url, remote.namespace))
        if not default.is_overridden():
            default.set_default_plane(None)  # an earlier job may have had another token, or none

    def _end_cell(self, reports: Reports) -> None:
        """Prepare to be kept for the kernel's next cell, and tell the parent what this process holds."""
        # If the cell has replaced the handler and was stopped, the unread number would pass for a drain.
        signal.signal(signal.SIGTERM, self._on_term)
        self._read_life()
        self._release = reports.release or self._release
        self._free_deleted = reports.free_deleted
        reports.release = None  # a thread of the cell may keep its sink alive
        reports.end("holds", self._release is not None, gpu_use.is_used_here())

    def _read_life(self) -> bool:
        """Return whether the parent wants to stop the current job, and note an announced drain."""
        try:
            numbers = polling.read(self._life, 64)
        except BlockingIOError:
            numbers = b""
        self._draining = self._draining or pipe.DRAINS in numbers
        self._is_asked_to_stop = self._is_asked_to_stop or self._number in numbers
        return self._is_asked_to_stop

    def _on_interrupt(self, signum: int, frame: FrameType | None) -> None:
        if self._cancel is None:
            self._is_interrupted_early = True
        else:
            self._cancel.interrupt()

    def _restore_interrupts(self) -> None:
        """Give a process that a job has forked Python's own handler, unless the job has installed another."""
        if _signal.getsignal(signal.SIGINT) == self._on_interrupt:
            _signal.signal(signal.SIGINT, signal.default_int_handler)

    def _on_term(self, signum: int, frame: FrameType | None) -> None:
        # A SIGTERM that the parent did not announce was sent to all processes of a service that is stopping.
        # The parent drains, and the job gets its grace period.
        if not self._read_life():
            watch.note_signal()
        elif self._cancel is not None:
            self._cancel.stop("lost")


def _exit_despite(left: list[threading.Thread]) -> None:
    """Run the exit handlers and exit, if Python is still waiting for a thread that a job has left running."""
    until = time.monotonic() + _THREAD_WAIT
    for each in left:
        each.join(max(0.0, until - time.monotonic()))
    if any(each.is_alive() for each in left):
        atexit._run_exitfuncs()
        os._exit(0)


def _die_with_parent(parent: int) -> None:
    """On Linux, have the kernel kill this process when its parent dies, even if a job holds the GIL."""
    if sys.platform == "linux":
        os_process.c_library().prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)


def _take_stdin() -> int:
    """Return a descriptor for stdin, to which the parent writes the number of the job that it stops."""
    life = os.dup(0)
    polling.unblock(life)
    source: str | int = os.devnull
    if sys.platform == "win32":  # where that device passes for a terminal, on which libraries ask questions
        source, writing = os.pipe()
        os.close(writing)
    with io.FileIO(source) as nothing:
        os.dup2(nothing.fileno(), 0)
    return life


def main(parent: int, *descriptors: int) -> None:
    """Serve as a spare, and then run jobs until the worker closes the socket. See `Spawned` for the rest."""
    if sys.platform == "win32":
        from lakeshore.worker.children.windows import inherit

        descriptors = inherit()
    else:
        _die_with_parent(parent)
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
    export_marks()
    os_process.end_by_default()
    os_process.reuse_memory()
    os_process.print_stack_on_crash()
    patches.install_permanently()
    gc.freeze()  # everything loaded so far is permanent, so collections can skip it, even at exit
    spare, sock = os.getpid(), socket.socket(fileno=descriptors[0])
    messages, of_fork = Spare(sock).serve()
    if of_fork:
        _die_with_parent(spare)
        for descriptor in descriptors[1:]:
            os.close(descriptor)
        sock = socket.socket(fileno=of_fork[0])
        sock.settimeout(None)  # a library may have called `socket.setdefaulttimeout`
    _, grants, hang_up, *stack_pipes = of_fork or descriptors
    os_process.kill_on_hang_up(hang_up, os.getpid())
    stack_probes.answer_on(*stack_pipes)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BYTES)
    child = ChildMain(sock, grants, _take_stdin())
    child.serve(messages)
    child.prepare_exit()
