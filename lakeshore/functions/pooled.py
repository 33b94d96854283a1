"""Runs an `Executor` or joblib call on a worker, and stores the extra data that its future needs.

Such a job has a ``pooled`` entry in the envelope's `fn`.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterator
from contextlib import aclosing, suppress
from types import MemberDescriptorType
from typing import Any, Final

from lakeshore import wire
from lakeshore.analysis.primitives import ATOMS, PLAIN_TYPES
from lakeshore.base.text import encodable
from lakeshore.context import current
from lakeshore.errors import ClaimLost, InvocationFailed, JobCancelled, PackError
from lakeshore.functions.columns import is_array
from lakeshore.functions.pickler import dumps, loads
from lakeshore.functions.results import described, pickled
from lakeshore.queues.stream import STREAMED

EXCEPTION: Final = "lakeshore.exception"
PICKLED_EXCEPTION: Final = "lakeshore.pickled_exception"
"""Keys of the last value that a failed job streams. `EXCEPTION` holds the claim's fence and the exception as
plain data, and `PICKLED_EXCEPTION` holds the exception as a pickle."""
_NOT_THE_CALLS: Final = (JobCancelled, ClaimLost, GeneratorExit)
_PICKLED_BYTES: Final = 16 * 1024 * 1024
_PLAIN_BYTES: Final = 64 * 1024
"""The maximum size of an argument or attribute in the pickled form and in the plain form."""
Parts = dict[str, Any]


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
            data = [current().fence, as_data(error)]
            record = {EXCEPTION: data, PICKLED_EXCEPTION: as_pickle(error)}
            wire.pack(record)
        except Exception:  # noqa: BLE001 - a user-defined class; the job still fails with its message
            return []
        return [record]


# Serializes an exception on a worker and rebuilds it in the process that waits for the job. Unpickling an
# exception normally calls its class with `args`, which fails or changes the message for many classes. This
# module rebuilds exceptions without calling the constructor.


def as_data(error: BaseException) -> Parts:
    """Return the parts of an exception as wire values, which are safe to load from an untrusted source."""
    return _parts(error, _is_plain, lambda each: {"name": [type(each).__module__, type(each).__qualname__]})


def as_pickle(error: BaseException) -> wire.Pickled | None:
    """Return a pickle of an exception's parts and class, or None if the class cannot be pickled."""
    try:
        return pickled(_parts(error, _is_picklable, _class_of))
    except PackError:
        return None


def _is_plain(value: object) -> bool:
    try:
        wire.pack(value, limit=_PLAIN_BYTES)
    except PackError:
        return False
    return True


def _is_picklable(value: object) -> bool:
    try:
        data = dumps(value)
        loads(data)
    except Exception:  # noqa: BLE001 - a user's object may raise anything
        return False
    return len(data) <= _PICKLED_BYTES


def _class_of(error: BaseException) -> Parts:
    """Return the class, and also the exception itself if its class has a working custom `__reduce__`."""
    kind = type(error)
    owner = next(each for each in kind.__mro__ if "__reduce__" in vars(each))
    if owner.__module__ != "builtins" and _is_picklable(error):
        copy = loads(dumps(error))
        if type(copy).__name__ == kind.__name__ and _text(copy) == _text(error):
            return {"class": kind, "whole": error}
    return {"class": kind}


def _text(error: BaseException) -> str | None:
    try:
        return encodable(str(error))
    except Exception:  # noqa: BLE001 - as above
        return None


def _fields(kind: type) -> Iterator[tuple[str, Any]]:
    """Yield the attributes that are not in ``__dict__``, such as ``errno``, with their descriptors."""
    for owner in kind.__mro__:
        # `AttributeError.obj` can be an arbitrary object, and a group's fields are set when it is created.
        for name, field in vars(owner).items() if owner is not BaseExceptionGroup else ():
            is_public = not name.startswith("__") and (owner, name) != (AttributeError, "obj")
            if isinstance(field, MemberDescriptorType) and is_public:
                yield name, field


def _parts(
    error: BaseException, travels: Callable[[object], bool], identify: Callable[[BaseException], Parts]
) -> Parts:
    """Return the parts of an exception, replacing each unserializable value with its `repr`."""
    parts = identify(error)

    def kept(value: object) -> object:
        if travels(value):
            return value
        parts["text"] = _text(error)  # lets `rebuild` check that the message is unchanged
        return described(value)[1]

    fields = {name: getattr(error, name, None) for name, _ in _fields(type(error))}
    parts["fields"] = {
        name: kept(value)
        for name, value in fields.items()
        # OSError would print a field that is explicitly set to None.
        if value is not None or (hasattr(error, name) and not hasattr(OSError, name))
    }
    parts["attributes"] = {name: kept(value) for name, value in vars(error).items()}
    if isinstance(error, BaseExceptionGroup):
        parts["group"] = [error.message, [_parts(each, travels, identify) for each in error.exceptions]]
    else:
        parts["args"] = [kept(value) for value in error.args]
    return parts


def rebuild(parts: Parts) -> BaseException | None:
    """Rebuild an exception, or return None if its class is unavailable or its message cannot be restored."""
    try:
        return _rebuild(parts)
    except Exception:  # noqa: BLE001 - a user-defined class, with parts from another process
        return None


def _rebuild(parts: Parts) -> BaseException:
    kind = parts.get("class") or _loaded_class(*parts["name"])
    if "whole" in parts:
        whole: BaseException = parts["whole"]
        vars(whole).update(parts["attributes"] | vars(whole))
        return whole
    error: BaseException
    base: Any = next(each for each in kind.__mro__ if each.__module__ == "builtins")
    if "group" in parts:
        message, members = parts["group"]
        args = [message, [_rebuild(each) for each in members]]
        group: Any = BaseExceptionGroup
        error = group.__new__(kind, *args)
    else:
        args = parts["args"]
        try:
            error = base.__new__(kind)
        except TypeError:  # a class of an extension module, or one with several built-in bases
            error = kind.__new__(kind, *args)
    object.__setattr__(error, "args", tuple(args))  # also in a frozen dataclass
    for name, field in _fields(kind):
        if name in parts["fields"]:
            with contextlib.suppress(AttributeError):  # it is read-only
                field.__set__(error, parts["fields"][name])
    vars(error).update(parts["attributes"])
    if "text" in parts and _text(error) != parts["text"]:
        object.__setattr__(error, "args", (parts["text"],))
        if _text(error) != parts["text"]:
            raise ValueError(
                "cannot rebuild the exception, because its message depends on a value that was not stored"
            )
    return error


def _loaded_class(module: str, qualname: str) -> type[Exception]:
    """Look up an exception class by name. Nothing is imported, because the name is untrusted."""
    found: Any = sys.modules[module]
    for name in qualname.split("."):
        found = vars(found)[name]
    if not (isinstance(found, type) and issubclass(found, Exception)):
        raise TypeError(f"{module}.{qualname} is not an exception class")
    return found


def from_text(failure: InvocationFailed) -> BaseException | None:
    """Rebuild an exception from only the class name and message of a failure, or return None."""
    pattern = rf"^((?:\w+\.)*){re.escape(failure.type)}(?=:|$)"
    lines = re.findall(pattern, failure.traceback or "", re.MULTILINE)
    module = lines[-1].rstrip(".") if lines else ""
    parts = {"args": [failure.message] if failure.message else [], "fields": {}, "attributes": {}}
    for name in [module] if module else ["builtins", "__main__"]:
        error = rebuild({**parts, "name": [name, failure.type]})
        if error is not None and failure.message in (_text(error) or ""):
            return error
    return None
