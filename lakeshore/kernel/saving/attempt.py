"""`Attempt`: run one save in the kernel's main thread, so that the user does not notice it."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import FrameType, ModuleType
from typing import Any, Final, TypeVar

from ipykernel.iostream import OutStream

from lakeshore.analysis import bytecode
from lakeshore.analysis.modules import is_users_module
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations import libraries
from lakeshore.base.posix import handling_signals
from lakeshore.base.text import duration, size
from lakeshore.cells import generators
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.picklers import VariablePickler
from lakeshore.cells.pickling.table import without_collections
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.process.user_code import Code, UserCode, home_of, is_users, layers_of
from lakeshore.cells.resume.session import described, ticking
from lakeshore.cells.settings.shown_warnings import keeping_shown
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
TIMER: Final = "an asyncio timer"
_OF_THE_KERNEL: Final = ("ipykernel.", "lakeshore.", "zmq.", "asyncio.futures")
"""The modules of the callbacks that are not the user's. The last one wakes a task from `asyncio.sleep`."""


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
    before = {} if background_frames() else generators.states()
    try:
        yield
    finally:
        for name, state in generators.states().items():
            if before.get(name, state) != state and not background_frames():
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


def background_frames(running: Iterable[object] = ()) -> list[FrameType]:
    """Return the frames of the user's code in other threads, and in the tasks among `running`."""
    ours = {each.ident for each in threading.enumerate() if each.name.startswith("lakeshore-")}
    tops = sys._current_frames()
    del tops[threading.get_ident()]  # this very frame would be in a cycle
    found = [frame for key in tops.keys() - ours for frame, _ in traceback.walk_stack(tops[key])]
    found += [frame for each in running for frame in getattr(each, "get_stack", list)()]
    return [frame for frame in found if is_users_module(frame.f_globals.get("__name__"))]


def variables_of(running: list[FrameType], variables: Mapping[str, Any]) -> set[str]:
    """Return the variables that the code of these frames may change."""
    codes = [each.code for each in UserCode([Code(frame.f_code, frame.f_globals) for frame in running]).codes]
    read = {name for code in codes for name in bytecode.globals_read(code)}
    held = {id(value) for frame in running for value in list(frame.f_locals.values())}
    names = {name for code in codes for name in bytecode.globals_assigned(code)}
    for name, value in variables.items():
        kind = type(value)
        is_data = not (
            kind in ATOMS or issubclass(kind, (type, ModuleType, type(len))) or hasattr(kind, "__get__")
        )
        if is_data and (name in read or id(value) in held):
            names.add(name)
    return names


def timers() -> list[Any]:
    """Return the pending calls of ``call_later`` and ``call_at``. asyncio has no public list of them."""

    def is_kernels(timer: Any) -> bool:
        callbacks = filter(callable, [timer._callback, *timer._args])  # Tornado passes it as an argument
        return any(
            home_of(layer).startswith(_OF_THE_KERNEL) for each in callbacks for layer in layers_of(each)
        )

    loop = asyncio._get_running_loop()
    calls = [*getattr(loop, "_scheduled", ()), *getattr(loop, "_ready", ())]  # the latter are due
    found = (call for call in calls if isinstance(call, asyncio.TimerHandle))
    return [timer for timer in found if not (timer.cancelled() or is_kernels(timer))]


def widgets() -> list[Any]:
    """Return the open widgets. They may have no variables, as after `interact`."""
    module = sys.modules.get("ipywidgets.widgets.widget")
    return list(libraries.attributes_of(module).get("_instances", {}).values())


def has_widget_callbacks() -> bool:
    """Return whether an open widget calls the user's code."""
    for widget in widgets():
        attributes = vars(widget)
        callbacks = [attributes.get("f"), *getattr(attributes.get("_click_handlers"), "callbacks", ())]
        for by_type in attributes.get("_trait_notifiers", {}).values():
            callbacks += by_type.get("change", ())
        if any(map(is_users, filter(callable, callbacks))):
            return True
    return False
