"""The result of a cell under ``%%lakeshore submit``. This module must not need IPython."""

from __future__ import annotations

import inspect
import sys
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, TypeGuard

from lakeshore import settings, wire
from lakeshore.context import run
from lakeshore.errors import PackError
from lakeshore.worker import output, rich_values
from lakeshore.worker.outcome import Declined


def as_result(value: Any) -> Any:
    """Convert a cell's last value to its result.

    A value that the wire format cannot represent exactly, such as a fitted model, is pickled, and parts that
    cannot be pickled are replaced by text. If nothing can be stored, the result is None, because hours of
    work must not fail at the last step. A rich or incomplete value is also displayed.
    """
    try:
        wire.pack_apart(value, limit=settings.payload_limit())
        return value
    except PackError as error:
        refusal = error
    if not refusal.too_large:
        from lakeshore.functions.results import pickled  # imported lazily, since few cells need it

        try:
            kept = pickled(value, lambda: True, may_omit=True)
        except PackError as error:
            refusal = error
        else:
            if kept.buffers:
                return value  # the worker decides whether to store the buffers separately, and displays it
            if (sink := output.sink()) is not None:
                rich_values.show_result(sink, value)
            return kept
    run.display(value)
    sys.stderr.write(
        f"lakeshore: the cell's value was displayed but cannot be stored, so the result is None: {refusal}\n"
        "To get the value back, return plain data or write a file with `run.write`.\n"
    )
    return None


def check_started(last: object, namespace: dict[str, Any]) -> None:
    """Fail if a cell's `last` value is a generator or a coroutine that has not run, and name any other."""
    if _is_unstarted(last):
        raise Declined(  # a retry would only repeat the rest of the cell
            "RuntimeError",
            f"{last.__qualname__}(...) did not run, because it returned a generator or a coroutine that "
            "the cell never iterated over or awaited. Submit the call itself, as in `job = trainer.fit()`, "
            "or run it with a `for` loop or `await`",
            retry_after=None,
        )
    for name, value in namespace.copy().items():
        items = value.values() if type(value) is dict else value if type(value) in (list, tuple) else [value]
        if _is_unstarted(first := next(iter(items), None)):
            sys.stderr.write(f"lakeshore: {first.__name__}(...) did not run, because nothing ran `{name}`.\n")


def _is_unstarted(value: Any) -> TypeGuard[Any]:
    if type(value) is GeneratorType:
        return inspect.getgeneratorstate(value) == inspect.GEN_CREATED
    if type(value) is CoroutineType:
        return inspect.getcoroutinestate(value) == inspect.CORO_CREATED
    # Python 3.11 does not tell the state of an async generator, which waits at its `def` at first.
    frame = value.ag_frame if type(value) is AsyncGeneratorType else None
    return frame is not None and frame.f_lineno == frame.f_code.co_firstlineno
