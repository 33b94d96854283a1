"""Ask a job's process where its threads are, and read that without stopping them.

A child process has a thread that waits for questions on one pipe, and answers with a line of JSON on another.
That thread cannot run while a call into compiled code holds the GIL. On Linux, the worker then sends it a
signal, for which `faulthandler` writes the stacks to the same pipe. The job's own thread gets no signal, so
none of its system calls is interrupted.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import json
import linecache
import operator
import os
import re
import signal
import sys
import threading
from collections.abc import Iterator, Sequence
from itertools import groupby, islice
from pathlib import Path
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import Final, NamedTuple, Protocol

from lakeshore import version
from lakeshore.base.locks import Lock
from lakeshore.metrics.stacks import UNKNOWN, Condition, Place, Section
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
MOST_THREADS: Final = 4
MOST_CALLS: Final = 20
LONGEST_TEXT: Final = 160
_OUTER_CALLS: Final = 5
"""How many of `MOST_CALLS` are taken from the outer end of a deep stack."""
_INNER_LIBRARY_CALLS: Final = 3
_MOST_AWAITS: Final = 200
_PACKAGE: Final = str(Path(version.__file__).parent) + os.sep
_STANDARD: Final = str(Path(os.__file__).parent) + os.sep
_INSTALLED: Final = (f"{os.sep}site-packages{os.sep}", f"{os.sep}dist-packages{os.sep}")
_EXECUTE: Final = str(Path(_PACKAGE, "worker", "execute.py"))
_BODY: Final = str(Path(_PACKAGE, "functions", "body.py"))
_CALLERS: Final = (_BODY, str(Path(_PACKAGE, "functions", "event_loop.py")), "<call>")
"""The ends of the names of the files that call a job function."""
_DRIVERS: Final = {"run_generator": "generator", "_in_loop": "body"}
"""The functions of `_BODY` that run a generator or a coroutine, and their variables for it."""
_ADAPTERS: Final = ("async_generator_asend", "coroutine_wrapper")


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


def sample(thread: int, *, with_others: bool) -> list[Section]:
    """Return the stack of a job's thread and, if `with_others`, of other threads that run the user's code."""
    tops = _top_frames()
    del tops[threading.get_ident()]  # this very frame would be in a cycle
    frames = _outermost_first(tops.pop(thread, None))
    own = [*map(_place_of, frames)]
    waiting = [*map(_place_of, _suspended(frames))]
    if waiting:  # the thread is in the event loop, or is storing a yielded value
        own = [Place(_BODY, 0, ""), *waiting]
    others = [[*map(_place_of, _outermost_first(top))] for top in tops.values()] if with_others else []
    return sections_of(own, others)


def _top_frames() -> dict[int, FrameType]:
    if sys.version_info >= (3, 11, 9) or not gc.isenabled():
        return sys._current_frames()
    # A collection within this call can deadlock (CPython's issue 106883). No other thread runs in between.
    _, tops, _ = map(operator.call, (gc.disable, sys._current_frames, gc.enable))
    return tops  # type: ignore[return-value]


def _outermost_first(frame: FrameType | None) -> list[FrameType]:
    frames = []
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames[::-1]


def _suspended(frames: list[FrameType]) -> list[FrameType]:
    """Return the frames of the job's generator or coroutine, unless it is running."""
    for frame in frames:
        code = frame.f_code
        if code.co_filename == _BODY and code.co_name in _DRIVERS:
            driven = frame.f_locals.get(_DRIVERS[code.co_name])
            return list(islice(_awaited(driven), _MOST_AWAITS))
    return []


def _awaited(link: object) -> Iterator[FrameType]:
    while True:
        if type(link) is GeneratorType and not link.gi_running:
            frame, link = link.gi_frame, link.gi_yieldfrom
        elif type(link) is CoroutineType and not link.cr_running:
            frame, link = link.cr_frame, link.cr_await
        elif type(link) is AsyncGeneratorType:
            frame, link = link.ag_frame, link.ag_await
        elif type(link).__name__ in _ADAPTERS:
            frame, link = None, _adapted_by(link)
        else:
            return
        if frame is not None:
            yield frame


def _adapted_by(adapter: object) -> object:
    """Return the generator or the coroutine that an adapter runs. It has no attribute for that."""
    parts = gc.get_referents(adapter)
    return parts[0] if parts else None


def _place_of(frame: FrameType) -> Place:
    """Describe a frame. No file is opened, since that would count as an input of the job."""
    file = frame.f_code.co_filename
    line = frame.f_lineno or 0
    entry = linecache.cache.get(file, ())
    lines = entry[2] if len(entry) == 4 and entry[1] is None else []  # the cached text of a file may be old
    text = lines[line - 1].strip() if 0 < line <= len(lines) else ""
    return Place(file, line, frame.f_code.co_name, text[: 2 * LONGEST_TEXT])


def sections_of(own: Sequence[Place], others: Sequence[Sequence[Place]]) -> list[Section]:
    """Return what a user wants to see of the complete stacks of the job's thread and of other threads."""
    outside = max((n for n, place in enumerate(own) if place.file == _EXECUTE), default=0)
    own = own[outside:]
    calls = _from_users_code(own) or _from_function(own)
    sections = [Section("", _shortened(calls))]
    of_others = {_shortened(_from_users_code(places)) for places in others} - {()}
    sections += [Section("another thread", places) for places in sorted(of_others)]
    return sections[:MOST_THREADS]


def is_users(place: Place) -> bool:
    """Return whether a line is in a notebook, or in a module that is not installed."""
    file = place.file
    if file.startswith("<"):
        return file.startswith(("<lakeshore ", "<ipython-input-"))
    return bool(file) and not (file.startswith((_PACKAGE, _STANDARD)) or any(x in file for x in _INSTALLED))


def _is_hidden(place: Place) -> bool:
    return place.file.startswith((_PACKAGE, "<frozen importlib"))


def _from_users_code(places: Sequence[Place]) -> Sequence[Place]:
    first = next((n for n, place in enumerate(places) if is_users(place)), len(places))
    return places[first:]


def _from_function(places: Sequence[Place]) -> Sequence[Place]:
    """Return the calls of a job function that is installed, or nothing while lakeshore's own code runs."""
    for n in reversed(range(1, len(places))):
        caller = places[n - 1].file
        if caller.startswith(_PACKAGE) and caller.endswith(_CALLERS) and not _is_hidden(places[n]):
            return places[n:]
    return ()


def _shortened(places: Sequence[Place]) -> tuple[Place, ...]:
    """Keep the user's calls, the first call into each library, and the innermost calls."""
    shown = [place for place in places if not _is_hidden(place)]
    runs = [(is_own, list(run)) for is_own, run in groupby(shown, is_users)]
    kept: list[Place] = []
    for n, (is_own, run) in enumerate(runs, 1):
        if is_own:
            kept += run
        elif n < len(runs):
            kept.append(run[0])
        elif len(run) <= _INNER_LIBRARY_CALLS + 2:
            kept += run
        else:
            kept += [run[0], UNKNOWN, *run[-_INNER_LIBRARY_CALLS:]]
    if len(kept) > MOST_CALLS:
        kept[_OUTER_CALLS : _OUTER_CALLS - MOST_CALLS + 1] = [UNKNOWN]
    return tuple(kept)
