"""`Attempt`: run one save in the kernel's main thread, so that the user does not notice it."""

from __future__ import annotations

import contextlib
import gc
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, Final, TypeVar

from ipykernel.iostream import OutStream

from lakeshore.base.posix import handling_signals
from lakeshore.base.text import duration, size
from lakeshore.cells import generators
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.picklers import VariablePickler
from lakeshore.cells.pickling.table import without_collections
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.session import described, ticking
from lakeshore.cells.settings.shown_warnings import keeping_shown
from lakeshore.kernel.saving import background
from lakeshore.kernel.saving.store import Store
from lakeshore.metrics.memory import free_memory
from lakeshore.tracking import accesses

T = TypeVar("T")

_CHECK_SECONDS: Final = 0.002
_MEMORY_SECONDS: Final = 0.1
_SPARE_BYTES: Final = 128 << 20
_UNCHECKED_BYTES: Final = 16 << 20
_SLOW_SECONDS: Final = 0.2
"""After this long without a step, an object's own code is interrupted if the save must give way."""
_STUCK_SECONDS: Final = 120.0
"""After this long without a step, the value counts as one that cannot be pickled."""


class _Abandoned(BaseException):
    """Ends a save. It is no `Exception`, so that it does not pass for the failure of one value."""


class Interrupts:
    """A block in which SIGINT only sets `has_arrived`."""

    has_arrived = False

    def __enter__(self) -> Interrupts:
        self.handler = signal.signal(signal.SIGINT, self._note)
        return self

    def _note(self, *_: object) -> None:
        self.has_arrived = True

    def __exit__(self, *_: object) -> None:
        if signal.getsignal(signal.SIGINT) == self._note:  # a restoration may have set the user's handler
            signal.signal(signal.SIGINT, self.handler or signal.SIG_DFL)


class Attempt:
    """One save, which is abandoned as soon as `gives_way` returns True, or the memory runs short."""

    def __init__(self, store: Store, gives_way: Callable[[], bool]) -> None:
        self._store = store
        self._gives_way = gives_way
        self._thread = threading.get_ident()
        self._stepped_at = time.monotonic()
        self._measured_at = time.monotonic()
        self._unchecked_bytes = 0

    def run(self, save: Callable[[], T]) -> T | None:
        """Return the result of `save`, or None if it has given way. Raise `Obstacle` if it has failed."""
        with (
            transient_pass() as this_pass,
            keeping_shown(),
            silenced(),
            handling_signals(self._on_signal, signal.SIGURG),  # by default, this signal is ignored
            ticking(self._tick),
        ):
            this_pass.on_step = self._step
            try:
                with keeping_random_states():
                    return save()
            except (_Abandoned, Obstacle) as error:
                reason = str(error)
            except BaseException as error:  # noqa: BLE001 - an object may even exit, or panic in Rust
                self._store.make_room(error)
                reason = f"saving raised {described(error)}"
            finally:
                this_pass.on_step = None
        if reason:  # raised here, because the frames of the original error refer to the variables
            raise Obstacle(reason)
        return None

    def _step(self, needed_bytes: int) -> None:
        now = time.monotonic()
        if now > self._stepped_at + _CHECK_SECONDS:
            self._stepped_at = now
            if self._gives_way():
                raise _Abandoned
        self._unchecked_bytes += needed_bytes
        if self._unchecked_bytes > _UNCHECKED_BYTES or now > self._measured_at + _MEMORY_SECONDS:
            self._measured_at = now
            self._unchecked_bytes = 0
            free = free_memory()
            if needed_bytes + _SPARE_BYTES > free:
                raise _Abandoned(f"saving needs more memory than the {size(max(0, free))} that are free")

    def _tick(self) -> None:
        """Interrupt a ``__reduce__`` that does not return."""
        waited = time.monotonic() - self._stepped_at
        if waited > _STUCK_SECONDS or (waited > _SLOW_SECONDS and self._gives_way()):
            signal.pthread_kill(self._thread, signal.SIGURG)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        codes = [each.f_code for each, _ in traceback.walk_stack(frame)]
        if VariablePickler.dump.__code__ not in codes or accesses.is_importing():
            return
        is_stuck = time.monotonic() > self._stepped_at + _STUCK_SECONDS
        self._step(0)
        if is_stuck:
            raise Obstacle(f"pickling it made no progress for {duration(_STUCK_SECONDS)}")


@contextlib.contextmanager
def keeping_random_states() -> Iterator[None]:
    """Undo the draws of a ``__getstate__``, unless they may be those of another thread."""
    before = {} if background.frames() else generators.states()
    try:
        yield
    finally:
        for name, state in generators.states().items():
            if before.get(name, state) != state and not background.frames():
                generators.GENERATORS[name].put(sys.modules[name], before[name])


@contextlib.contextmanager
def transient_pass() -> Iterator[passes.Pass]:
    """Read or load variables in the block, and keep no reference to them afterwards."""
    with accesses.unobserved(), without_collections(), passes.one_pass() as this_pass:
        this_pass.is_transient = True
        try:
            yield this_pass
        finally:
            gc.collect(0)  # picklers are in cycles, all of whose objects are still young


@contextlib.contextmanager
def silenced() -> Iterator[None]:
    """Drop what this thread prints. The streams stay the same objects, since variables may refer to them."""
    thread = threading.get_ident()
    kind: Any = OutStream
    write = kind.write

    def write_of_others(stream: Any, text: str) -> Any:
        return len(text) if threading.get_ident() == thread else write(stream, text)

    with contextlib.ExitStack() as stack:
        for stream in {id(each): each for each in (sys.stdout, sys.stderr) if type(each) is kind}.values():
            stack.callback(setattr, stream, "write", stream.write)
            stream.write = write_of_others.__get__(stream)  # type: ignore[method-assign]
        yield
