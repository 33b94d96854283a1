"""`Series`: the calls that one ``apply``, pool or ``gather`` makes, and the batches that they form."""

from __future__ import annotations

import functools
import time
import weakref
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any, Final, Self

from lakeshore.cells.resume.journal import effects
from lakeshore.cells.resume.journal.entries import CallLedger, SeriesId
from lakeshore.cells.resume.journal.inputs import TOO_SLOW, Arguments, parts_of
from lakeshore.cells.resume.journal.recorder import Recorder, Recording
from lakeshore.cells.resume.loops.base import retarget
from lakeshore.worker.os_process import process_token

SHORT_SECONDS: Final = 0.002
_MOST_SHORT: Final = 50
"""After this many short calls in a row, no calls are recorded until one takes longer."""

is_inside: Final = ContextVar("lakeshore_in_series", default=False)
"""Whether this thread or task works for a series. The calls that it makes then need no entries."""


class Series:
    """The calls of one function. A sequential series is a context manager, and its calls come from `wrap`.

    Attributes
    ----------
    is_open : bool
        False once a snapshot has been stored. Further calls then need a new series.
    """

    def __init__(self, ledger: CallLedger, id: SeriesId, shared: object, *, is_concurrent: bool) -> None:
        self.is_open = True
        self.recorder = Recorder(ledger, id, list(parts_of(shared)), is_concurrent=is_concurrent)
        self._process = process_token()
        self._is_concurrent = is_concurrent
        self._unfinished: weakref.WeakSet[Call] = weakref.WeakSet()  # a cancelled one never runs
        # Most sequential series are short, so their first call only shows whether this one is.
        self._n_short = 0 if is_concurrent else _MOST_SHORT
        self._wrappers: list[tuple[Any, Callable[..., Any]]] = []

    def __enter__(self) -> Self:
        self._token = is_inside.set(True)
        return self

    def __exit__(self, *exc_info: object) -> None:
        is_inside.reset(self._token)
        self.is_open = False
        self._wrappers = []
        self.recorder.rest()

    def is_recording(self) -> bool:
        """Return whether the next call is worth the digests of its inputs."""
        is_wanted = self._n_short < _MOST_SHORT or self.recorder.has_earlier()
        return is_wanted and self.is_open and self._process == process_token()

    def close_if_local(self, item: object) -> bool:
        """Record no more calls, and return True, if that of this item cannot wait for anything outside."""
        self.is_open = not self.recorder.is_local(item)
        return not self.is_open

    def wrap(
        self, function: Callable[..., Any], item: Callable[..., Any] | None = None
    ) -> Callable[..., Any]:
        """Return a function that keeps its calls. `item` maps their arguments to what is compared."""
        item_of = item or Arguments.of

        def observed(*args: Any, **kwargs: Any) -> Any:
            __tracebackhide__ = True
            if self.is_recording():
                return self.call(item_of(*args, **kwargs)).run(function, *args, **kwargs)
            if self._n_short >= 2 * _MOST_SHORT:  # until `wake`, the calls run at full speed
                retarget(wrapper(), function)
            began = time.monotonic()
            result = function(*args, **kwargs)
            self._count(time.monotonic() - began)
            return result

        partial = functools.partial(observed)
        wrapper = weakref.ref(partial)
        self._wrappers.append((partial, observed))
        return partial

    def wake(self) -> None:
        """Measure the next calls again, which may have become slow. Any thread may call this."""
        self._n_short = min(self._n_short, _MOST_SHORT)
        for wrapper, observed in self._wrappers:
            retarget(wrapper, observed)

    def call(self, item: object) -> Call:
        """Announce the next call. `item` has the inputs that are not shared."""
        call = Call(self, item)
        self._unfinished.add(call)
        return call

    def end(self, call: Call, seconds: float | None) -> None:
        """Learn that a call has ended, and how long it has run, if at all."""
        if seconds is not None:
            self._count(seconds)
        self._unfinished.discard(call)
        if self._is_concurrent and not self._unfinished:
            self.recorder.rest()

    def _count(self, seconds: float) -> None:
        self._n_short = self._n_short + 1 if seconds < SHORT_SECONDS else 0


class Call:
    """One call. Use `run` or `run_async`, or `elsewhere.prepared` for another process."""

    def __init__(self, series: Series, item: object) -> None:
        self.result: Any = None
        self.is_answered = False
        self._series = series
        self._item = item
        self._recording: Recording | None = None
        self._began = 0.0

    def begin(self, *, is_here: bool = False) -> bool:
        """Return True, and set `result`, if an earlier attempt has finished this call."""
        item, self._item = self._item, None
        if self._series.is_recording():
            self._recording = self._series.recorder.begin(item, is_here=is_here)
        self._began = time.monotonic()
        if self._recording is None or self._recording.answer is None:
            return False
        self.result, output = self._recording.answer
        self._recording = None
        self.is_answered = True
        effects.repeat(output)
        self._series.end(self, None)
        return True

    def is_recorded(self) -> bool:
        """Return whether the journal has taken the time for this call, which has begun."""
        return self._recording is not None and self._recording.effects.problem != TOO_SLOW

    def finish_elsewhere(self, result: object, done: effects.Effects, seconds: float) -> None:
        """End a call with what another process has observed."""
        if self._recording is not None and self._recording.effects.problem is None:
            self._recording.effects = done
        self._finish(result, seconds)

    def _finish(self, result: object, seconds: float) -> None:
        """Keep the result, if the call has changed nothing else."""
        recording, self._recording = self._recording, None
        is_wanted = self._series.is_open and (seconds >= SHORT_SECONDS or self._series.is_recording())
        if recording is not None and is_wanted:
            self._series.recorder.finish(recording, result, seconds)
        elif recording is not None:
            self._series.recorder.abandon(recording)
        self._series.end(self, seconds)

    def abandon(self) -> None:
        """End a call that has raised an exception, or was cancelled."""
        recording, self._recording = self._recording, None
        if recording is not None:
            self._series.recorder.abandon(recording)
        self._series.end(self, None)

    def run(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Return the result of the call, from the journal if possible."""
        __tracebackhide__ = True
        if self.begin(is_here=True):
            return self.result
        with self:
            result = function(*args, **kwargs)
        self._finish(result, time.monotonic() - self._began)
        return result

    async def run_async(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Return the result of a coroutine that has not started, from the journal if possible."""
        __tracebackhide__ = True
        if self.begin(is_here=True):
            coroutine.close()
            return self.result
        with self:
            result = await coroutine
        self._finish(result, time.monotonic() - self._began)
        return result

    def __enter__(self) -> None:
        self._outside = is_inside.get(), effects.running.get()
        is_inside.set(True)
        effects.running.set(self._recording.effects if self._recording else None)

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is GeneratorExit:  # the garbage collector closes a coroutine in any context
            return
        was_inside, outer_effects = self._outside
        is_inside.set(was_inside)
        effects.running.set(outer_effects)
        if kind is not None:
            self.abandon()
