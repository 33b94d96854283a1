"""Run a whole cell that release 0.6 or an earlier one has queued or scheduled.

Such a job is a function that calls `start` by name. Workers import this module, so it must not need IPython.
"""

from __future__ import annotations

import contextlib
import inspect
import marshal
import math
import sys
from collections.abc import Awaitable, Iterator, Mapping
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis.bytecode import is_function
from lakeshore.analysis.modules import is_users_module, namespace_of
from lakeshore.base.text import size
from lakeshore.cells import rebuild
from lakeshore.cells.descriptions import descriptions
from lakeshore.cells.ending import variables_in
from lakeshore.cells.last_value import as_result
from lakeshore.cells.parcel import Packer
from lakeshore.cells.pickling.picklers import digest_of
from lakeshore.cells.pickling.reductions import Call
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.stored import write_ending
from lakeshore.functions.pickler import dumps
from lakeshore.functions.results import find_class
from lakeshore.functions.source import show_texts
from lakeshore.operations.stored import Ending
from lakeshore.worker.os_process import process_token
from lakeshore.worker.output import Sink

_RESULT: Final = "__lakeshore_result__"
"""The variable to which the compiled cell assigns its last value."""


def start(cell: tuple[bytes, str, str], namespace: dict[str, Any]) -> Any:
    """Run a compiled cell. Return its result, or a generator or coroutine if it yields or awaits."""
    blob, source, filename = cell
    show_texts({filename: source})
    code = marshal.loads(blob)  # noqa: S302 - part of a pickle that the worker has already accepted
    namespace["__lakeshore_watch__"] = lambda value: value
    if is_function(code):  # the cell yields
        return FunctionType(code, namespace, "<module>")(settle)
    coroutine = eval(code, namespace)  # noqa: S307 - as above
    return settle(namespace.pop(_RESULT, None)) if coroutine is None else _await(coroutine, namespace)


async def _await(coroutine: Awaitable[None], namespace: dict[str, Any]) -> Any:
    await coroutine
    return settle(namespace.pop(_RESULT, None))


def settle(value: Any) -> Any:
    """Convert a cell's last value to its result. A generator or coroutine is left for the worker to run."""
    if inspect.isgenerator(value) or inspect.isasyncgen(value) or inspect.isawaitable(value):
        return value
    return as_result(value)


@contextlib.contextmanager
def keeping(namespace: dict[str, Any], keep: Mapping[str, Any], sink: Sink) -> Iterator[None]:
    """Store the variables that the block assigns or changes: the ``names`` in `keep`, up to its ``bytes``."""

    def versions() -> dict[str, tuple[int, bytes | None]]:
        chosen = (name for name in variables_in(namespace) if name in (keep.get("names") or (name,)))
        return {name: (id(namespace[name]), digest_of(namespace[name], namespace)) for name in chosen}

    before = versions()
    try:
        yield
    finally:
        if sink.process == process_token():  # not in a process that the cell forked
            sink.finish(has_failed=sys.exception() is not None)
            now = versions()
            changed = {name: namespace[name] for name in now if before.get(name) != now[name]}
            _store(changed, sorted(before.keys() - now), namespace, keep.get("bytes") or math.inf, sink)


def _by_name(cls: type) -> Any:
    """Reduce a class of the user's modules so that a notebook which has the module gets its own class."""
    home = sys.modules.get(cls.__module__)
    if cls.__module__ == "__main__" or not is_users_module(cls.__module__):
        return None
    is_found = namespace_of(home).get(cls.__qualname__) is cls
    return (find_class, (cls.__module__, cls.__qualname__, dumps(cls))) if is_found else None


def _store(
    values: dict[str, Any], deleted: list[str], namespace: dict[str, Any], most: float, sink: Sink
) -> None:
    table = Table(namespace)
    table.reduce_class = _by_name
    packer = Packer(table)
    for name, value in values.items():
        is_module = isinstance(value, ModuleType)  # the job's may be a copy
        packer.add(name, Call(rebuild.module, (value.__name__,)) if is_module else value, limit=most)
    over = {}
    room = most
    for name, probe in sorted(packer.probes.items(), key=lambda item: item[1].size):
        room -= probe.size
        if room < 0:
            packer.drop(name)
            over[name] = f"the total size of the variables exceeds {size(most)}"
    parcel = packer.pack()
    ending = Ending(deleted=deleted, refused=packer.refused | over, descriptions=descriptions(values, values))
    write_ending(sink, ending, parcel)
