"""A worker's connection to one child process. See `lakeshore.worker.children.process` for a diagram."""

from __future__ import annotations

import codecs
import contextlib
import io
import os
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from lakeshore.base.locks import Lock
from lakeshore.metrics.memory import MemoryKills
from lakeshore.planes.contract import Claimed
from lakeshore.worker.children import pipe, polling
from lakeshore.worker.children.spawned import Spawned
from lakeshore.worker.outcome import CannotRun, how_ended

START_WAIT: Final = 60.0
CLOSE_WAIT: Final = 10.0
"""Seconds for a child to complete its files and run its exit handlers."""
DROP_WAIT: Final = 3.0
_EXIT_POLL: Final = 0.05
_DYING: Final = 1.0
_AHEAD_WAIT: Final = 20
"""Milliseconds between two checks of whether jobs that were sent ahead are still waiting."""
_ENDS: Final = ("done", "failed", "stopped")
"""The kinds of message that report a job's outcome."""
_READ: Final = 65536
_SMALL_READ: Final = 4096
_BURST_READS: Final = 100
_GATHER_WAIT: Final = 2
"""Milliseconds for which a stream's text may pile up, after `_BURST_READS` small reads of it in a row."""


def _discard_all(descriptor: int) -> None:
    with contextlib.suppress(OSError), io.FileIO(descriptor) as stream:
        if sys.platform != "win32":
            os.set_blocking(descriptor, True)
        while stream.read(_READ):
            pass


class ChildProcess:
    """One child process, and the socket and pipes that connect to it.

    Attributes
    ----------
    memory_kills : MemoryKills
        Shows whether the kernel killed the child for lack of memory.
    n_jobs : int
        The number of jobs that it has finished.
    is_usable : bool
        Whether it may run any more code, which it may not after its GPU has failed or its job was abandoned.
    ends_for_stop : bool
        Whether it must end because a job was stopped, which is no reason to end the programs of other jobs.
    has_values : bool
        Whether it has kept values of `run.once` after its latest job.
    hash_seed : str
        The PYTHONHASHSEED with which it was started.
    """

    def __init__(self, spawned: Spawned, *setup: Any) -> None:
        self._spawned, self._process, self._socket = spawned, spawned.process, spawned.socket
        self.pid, self.memory_kills = spawned.process.pid, MemoryKills()
        self.n_jobs = 0
        self.is_usable = True
        self.ends_for_stop = False
        self.has_values = False
        self.hash_seed = spawned.hash_seed
        self.stacks = spawned.stacks
        self._inbox = pipe.Inbox(self._socket)
        self._messages: list[list[Any]] = []
        self._ahead: deque[tuple[str, int, int]] = deque()  # id, fence and number
        self._lock = Lock()  # guards the jobs that were sent ahead
        self._sent = 0
        self._job = 0  # the sequence number of the current job, modulo `pipe.DRAINS`
        self._outputs: dict[int, str] = {}
        self._last_output = -1
        self._n_small_reads = 0  # of that descriptor, in a row
        self._decoders = {
            name: codecs.getincrementaldecoder("utf-8")("backslashreplace") for name in ("stdout", "stderr")
        }
        self._line_poll, self._poll = polling.poll(), polling.poll()
        self._line_poll.register(self._socket, polling.POLLIN)
        self._poll.register(self._socket, polling.POLLIN)
        for name in ("stdout", "stderr"):
            descriptor = getattr(self._process, name).fileno()
            polling.unblock(descriptor)
            self._outputs[descriptor] = name
            self._poll.register(descriptor, polling.POLLIN)
        self._setup: tuple[Any, ...] | None = setup

    def send(self, *message: Any) -> None:
        """Send one message. If the child has exited, the next `listen` reports that."""
        self.send_all([list(message)])

    def send_all(self, messages: list[list[Any]]) -> None:
        """Send messages so that they arrive together."""
        with contextlib.suppress(OSError):
            pipe.send(self._socket, *messages)

    def fork(self, descriptors: Sequence[int], on_close: Callable[[], None]) -> Any:
        """Return a fork of this child, which is a spare that has agreed to that."""
        from lakeshore.worker.spares.forks import Forked  # only Linux has what it needs

        return Forked(self._socket, descriptors, on_close)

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
                messages.append(["job", *fields, claimed.owner])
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
            return self._until_an_end(self._messages)
        self.memory_kills.watch()
        reading = False
        if self._ahead:
            reading = bool(self._line_poll.poll(_AHEAD_WAIT))
        else:
            for descriptor, _ in self._poll.poll(1000):
                if descriptor not in self._outputs:
                    reading = True
                else:
                    self._read_gathering(descriptor, printed)
        if reading:
            self._n_small_reads = 0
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

    def has_news(self) -> bool:
        """Return whether `listen` would return at once."""
        return bool(self._messages or self._poll.poll(0))

    def _until_an_end(self, messages: list[list[Any]]) -> list[list[Any]]:
        """Return the messages up to and including the first outcome, and keep the rest for later."""
        n = next((n for n, message in enumerate(messages, 1) if message[0] in _ENDS), len(messages))
        self._messages = messages[n:]
        return messages[:n]

    def _read_gathering(self, descriptor: int, printed: Callable[[str, str], None]) -> None:
        """Read a stream. A loop of prints would be slow if each of its words had to wake this process."""
        if descriptor != self._last_output:
            self._last_output = descriptor
            self._n_small_reads = 0
        if not 0 < self._read(descriptor, printed, _READ) < _SMALL_READ:
            return
        self._n_small_reads += 1
        if self._n_small_reads > _BURST_READS:
            self._poll.modify(descriptor, 0)
            self._poll.poll(_GATHER_WAIT)  # the other stream or a message ends the wait, to keep the order
            self._poll.modify(descriptor, polling.POLLIN)
            self._read(descriptor, printed, _READ)

    def _read(self, descriptor: int, printed: Callable[[str, str], None], limit: int) -> int:
        name = self._outputs[descriptor]
        try:
            data = polling.read(descriptor, limit)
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
            waiting = polling.n_unread(descriptor)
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
        self.discard_output()
        return True

    def discard_output(self) -> None:
        """Discard what the threads and subprocesses of finished jobs have printed, so that they can go on."""
        self.drain(lambda name, text: None)

    def alive(self) -> bool:
        """Return whether the process is running."""
        return self.exit_code() is None

    def exit_code(self) -> int | None:
        """Return the exit code, which is negative for a signal, or None if the process is running."""
        return self._process.poll()

    def lives_on(self, seconds: float = _DYING) -> bool:
        """Return whether the process survives the closing of its socket, rather than being about to exit."""
        try:
            self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            return True
        return False

    def announce_drain(self) -> None:
        """Notify the function that the worker is draining. This avoids signals, which it might handle."""
        assert self._process.stdin is not None
        with contextlib.suppress(OSError, ValueError):  # the child has exited, or the pipe has been closed
            os.write(self._process.stdin.fileno(), bytes([pipe.DRAINS]))

    def terminate(self) -> None:
        """Stop the function. The byte tells the child that the worker sent the signal, and for which job."""
        assert self._process.stdin is not None
        with contextlib.suppress(OSError):
            os.write(self._process.stdin.fileno(), bytes([self._job]))
            self._process.send_signal(signal.SIGTERM)

    @property
    def runs_only_current(self) -> bool:
        """Whether the child has begun the current job, and cannot have gone on to another one."""
        with self._lock:
            grants = self._spawned.grants
            return bool(grants) and not self._ahead and not polling.n_unread(grants[0])

    def interrupt(self) -> None:
        """Send SIGINT, which also ends a system call, and reaches a handler of the function."""
        with contextlib.suppress(OSError):
            self._process.send_signal(signal.SIGINT)

    def kill(self) -> None:
        """Kill the child."""
        self._process.kill()

    def drop_objects(self) -> bool:
        """Make the idle child drop a notebook's objects. Return whether it did so within `DROP_WAIT`."""
        self.send("drop")
        until = time.monotonic() + DROP_WAIT
        while time.monotonic() < until:
            messages = self.listen(lambda name, text: None)
            if messages is None:
                break
            if any(message[0] == "dropped" for message in messages):
                return True
        return False

    def end(self) -> None:
        """Let the child exit as in `close`, and hang up on what its jobs have left in its process group.

        As with a terminal that is closed, this ends pools and helpers, but no program under ``nohup``.
        """
        if not self.n_jobs or not self.is_usable:
            self.kill()
        self.close()
        if not self.ends_for_stop and sys.platform != "win32":
            with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS refuses to signal a zombie
                os.killpg(self.pid, signal.SIGHUP)

    def close(self, *, leaves_programs: bool = False) -> int:
        """Stop the child, killing it after `CLOSE_WAIT`. Return its exit code (negative for a signal).

        If it `leaves_programs`, as a script does, they can go on printing.
        """
        with self._lock:
            self._ahead.clear()
            self._spawned.close_lines()
        until = time.monotonic() + CLOSE_WAIT
        while self.lives_on(_EXIT_POLL):
            self.discard_output()  # a full pipe would block an exit handler
            if time.monotonic() > until:
                self.kill()
        for descriptor in tuple(self._outputs) if leaves_programs else ():
            self._read(descriptor, lambda name, text: None, _READ)
            if descriptor in self._outputs:  # another process has the pipe
                threading.Thread(target=_discard_all, args=[os.dup(descriptor)], daemon=True).start()
        if sys.platform == "win32":
            self._process.keeps_programs = leaves_programs
        self._spawned.close()
        return self._process.returncode
