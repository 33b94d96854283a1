"""Ask a job's process where it is.

A child process has a thread that waits for questions on one pipe, and answers with a line of JSON on another.
That thread cannot run while a call into compiled code holds the GIL. On Linux, the worker then sends it a
signal, for which `faulthandler` writes the stacks to the same pipe. The job's own thread gets no signal, so
none of its system calls is interrupted.
"""

from __future__ import annotations

import contextlib
import faulthandler
import json
import os
import re
import signal
import sys
import threading
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from lakeshore.base.locks import Lock
from lakeshore.metrics.stacks import Condition, Place, Section
from lakeshore.worker.children import polling

_PIPE_BYTES: Final = 65536
_PATIENCE: Final = 2
"""How many rounds a question may stay open before the process counts as blocked."""
_FEWEST_WAITS: Final = 10
"""A thread that waits for the GIL wakes every 5 ms. One that has not done so is stopped, or has no core."""
_MOST_RIVALS: Final = 4
"""If more threads are waking, they may be passing the GIL among themselves."""
_DUMPED_THREAD: Final = re.compile(r"^(?:Current thread|Thread) 0x([0-9a-f]+)", re.MULTILINE)
_DUMPED_CALL: Final = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)
_ESCAPE: Final = re.compile(r"\\x([0-9a-f]{2})|\\u([0-9a-f]{4})|\\U00(0[0-9a-f]{5})")
_WAITS: Final = re.compile(rb"^voluntary_ctxt_switches:\s+(\d+)", re.MULTILINE)


class Sample(NamedTuple):
    """What one process has last said."""

    condition: Condition
    sections: list[Section]


class Probe(Protocol):
    """Samples one process of a job. Neither method waits."""

    def ask(self) -> None:
        """Begin a round."""

    def read(self) -> Sample | None:
        """Return the latest sample, or None if there is none yet."""


class ThreadProbe:
    """Samples a job that runs in a thread of this process."""

    def __init__(self, thread: int) -> None:
        self._thread = thread

    def ask(self) -> None:
        """Do nothing, since `read` needs no help."""

    def read(self) -> Sample:
        """Return the stack of the job's thread. The other threads may belong to anything."""
        from lakeshore.worker.reporting.stack_samples import sample  # a child's start does not need it

        return Sample(Condition.ANSWERS, sample(self._thread, with_others=False))


class StackPipes:
    """The worker's ends of the two pipes to a child process.

    Attributes
    ----------
    theirs : tuple of int
        The arguments for `answer_on`, which the child must inherit.
    ids : tuple or None
        The Python id of the child's main thread, and the system's id of the thread that answers.
    """

    def __init__(self) -> None:
        questions, self._questions = os.pipe()
        self._answers, answers = os.pipe()
        self.theirs: tuple[int, ...] = (questions, answers)
        self.ids: tuple[int, int] | None = None
        self._lock = Lock()  # a closed descriptor's number may be reused at once
        self._is_closed = False
        for descriptor in (self._questions, self._answers, answers):
            polling.unblock(descriptor)

    def send(self) -> None:
        """Send a question."""
        with self._lock, contextlib.suppress(OSError):
            if not self._is_closed:
                os.write(self._questions, b"?")

    def receive(self) -> bytes:
        """Return what the child has written."""
        with self._lock, contextlib.suppress(OSError):
            if not self._is_closed:
                return polling.read(self._answers, _PIPE_BYTES)
        return b""

    def close_theirs(self) -> None:
        """Close the child's ends, once it has inherited them."""
        theirs, self.theirs = self.theirs, ()
        for descriptor in theirs:
            os.close(descriptor)

    def close(self) -> None:
        """Close all ends."""
        self.close_theirs()
        with self._lock:
            if not self._is_closed:
                self._is_closed = True
                os.close(self._questions)
                os.close(self._answers)


class ChildProbe:
    """Samples one job in a child process."""

    def __init__(self, pid: int, pipes: StackPipes) -> None:
        self._pid = pid
        self._pipes = pipes
        self._sample: Sample | None = None
        self._has_begun = False
        self._n_rounds = 0  # since the open question was sent
        self._waits: dict[int, int] = {}
        self._dump: str | None = None  # what has arrived since the signal for the open question

    def ask(self) -> None:
        """Send a question or, if the last one has long been open, a signal."""
        self.read()
        if not self._has_begun:  # that answer was about an earlier job
            self._has_begun = True
            self._sample = None
        if not self._n_rounds:
            self._pipes.send()
        elif self._dump is None:
            self._signal_if_blocked()
        self._n_rounds += 1

    def read(self) -> Sample | None:
        """Return the latest sample."""
        for line in self._pipes.receive().decode(errors="replace").splitlines(keepends=True):
            if line.startswith("["):
                self._take_answer(line)
            elif self._dump is not None:
                self._dump += line
        sections = self._dumped_sections()
        if sections:
            self._sample = Sample(Condition.HOLDS_GIL, sections)
        elif self._n_rounds > _PATIENCE + 2:
            self._sample = Sample(Condition.SILENT, self._sample.sections if self._sample else [])
        return self._sample

    def _take_answer(self, line: str) -> None:
        self._n_rounds = 0
        self._waits = {}
        self._dump = None
        with contextlib.suppress(ValueError):  # the pipe was full
            main, answering, entries = json.loads(line)
            self._pipes.ids = (main, answering)
            sections = [Section(label, tuple(map(Place._make, places))) for label, places in entries]
            if sections:
                self._sample = Sample(Condition.ANSWERS, sections)

    def _signal_if_blocked(self) -> None:
        """Have the stacks dumped, but only if no Python code is running, since the dump takes no lock."""
        answering = self._pipes.ids[1] if self._pipes.ids else 0
        if sys.platform != "linux" or not answering:
            return
        before, self._waits = self._waits, _waits_of_threads(self._pid)
        risen = {thread: n - before[thread] for thread, n in self._waits.items() if thread in before}
        is_waiting = risen.pop(answering, 0) >= _FEWEST_WAITS
        if is_waiting and self._n_rounds >= _PATIENCE and sum(map(bool, risen.values())) <= _MOST_RIVALS:
            self._dump = ""
            with contextlib.suppress(OSError):
                os.kill(answering, signal.SIGURG)  # Linux prefers the thread with this id

    def _dumped_sections(self) -> list[Section]:
        if not self._dump or self._pipes.ids is None:
            return []
        from lakeshore.worker.reporting.stack_samples import sections_of  # see `ThreadProbe`

        _, *parts = _DUMPED_THREAD.split(self._dump)
        stacks = {int(id, 16): _dumped_places(text) for id, text in zip(parts[::2], parts[1::2], strict=True)}
        own = stacks.pop(self._pipes.ids[0], None)
        return [] if own is None else sections_of(own, list(stacks.values()))


def _dumped_places(text: str) -> list[Place]:
    calls = reversed(_DUMPED_CALL.findall(text))
    return [Place(_unescaped(file), int(line), _unescaped(name)) for file, line, name in calls]


def _unescaped(text: str) -> str:
    return _ESCAPE.sub(lambda found: chr(int(found[1] or found[2] or found[3], 16)), text)


def _waits_of_threads(pid: int) -> dict[int, int]:
    """Return how often each thread of a process has gone to sleep."""
    waits = {}
    with contextlib.suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):  # the thread has ended
                if found := _WAITS.search((task / "status").read_bytes()):
                    waits[int(task.name)] = int(found[1])
    return waits


def answer_on(questions: int, answers: int) -> None:
    """Start the thread of a child process that answers. Call this in the thread that runs the jobs."""
    # The thread must import nothing: the job may hold the lock of a module, or record its imports.
    from lakeshore.worker.reporting.stack_samples import sample

    os.set_inheritable(questions, False)
    os.set_inheritable(answers, False)
    main = threading.get_ident()
    if sys.platform == "linux":
        faulthandler.register(signal.SIGURG, answers, all_threads=True)

    def write(sections: list[Section]) -> None:
        # The job may have its own handler.
        may_signal = sys.platform == "linux" and signal.getsignal(signal.SIGURG) == signal.SIG_DFL
        answer = [main, threading.get_native_id() if may_signal else 0, sections]
        with contextlib.suppress(BlockingIOError):
            os.write(answers, f"\n{json.dumps(answer)}\n".encode())

    def serve() -> None:
        with contextlib.suppress(OSError):  # the job has closed the pipes
            write([])
            while os.read(questions, _PIPE_BYTES):
                try:
                    sections = sample(main, with_others=True)
                except Exception:  # noqa: BLE001 - an audit hook may refuse, and the job's log must stay clean
                    sections = []
                write(sections)

    threading.Thread(target=serve, name="lakeshore-stack", daemon=True).start()
