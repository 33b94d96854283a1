"""Reads the result or exception of a pooled job in the form that a direct call would have produced."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable, Iterator, Mapping
from types import FunctionType
from typing import Any

from lakeshore import wire
from lakeshore.base.patching import Assigned
from lakeshore.errors import InvocationFailed, LakeshoreError, PickleRefused
from lakeshore.functions import capture, exceptions
from lakeshore.functions.pooled import EXCEPTION, PICKLED_EXCEPTION
from lakeshore.functions.results import own_names
from lakeshore.functions.source import inner_function
from lakeshore.queues.sync import SyncQueue


class Sent(Mapping[str, type]):
    """Maps names to the classes that were sent by value, so that results are instances of the originals.

    Parameters
    ----------
    calls : iterable of tuple
        The functions with their positional and keyword arguments. The arguments are not kept alive.
    is_streamed : bool
        Whether the function is an async generator, whose items must be read from the job's stream.
    """

    def __init__(
        self, calls: Iterable[tuple[Any, Iterable[Any], Mapping[str, Any]]] = (), *, is_streamed: bool = False
    ) -> None:
        self.is_streamed = is_streamed
        roots = {}
        for fn, args, kwargs in calls:
            roots[id(fn)] = fn
            for value in (*args, *kwargs.values()):
                root = value if isinstance(value, (type, FunctionType)) else type(value)
                roots[id(root)] = root
        self._roots = list(roots.values())

    @functools.cached_property
    def _classes(self) -> dict[str, type]:
        found: dict[str, list[type]] = {}
        left, seen = list(self._roots), set()
        while left:
            each = left.pop()
            if id(each) in seen:
                continue
            seen.add(id(each))
            if isinstance(each, type):
                if capture.travels(each):
                    found.setdefault(each.__name__, []).append(each)
                    left += (*each.__bases__, *vars(each).values())
            elif (function := inner_function(each)) is not None and capture.travels(function):
                left += (used.value for used in capture.names_of(function))
        return {name: classes[0] for name, classes in found.items() if len(classes) == 1}

    def __getitem__(self, name: str) -> type:
        return self._classes[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._classes)

    def __len__(self) -> int:
        return len(self._classes)


def result(queue: SyncQueue, id: str, sent: Sent) -> Any:
    """Return the result of a finished job. Raises the same errors as `SyncQueue.result`."""
    with Assigned(own_names, sent):
        value = queue.result(id, timeout=0)
        if sent.is_streamed:
            return list(queue.stream(id))
    return value


def yielded(queue: SyncQueue, id: str) -> Iterator[Any]:
    """Yield the values that a failed job streamed, up to the first one that cannot be read."""
    with contextlib.suppress(LakeshoreError):  # the stream ends with the job's own error
        yield from queue.stream(id, timeout=0)


def exception(queue: SyncQueue, id: str, failure: InvocationFailed, sent: Sent) -> BaseException:
    """Return the exception that a job raised, chained to `failure`, or `failure` if it cannot be rebuilt."""
    last = error = None
    # The stream loads a pickle only if the plane is trusted.
    with Assigned(own_names, sent), contextlib.suppress(Exception):  # the failure's text is the fallback
        for value in yielded(queue, id):
            last = value
        if type(last) is dict and (row := queue.status(id)) and last[EXCEPTION][0] == row["fence"]:
            error = exceptions.rebuild(last[PICKLED_EXCEPTION])
            if error is None:
                error = exceptions.rebuild(last[EXCEPTION][1])
    if error is None:
        error = exceptions.from_text(failure)
    if error is None:
        return failure
    object.__setattr__(error, "__cause__", failure)  # also in a frozen dataclass
    return error


def of_batch(value: Any, id: str) -> Any:
    """Return the result of a batch job, or raise `PickleRefused` if it is a pickle that was not loaded."""
    if type(value) is wire.Pickled:
        raise PickleRefused(
            f"the pickled results of job {id} were not loaded. Unpickling can run arbitrary code, and other "
            "users can write to this store or control plane. Make the function return values that need no "
            "pickling, such as numbers, strings, lists, dicts or arrays. Or, if you trust all of those "
            f"users, load the results yourself: q.result({id!r}).load()"
        )
    return value
