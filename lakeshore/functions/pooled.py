"""Runs an `Executor` or joblib call on a worker, and stores the extra data that its future needs.

Such a job has a ``pooled`` entry in the envelope's `fn`.
"""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import aclosing, suppress
from typing import Any, Final

from lakeshore import wire
from lakeshore.analysis.primitives import ATOMS, PLAIN_TYPES
from lakeshore.context import current
from lakeshore.errors import ClaimLost, JobCancelled, PackError
from lakeshore.functions import exceptions
from lakeshore.functions.columns import is_array
from lakeshore.functions.results import pickled
from lakeshore.queues.stream import STREAMED

EXCEPTION: Final = "lakeshore.exception"
PICKLED_EXCEPTION: Final = "lakeshore.pickled_exception"
"""Keys of the last value that a failed job streams. `EXCEPTION` holds the claim's fence and the exception as
plain data, and `PICKLED_EXCEPTION` holds the exception as a pickle."""
_NOT_THE_CALLS: Final = (JobCancelled, ClaimLost, GeneratorExit)


def needs_pickle(value: object) -> bool:
    """Return whether `wire.pack` would lose a shared mutable object or an array's Fortran order."""
    seen: set[int] = set()
    left: list[Any] = [value]
    while left:
        kind = type(each := left.pop())
        if kind.__hash__ is None:
            if id(each) in seen or (kind not in PLAIN_TYPES and is_array(each) and each.flags.fnc):
                return True
            seen.add(id(each))
        items = each.values() if kind is dict else each if kind in (list, tuple) else ()
        if not ATOMS.issuperset(map(type, items)):
            left += items
    return False


class Pooled:
    """Wraps the function of a pooled job. Calling it returns something that `run_body` can run.

    Parameters
    ----------
    may_pickle : bool
        Whether the caller will load a pickled result.
    """

    def __init__(self, fn: Callable[..., Any], *, may_pickle: bool) -> None:
        self._fn = fn
        self._may_pickle = may_pickle
        self._pid = os.getpid()
        self.__globals__ = getattr(fn, "__globals__", {})  # used to find the classes in a checkpoint

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Call the function."""
        try:
            result = self._fn(*args, **kwargs)
        except BaseException as error:  # noqa: BLE001 - re-raised after it is stored
            return self._raise(error)
        return self._finish(result)

    def _finish(self, result: Any) -> Any:
        if type(result) in ATOMS:
            return result
        if isinstance(result, Generator):
            return self._generator(result)
        if isinstance(result, AsyncGenerator):
            return self._async_generator(result)
        if hasattr(type(result), "__await__"):
            return self._awaited(result)
        if self._may_pickle and not current().written() and needs_pickle(result):
            with suppress(PackError):  # the worker reports it
                return pickled(result, lambda: True)
        return result

    def _generator(self, generator: Generator[Any, Any, Any]) -> Generator[Any, Any, Any]:
        try:
            result = yield from generator
        except BaseException as error:
            yield from self._stored(error)
            raise
        # If the generator wrote files, its result is their keys.
        return STREAMED if result is None and not current().written() else self._finish(result)

    async def _async_generator(self, generator: AsyncGenerator[Any, Any]) -> AsyncGenerator[Any, Any]:
        try:
            async with aclosing(generator):
                async for value in generator:
                    yield value
        except Exception as error:
            for record in self._stored(error):
                yield record
            raise

    async def _awaited(self, awaitable: Awaitable[Any]) -> Any:
        try:
            result = await awaitable
        except Exception as error:  # noqa: BLE001 - as above
            return self._raise(error)
        return self._finish(result)

    def _raise(self, error: BaseException) -> Generator[Any, Any, Any]:
        yield from self._stored(error)
        raise error

    def _stored(self, error: BaseException) -> list[dict[str, Any]]:
        """Return the record to yield for an exception, unless the worker raised it or this is a fork."""
        if isinstance(error, _NOT_THE_CALLS) or os.getpid() != self._pid:
            return []
        try:
            data = [current().fence, exceptions.as_data(error)]
            record = {EXCEPTION: data, PICKLED_EXCEPTION: exceptions.as_pickle(error)}
            wire.pack(record)
        except Exception:  # noqa: BLE001 - a user-defined class; the job still fails with its message
            return []
        return [record]
