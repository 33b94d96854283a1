"""The worker's side of a child process that runs job functions.

::

    Worker process                                      Child process (child.py)
    +----------------------------+                      +----------------------------+
    | slot thread                |        socket        | main thread                |
    |   ChildRunner              |--------------------->|   ChildMain                |
    |   _Conversation            | rules, jobs, replies |   runs one job function    |
    |                            |<---------------------|   at a time                |
    |   claims and completes     | values, requests,    |                            |
    |   jobs, and passes the     | outcome              |                            |
    |   child's messages to      |                      |                            |
    |   the job's Journals       |    stdout, stderr    |                            |
    |                            |<---------------------|   prints                   |
    |                            |                      |                            |
    |                            |     grants pipe      |                            |
    |                            |--------------------->|   reads one grant before   |
    +----------------------------+   ^  BEGIN or SKIP   |   each job                 |
    | flusher thread             |   |                  |                            |
    |   commits buffered output, |---+ turns unread     |                            |
    |   takes back jobs that     |     BEGIN into SKIP  |                            |
    |   wait behind a long one   |                      |                            |
    +----------------------------+  stdin (life line)   |                            |
    | heartbeat thread           |--------------------->|   SIGTERM handler reads    |
    |   renews leases, and stops | job number or DRAINS |   the life line, and       |
    |   jobs through their       |                      |   raises JobCancelled      |
    |   ChildCancelHandle        | - - - - - - - - - - >+----------------------------+
    +----------------------------+   SIGTERM, SIGKILL   | life thread                |
                  |                                     |   kills the process group  |
                  v  (all three threads)                |   when stdin closes        |
                plane                                   +----------------------------+

Each slot has its own thread and its own child, which leads a process group and is reused for later jobs. All
slots share the flusher and the heartbeat. `lakeshore.worker.pipe` starts the child and frames the messages.

The worker holds the claim, renews the lease, writes the journals and completes the job. A crash of the child
therefore costs one attempt, and never the worker. With a control plane, the child has a client of its own,
which it uses only to transfer the job's code and files.

Short jobs are sent ahead, so that the child can run them without a pause. Each job has one byte in the grants
pipe, and both processes can read that pipe. Whichever reads the byte first decides whether the job starts or
is taken back.

To stop a job, the worker writes the job's number to the life line and sends SIGTERM. The child ignores a
SIGTERM without the number of its current job. If the job does not stop, the worker kills the process group.
"""

from __future__ import annotations

import codecs
import contextlib
import math
import os
import select
import signal
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from lakeshore import posix, wire
from lakeshore.errors import ClaimLost, DispatchError
from lakeshore.locks import Lock
from lakeshore.metrics.memory import MemoryKills
from lakeshore.planes.contract import Claimed, Plane
from lakeshore.worker import pipe
from lakeshore.worker.heartbeat import RunningJob
from lakeshore.worker.journals import Flusher, Journals
from lakeshore.worker.options import Rules
from lakeshore.worker.outcome import (
    FINISH_SECONDS,
    KILL_AFTER,
    PACKAGE,
    CannotRun,
    Declined,
    Done,
    Failed,
    Outcome,
    Reason,
    Stopped,
    failed,
    how_ended,
)
from lakeshore.worker.pipe import Spawned

if sys.platform != "win32":
    import fcntl
    import termios

if TYPE_CHECKING:
    from lakeshore.wire import Envelope

IDLE_SECONDS: Final = 60.0
"""Seconds of idleness after which a child that has run jobs is replaced."""
START_WAIT: Final = 60.0
CLOSE_WAIT: Final = 2.0
_DYING: Final = 1.0
_TAIL: Final = 2000
_AHEAD_WAIT: Final = 20
"""Milliseconds between two checks of whether jobs that were sent ahead are still waiting."""
_AHEAD_BYTES: Final = 64 * 1024
"""The maximum total size of the envelopes that are sent ahead, so that they fit into the socket's buffer."""
_OWN_PROCESS: Final = wire.pack("process")
"""These bytes occur in the envelope of every job that needs its own process, and in few others."""
_ENDS: Final = ("done", "failed", "stopped")
"""The kinds of message that report a job's outcome."""
_READ: Final = 65536
_INT: Final = struct.Struct("i")


class ChildProcess:
    """One child process, and the socket and pipes that connect to it.

    Attributes
    ----------
    memory_kills : MemoryKills
        Shows whether the kernel killed the child for lack of memory.
    """

    def __init__(self, spawned: Spawned, *setup: Any) -> None:
        self._spawned, self._process, self._socket = spawned, spawned.process, spawned.socket
        self.pid, self.memory_kills = spawned.process.pid, MemoryKills()
        self._line = self._socket.fileno()
        self._inbox = pipe.Inbox(self._socket)
        self._messages: list[list[Any]] = []
        self._ahead: deque[tuple[str, int, int]] = deque()  # id, fence and number
        self._lock = Lock()  # guards the jobs that were sent ahead
        self._sent = 0
        self._job = 0  # the sequence number of the current job, modulo `pipe.DRAINS`
        self._outputs: dict[int, str] = {}
        self._decoders = {
            name: codecs.getincrementaldecoder("utf-8")("backslashreplace") for name in ("stdout", "stderr")
        }
        self._line_poll, self._poll = select.poll(), select.poll()
        self._line_poll.register(self._line, select.POLLIN)
        self._poll.register(self._line, select.POLLIN)
        for name in ("stdout", "stderr"):
            descriptor = getattr(self._process, name).fileno()
            os.set_blocking(descriptor, False)
            self._outputs[descriptor] = name
            self._poll.register(descriptor, select.POLLIN)
        self._setup: tuple[Any, ...] | None = setup

    def send(self, *message: Any) -> None:
        """Send one message. If the child has exited, the next `listen` reports that."""
        with contextlib.suppress(OSError):
            pipe.send(self._socket, list(message))

    def send_jobs(self, claims: Iterable[Claimed], *, follow: bool = False) -> None:
        """Send jobs for the child to run in order. The caller must call `begin` for each of them.

        With `follow`, there must be exactly one job. It becomes the current job without a call to `begin`, so
        that no other thread can take it back.
        """
        messages = []
        with self._lock, contextlib.suppress(OSError):
            for claimed in claims:
                self._sent = (self._sent + 1) % pipe.DRAINS
                if follow:
                    self._job = self._sent
                else:
                    self._ahead.append((claimed.id, claimed.fence, self._sent))
                fields = claimed.id, claimed.envelope, claimed.attempt, claimed.queue, claimed.fence
                messages.append(["job", *fields])
            pipe.send(self._socket, *messages)
            os.write(self._spawned.grants[1], pipe.BEGIN * len(messages))

    def begin(self, claimed: Claimed) -> bool:
        """Make this job the current one. Return False if it was not sent ahead, or was taken back."""
        with self._lock:
            if not self._ahead or self._ahead[0][:2] != (claimed.id, claimed.fence):
                return False
            _, _, self._job = self._ahead.popleft()
            return True

    def take_back(self) -> set[tuple[str, int]]:
        """Take back the jobs sent ahead that have not started, and return (id, fence) of those that have."""
        with self._lock:
            if self._ahead:
                with contextlib.suppress(BlockingIOError):  # all have started
                    grants = os.read(self._spawned.grants[0], 4096)
                    # The other grants belong to jobs that were taken back earlier, and to the current job.
                    n = min(len(self._ahead), grants.count(pipe.BEGIN))
                    os.write(self._spawned.grants[1], grants[: len(grants) - n] + pipe.SKIP * n)
                    for _ in range(n):
                        self._ahead.pop()
            return {(id, fence) for id, fence, _ in self._ahead}

    def wait_ready(self) -> None:
        """Wait until the child has started and has received its rules.

        Raises
        ------
        CannotRun
            If the child failed to start. The message includes its last output.
        """
        if self._setup is None:
            return
        printed: list[str] = []
        self.send("rules", *self._setup)
        self._setup = None
        until = time.monotonic() + START_WAIT
        messages: list[list[Any]] | None = []
        while not messages:
            messages = self.listen(lambda name, text: printed.append(text))
            if messages is None or time.monotonic() > until:
                self.kill()
                code = self.close()
                lines = "".join(printed).strip().splitlines()[-5:]
                raise CannotRun(
                    f"the child process that runs jobs failed to start (it {how_ended(code)}): "
                    + " | ".join(lines)
                )

    def listen(self, printed: Callable[[str, str], None]) -> list[list[Any]] | None:
        """Wait up to a second for messages. Return None once the child has exited and all have been read.

        A message with a job's outcome is always the last in the list. While jobs that were sent ahead may
        start, printed text is left in the pipes, because it could belong to any of them. The child asks the
        worker to read it after each job that printed something.
        """
        if self._messages:
            return self._until_an_end([])
        self.memory_kills.watch()
        reading = False
        if self._ahead:
            reading = bool(self._line_poll.poll(_AHEAD_WAIT))
        else:
            for descriptor, _ in self._poll.poll(1000):
                if descriptor == self._line:
                    reading = True
                else:
                    self._read(descriptor, printed, _READ)
        if reading:
            is_open = self._inbox.receive()
        else:  # processes that the child started may still print, or keep the socket open, after it exits
            is_open = self.alive()
            if not is_open:
                self._inbox.receive_rest()
        messages = self._inbox.take()
        if messages or is_open:
            return self._until_an_end(messages)
        self._read_all(printed)
        return None

    def _until_an_end(self, messages: list[list[Any]]) -> list[list[Any]]:
        """Return the messages up to and including the first outcome, and keep the rest for later."""
        messages = self._messages + messages
        n = next((n for n, message in enumerate(messages, 1) if message[0] in _ENDS), len(messages))
        self._messages = messages[n:]
        return messages[:n]

    def _read(self, descriptor: int, printed: Callable[[str, str], None], limit: int) -> int:
        name = self._outputs[descriptor]
        try:
            data = os.read(descriptor, limit)
        except BlockingIOError:
            return 0
        if not data:
            self._poll.unregister(descriptor)
            del self._outputs[descriptor]
            return 0
        text = self._decoders[name].decode(data)
        if text:
            printed(name, text)
        return len(data)

    def drain(self, printed: Callable[[str, str], None], *, is_waiting: bool = False) -> None:
        """Pass on the text printed so far, unless the child could have gone on to another job."""
        if is_waiting or not self._ahead:
            self._read_all(printed)

    def read_printed(self, printed: Callable[[str, str], None], then: Callable[[], object] = bool) -> None:
        """Pass on the text that a job has printed, call `then`, and let the waiting child continue."""
        try:
            self._read_all(printed)
            then()
        finally:
            self.send("reply", None)

    def _read_all(self, printed: Callable[[str, str], None]) -> None:
        """Read only what is already in the pipes, because a background process may print forever."""
        for descriptor in tuple(self._outputs):
            (waiting,) = _INT.unpack(fcntl.ioctl(descriptor, termios.FIONREAD, bytes(_INT.size)))
            while waiting > 0 and (read := self._read(descriptor, printed, min(waiting, _READ))):
                waiting -= read

    @property
    def n_ahead(self) -> int:
        """The number of jobs that were sent ahead and have not yet been passed to `begin`."""
        return len(self._ahead)

    def is_idle(self) -> bool:
        """Return whether the child is ready and has no job. If so, discard any output since its last job."""
        if self._setup is not None or self._ahead:
            return False
        self.drain(lambda name, text: None)
        return True

    def alive(self) -> bool:
        """Return whether the process is running."""
        return self._process.poll() is None

    def lives_on(self) -> bool:
        """Return whether the process survives the closing of its socket, rather than being about to exit."""
        try:
            self._process.wait(_DYING)
        except subprocess.TimeoutExpired:
            return True
        return False

    def announce_drain(self) -> None:
        """Notify the function that the worker is draining. This avoids signals, which it might handle."""
        assert self._process.stdin is not None
        with contextlib.suppress(OSError):
            os.write(self._process.stdin.fileno(), bytes([pipe.DRAINS]))

    def terminate(self) -> None:
        """Stop the function. The byte tells the child that the worker sent the signal, and for which job."""
        assert self._process.stdin is not None
        with contextlib.suppress(OSError):
            os.write(self._process.stdin.fileno(), bytes([self._job]))
            self._process.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the child and the processes that it started."""
        if self.alive():
            self._process.kill()  # it may have left its process group
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)

    def close(self, wait: float = CLOSE_WAIT) -> int:
        """Stop the child, killing it after `wait` seconds. Return its exit code (negative for a signal)."""
        with self._lock:
            self._ahead.clear()
            self._spawned.close_lines()
        try:
            code = self._process.wait(wait)
        except subprocess.TimeoutExpired:
            self.kill()
            code = self._process.wait()
        for stream in (self._process.stdin, self._process.stdout, self._process.stderr):
            assert stream is not None
            stream.close()
        return code


class ChildCancelHandle:
    """Stops the job function in a child process, first with SIGTERM and then with SIGKILL."""

    in_thread = False

    def __init__(self, child: ChildProcess) -> None:
        self._child = child
        self._terminated_at = self._finishing_at = -math.inf
        self._lock = Lock()
        self._open = True
        self._draining = False
        self.reason: Reason | None = None

    def drain(self) -> None:
        """Notify the function that the worker is shutting down."""
        with self._lock:
            if self._open and not self._draining:
                self._draining = True
                self._child.announce_drain()

    def stop(self, reason: Reason, *, at_once: bool = False) -> None:
        """Send SIGTERM. Kill the process if `at_once` is set, or if called again `KILL_AFTER` s later."""
        now = time.monotonic()
        with self._lock:
            if not self._open:
                return
            if self.reason is None:
                self.reason, self._terminated_at = reason, now
                self._child.terminate()
            is_storing = self.reason in ("cancelled", "timeout") and now < self._finishing_at + FINISH_SECONDS
            if at_once or (now >= self._terminated_at + KILL_AFTER and not is_storing):
                self._child.kill()

    def finishing(self) -> None:
        """Record that the function has finished, and that the child is storing a cell's variables."""
        self._finishing_at = time.monotonic()

    def close(self) -> None:
        """Disable cancellation. The function has finished, so a signal could hit the next job."""
        with self._lock:
            self._open = False


class ChildRunner:
    """Runs the job functions of one slot in a child process, which is reused for later jobs."""

    def __init__(
        self,
        plane: Plane,
        rules: Rules,
        flusher: Flusher,
        worker_id: str,
        *,
        tee: Callable[[str], object] | None = None,
        once: bool = False,
        most_jobs: int | None = None,
        spawned: Spawned | None = None,
        concurrency: int = 1,
    ) -> None:
        posix.require("running a job in its own process")
        self._plane, self._rules, self._flusher, self._tee = plane, rules, flusher, tee
        self._worker_id = worker_id
        self._once, self._most_jobs, self._concurrency = once, most_jobs, concurrency
        self._jobs, self._ended_at = 0, 0.0  # the current child's job count, and when its last job finished
        self._child: ChildProcess | None = None
        self._is_stale = False  # whether to replace the child once it has no jobs left
        # A job with its own code may need a new child, and only Linux reports a pipe's unread bytes.
        self._takes_ahead = rules.remote is None and most_jobs is None and sys.platform == "linux"
        self._code: str | None = None
        self._registry = _described(rules.registry)
        if spawned is not None or not once:
            self._child = self._spawn(spawned)

    def warm_up(self) -> None:
        """Use idle time to wait until the child is ready.

        A child that has run jobs is replaced after a while, because libraries hold on to RAM and GPU memory.
        """
        if self._jobs and time.monotonic() - self._ended_at >= IDLE_SECONDS:
            self._replace()
        if self._child is not None:
            self._child.wait_ready()

    def send_ahead(self, claims: Sequence[Claimed]) -> None:
        """Send these jobs ahead, so that they run without pauses. The first few may have been sent."""
        child = self._child
        if child is None or not self._takes_ahead or self._is_stale or self._code:
            return
        if not child.n_ahead and not child.is_idle():
            return
        size = 0
        for n, claimed in enumerate(claims):
            size += len(claimed.envelope)
            if size > _AHEAD_BYTES or _OWN_PROCESS in claimed.envelope:
                claims = claims[:n]
                break
        if len(claims) > max(1, child.n_ahead):
            child.send_jobs(claims[child.n_ahead :])

    def take_back(self, claims: list[Claimed]) -> list[Claimed]:
        """Return the `claims` that have not started, and prevent them from starting until `run` is called."""
        begun = set() if self._child is None else self._child.take_back()
        return [claimed for claimed in claims if (claimed.id, claimed.fence) not in begun]

    def run(self, job: RunningJob, envelope: Envelope) -> Outcome:
        """Run one job function in the child, and return its outcome."""
        code = "" if self._rules.remote is None else self._rules.remote.code_of(envelope.cfg)
        code = str(envelope.cfg.get("process") or code)
        if self._code not in (None, code):
            self._discard()  # it has loaded another job's code, or has run another kernel's cells
        child = self._child
        if child is None or not child.begin(job.claimed):
            child = self._ready_child()
            child.send_jobs([job.claimed], follow=True)
        self._code = code
        cancel = job.cancel = ChildCancelHandle(child)
        job.deadline = time.monotonic() + job.timeout  # the child's startup does not count
        journals = Journals(self._plane, job, self._flusher, tee=self._tee, exact="process" in envelope.cfg)
        journals.measured = child.pid, not self._jobs
        claimed, keep = job.claimed, False
        try:
            outcome = _Conversation(child, cancel, journals, claimed).follow()
            cancel.close()
            self._jobs, self._ended_at = self._jobs + 1, time.monotonic()
            keep = cancel.reason is None and child.alive() and self._jobs != self._most_jobs
            journals.close(has_result=isinstance(outcome, Done))
            return outcome
        finally:
            self._is_stale = self._is_stale or not keep
            if self._is_stale and not (child.take_back() and child.alive()):
                self._replace()

    def close(self) -> None:
        """Stop the child."""
        if self._child is not None:
            self._child.close()
            self._child = None

    def _ready_child(self) -> ChildProcess:
        child = self._child
        if child is None or not child.alive():
            self._discard()
            try:
                child = self._child = self._spawn()
            except OSError as exc:
                raise CannotRun(f"could not start a child process to run jobs: {exc}") from exc
        child.wait_ready()
        child.drain(lambda name, text: None)  # a thread of an earlier job may have printed since
        return child

    def _replace(self) -> None:
        self._discard()
        if not self._once:
            with contextlib.suppress(OSError):  # if the error persists, the next job raises it
                self._child = self._spawn()

    def _discard(self) -> None:
        child, self._child = self._child, None
        self._code, self._jobs, self._is_stale = None, 0, False
        if child is not None:
            child.kill()
            child.close()

    def _spawn(self, spawned: Spawned | None = None) -> ChildProcess:
        rules = self._rules
        gates = {
            "allow_pickled": rules.allow_pickled,
            "runtime_policy": rules.runtime_policy,
            "trusted": rules.trusted,
            "allow_modules": list(rules.allow_modules),
            "job_folders": rules.job_folders,
            "is_automatic": rules.is_automatic,
            "max_payload": rules.max_payload,
            "remote": None if rules.remote is None else rules.remote.to_child(),
        }
        spawned = spawned or Spawned(self._concurrency)
        return ChildProcess(spawned, str(rules.root), gates, self._registry, self._worker_id)


def _described(registry: Mapping[str, Callable[..., Any]]) -> dict[str, Any]:
    if not registry:
        return {}
    from lakeshore.functions import transport  # takes 40 ms to import, and only a registry needs it

    return {name: transport.describe(fn) for name, fn in registry.items()}


class _Conversation:
    """Handles the messages that a child sends for one job, until the job's outcome arrives."""

    def __init__(
        self, child: ChildProcess, cancel: ChildCancelHandle, journals: Journals, claimed: Claimed
    ) -> None:
        self._child, self._cancel, self._journals = child, cancel, journals
        self._name = [claimed.id, claimed.fence]
        self._tail = ""
        self._frames = 0
        self._is_finishing = False
        self._refusal: Failed | None = None  # set if a piece of a large result or a notification is rejected

    def follow(self) -> Outcome:
        """Handle messages until the job has finished, and return its outcome.

        Raises
        ------
        ClaimLost
            If a frame was rejected. The function has been stopped by then.
        """
        child = self._child
        lost: ClaimLost | None = None
        outcome: Outcome | None = None
        while outcome is None:
            messages = child.listen(self._print)
            if messages is None:
                outcome = self._died()
                break
            for kind, id, fence, *fields in messages:
                if [id, fence] != self._name:  # from a thread of an earlier job
                    continue
                try:
                    outcome = self._message(kind, *fields)
                except ClaimLost as exc:
                    lost = exc
                if outcome is not None:  # ignore later messages
                    break
            try:
                if outcome is not None:
                    child.drain(self._print)
                if lost is None and not self._journals.holds_back:
                    self._journals.flush_values()
            except ClaimLost as exc:
                lost = exc
            if lost is not None:
                self._cancel.stop("lost")
        if lost is not None:
            raise lost
        return outcome

    def _message(self, kind: str, *fields: Any) -> Outcome | None:
        journals = self._journals
        if kind == "values":
            self._frames += len(fields[0])
            journals.hold(fields[0])
        elif kind == "result":
            self._store(fields[0])
        elif kind == "finishing":
            self._is_finishing = True
            self._cancel.finishing()
            if self._cancel.reason == "cancelled":  # tell readers to wait for the variables
                journals.variables(wire.value_frames({"storing": True}))
                self._child.drain(self._print)
                journals.flush_output()
        elif kind == "variables":
            journals.variables(fields[0])
            if self._is_finishing:
                self._cancel.finishing()
        elif kind == "output":
            self._child.read_printed(self._print, lambda: journals.output(wire.unpack(fields[0])))
        elif kind == "checkpoint":
            self._save(*fields)
        elif kind == "content":
            self._answer_about_content(*fields)
        elif kind == "resume":
            try:
                journals.resume(self._send)
            finally:
                self._child.send("reply", None)
        elif kind == "yielded_keys":
            packed = None
            try:
                packed = journals.yielded_keys(fields[0])
            finally:
                self._child.send("reply", packed)
        elif kind == "result_of":
            self._send_result(fields[0])
        elif kind == "notify":
            self._notify(fields[0])
        elif kind == "progress":
            journals.progress(*fields)
        elif kind == "record":
            journals.record(*wire.unpack(fields[0]))
        elif kind == "observe":
            journals.observe(fields[0])
        elif kind == "display":
            journals.display(wire.unpack(fields[0]), fields[1])
        elif kind == "printed":
            self._child.read_printed(self._print)
        elif kind == "done":
            return self._unless_stopped(self._refusal or Done(*fields))
        elif kind == "failed":
            return self._unless_stopped(Failed(*fields))
        elif kind == "stopped":
            return Stopped(self._cancel.reason or fields[0], *fields[1:])
        return None

    def _save(self, frames: list[bytes], more: bool, wait: bool) -> None:
        """Save a checkpoint or a part of one. With `wait`, reply whether it was stored."""
        is_stored = False
        try:
            self._child.drain(self._print, is_waiting=wait)  # earlier metrics belong to this checkpoint
            is_stored = self._journals.checkpoint(frames, more=more, wait=wait)
        finally:
            if wait:
                self._child.send("reply", is_stored)

    def _answer_about_content(self, *question: Any) -> None:
        answer: list[Any] = ["", "the worker failed while handling the job's data; see the worker's log"]
        try:
            busy = self._cancel.finishing if self._is_finishing else bool
            answer = self._journals.content.answer(*question, busy=busy)
        finally:
            self._child.send("reply", answer)
        if answer[0] == ClaimLost.__name__:
            raise ClaimLost(answer[1])

    def _notify(self, fn: dict[str, Any]) -> None:
        """Send a notification, and reply with an error message, or "" on success."""
        problem = ""
        try:
            problem = self._journals.notify(fn)
        except Declined as exc:
            self._refusal = failed(exc)
        finally:
            self._child.send("reply", problem)

    def _send_result(self, id: str) -> None:
        """Reply with an error message or "", followed by the pieces of another job's result."""

        def send(pieces: Iterable[bytes]) -> None:
            for n, piece in enumerate(pieces):
                if n == 0:
                    self._child.send("reply", "")
                self._child.send("reply", piece)

        try:
            self._journals.result_of(id, send)
        except DispatchError as exc:
            self._child.send("reply", str(exc))
            if isinstance(exc, ClaimLost):
                raise
        finally:
            self._child.send("reply", None)

    def _send(self, frames: Iterable[bytes]) -> None:
        for frame in frames:
            self._child.send("reply", frame)

    def _store(self, frames: list[bytes]) -> None:
        """Write a piece of a large result. If a piece is rejected, the job fails without a retry."""
        if self._refusal is None:
            try:
                self._journals.result(frames)
            except ClaimLost:
                raise
            except DispatchError as exc:
                self._refusal = failed(exc, refused=True, frames=self._frames)

    def _unless_stopped(self, outcome: Done | Failed) -> Outcome:
        # As with inline jobs, a stopped function has no result, even if it returned normally.
        reason = self._cancel.reason
        if reason is None or (isinstance(outcome, Failed) and outcome.refused):
            return outcome
        return Stopped(reason, outcome.traceback if isinstance(outcome, Failed) else None, outcome.frames)

    def _print(self, name: str, text: str) -> None:
        for part in pipe.CLEARS.split(text):
            if part in (pipe.CLEAR, pipe.CLEAR_LATER):
                self._journals.clear(wait=part == pipe.CLEAR_LATER)
            elif part:
                self._tail = (self._tail + part)[-_TAIL:]
                self._journals.write(name, part)

    def _died(self) -> Outcome:
        child = self._child
        lived = self._cancel.reason is None and child.lives_on()
        child.kill()
        code = child.close()
        if self._cancel.reason is not None:
            return Stopped(self._cancel.reason, None, self._frames)
        lines = "\n".join(line for line in self._tail.splitlines() if not _is_internal(line))
        output = f"\nLast output:\n{lines}" if lines.strip() else ""
        how = how_ended(code, child.memory_kills, self._journals.usage)
        if lived:
            how = "closed its connection to the worker (did it close all file descriptors?) and was killed"
        return Failed("ProcessDied", f"the job's process {how}{output}", frames=self._frames)


def _is_internal(line: str) -> bool:
    """Return whether a line of a crash report refers to lakeshore rather than to the user's code."""
    return f'File "{PACKAGE}' in line or 'File "<string>"' in line or line.startswith("Extension modules:")
