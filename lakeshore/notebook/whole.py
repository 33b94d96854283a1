"""Wrap a whole cell in a function that is pickled by value and that a worker runs as module-level code.

Stored jobs refer to this module and to `start` by name. Workers import it, so it must not need IPython.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import importlib
import inspect
import linecache
import marshal
import sys
from collections.abc import Awaitable, Callable, Mapping
from types import CodeType, FunctionType
from typing import Any

from lakeshore.analysis.bytecode import globals_read, is_function
from lakeshore.cells.last_value import as_result
from lakeshore.cells.resume.calls.whole_names import RUNNER
from lakeshore.notebook import unstarted

RESULT = "__lakeshore_result__"
"""The variable for the cell's last value, or in a generator the parameter that receives `settle`."""
WATCH = "__lakeshore_watch__"
"""The function that gets, and returns, each value that the cell seems never to run."""


def make_function(
    code: CodeType,
    reads: Mapping[str, int],
    namespace: dict[str, Any],
    *,
    name: str,
    source: str,
    filename: str,
    random_states: Mapping[str, Any] | None = None,
) -> Callable[[], Any]:
    """Return the function to submit for a compiled cell.

    The function's globals are the notebook's `namespace`. It refers to each name in `reads`, on the line at
    which the cell reads that name, so that exactly these variables are sent with the job. `source` and
    `filename` are for tracebacks. `random_states` are initial states from `lakeshore.cells.generators`.
    """
    mentions = [ast.Expr(ast.Name(n, ast.Load(), **_at(line)), **_at(line)) for n, line in reads.items()]
    template = ast.parse(
        "def make(__start__, __cell__):\n"  # names that no notebook uses
        "    def function():\n"
        "        if __cell__ is None:\n"
        "            pass\n"
        "        return __start__(__cell__, globals())\n"
        "    return function\n"
    )
    for node in ast.walk(template):
        if isinstance(node, ast.If):
            node.body = [*mentions, ast.Pass()]
        elif hasattr(node, "lineno"):
            ast.copy_location(node, ast.Pass(**_at(1)))
    scratch: dict[str, Any] = {}
    template = ast.fix_missing_locations(template)
    exec(compile(template, filename, "exec", dont_inherit=True), namespace, scratch)  # noqa: S102 - our own template
    run_cell = _starting_from(random_states) if random_states else start
    function: FunctionType = scratch["make"](run_cell, (marshal.dumps(code), source, filename))
    function.__code__ = function.__code__.replace(co_name=name, co_qualname=name)
    function.__name__ = function.__qualname__ = name
    function.__module__ = "__main__"
    return function


def _starting_from(states: Mapping[str, Any]) -> Callable[..., Any]:
    """Wrap `start` so that it applies these random generator states, and restores the old ones afterwards.

    The wrapper is a local function, so it is pickled by value, together with the states.
    """

    def start_seeded(cell: tuple[bytes, str, str], namespace: dict[str, Any]) -> Any:
        with contextlib.ExitStack() as restore:
            for name, state in states.items():
                try:
                    generator = importlib.import_module("lakeshore.cells.generators").GENERATORS[name]
                    module = importlib.import_module(name)
                except ImportError as error:
                    sys.stderr.write(f"lakeshore: cannot apply the notebook's seed for {name}: {error}\n")
                    continue
                restore.callback(generator.put, module, generator.get(module))
                generator.put(module, state)
            return start(cell, namespace)

    return start_seeded


def _at(line: int) -> dict[str, int]:
    return {"lineno": line, "col_offset": 0, "end_lineno": line, "end_col_offset": 0}


def start(cell: tuple[bytes, str, str], namespace: dict[str, Any]) -> Any:
    """Run a cell on the worker. Return its result, or a generator or coroutine if it yields or awaits."""
    blob, source, filename = cell
    lines = [f"{line}\n" for line in source.split("\n")]  # `splitlines` would also split at form feeds
    linecache.cache[filename] = (len(source), None, lines, filename)
    code = marshal.loads(blob)  # noqa: S302 - part of a pickle that the worker has already accepted
    watched: list[Any] = []
    namespace[WATCH] = functools.partial(unstarted.watch, watched)

    def finish(value: Any) -> Any:
        unstarted.check(watched, value, namespace, globals_read(code))
        return settle(value)

    if is_function(code):  # the cell yields
        return FunctionType(code, namespace, "<module>")(finish)
    if (run_with_snapshots := namespace.pop(RUNNER, None)) is not None:
        return finish(run_with_snapshots(code, source))
    namespace.pop(RESULT, None)
    coroutine = eval(code, namespace)  # noqa: S307 - as above
    if coroutine is not None:
        return _await(coroutine, namespace, finish)
    return finish(namespace.pop(RESULT, None))


async def _await(coroutine: Awaitable[None], namespace: dict[str, Any], finish: Callable[[Any], Any]) -> Any:
    await coroutine
    return finish(namespace.pop(RESULT, None))


def settle(value: Any) -> Any:
    """Convert a cell's last value to its result. A generator or coroutine is left for the worker to run."""
    if inspect.isgenerator(value) or inspect.isasyncgen(value) or inspect.isawaitable(value):
        return value
    return as_result(value)
