"""Keep the calls that the processes of a pool make.

A process observes the call, and returns an object whose pickle hands the outcome to the journal and loads
as the bare result. This works alike for all pools, in whichever way and order they deliver results.

What a call changes in the memory of its process is not compared. With several processes, nothing can rely on
that, since it is left to chance which of them gets the next call.
"""

from __future__ import annotations

import functools
import itertools
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from lakeshore.base.patching import Assigned
from lakeshore.cells.resume.journal import effects
from lakeshore.cells.resume.journal.effects import Effects, Observer
from lakeshore.wire.codecs import LoadsAs

if TYPE_CHECKING:  # a pool's processes would take long to import it
    from lakeshore.cells.resume.journal.series import Call

_TIMED_EVERY: Final = 50
"""While calls are too short to be recorded, one in this many shows whether they still are."""

_numbers: Final = itertools.count()
_running: Final[dict[int, Call]] = {}
_answers: Final[dict[int, Any]] = {}


def prepared(call: Call, function: Callable[..., Any]) -> Callable[..., Any]:
    """Begin a call, and return what another process must call in place of its function."""
    number = next(_numbers)
    if call.begin():
        _answers[number] = call.result
        return functools.partial(_skip, number)
    if not call.is_recorded() and number % _TIMED_EVERY:
        call.abandon()
        return function
    _running[number] = call
    return functools.partial(_observe, number, function)


def abandon_running() -> None:
    """Give up the calls that have not returned, such as those that have raised an exception."""
    for number in list(_running):
        if (call := _running.pop(number, None)) is not None:
            call.abandon()


def _skip(number: int, /, *args: Any, **kwargs: Any) -> LoadsAs:
    return LoadsAs(_answer, (number,))


def _answer(number: int) -> Any:
    return _answers.pop(number)


def _observe(number: int, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> LoadsAs:
    done = Effects()
    observer = Observer()
    observer.add(number)
    began = time.monotonic()
    try:
        with Assigned(effects.running, done):
            result = function(*args, **kwargs)
        seconds = time.monotonic() - began
    finally:
        observer.discard(number)
    done.output = [each for each in done.output if each[0] in ("stdout", "stderr")]  # others may not pickle
    return LoadsAs(_finish, (number, result, done, seconds))


def _finish(number: int, result: Any, done: Effects, seconds: float) -> Any:
    if (call := _running.pop(number, None)) is not None:
        call.finish_elsewhere(result, done, seconds)
    return result
