"""The result of a cell under ``%%lakeshore submit``. This module must not need IPython."""

from __future__ import annotations

import contextlib
import sys
from typing import Any

from lakeshore import settings, wire
from lakeshore.context import run
from lakeshore.errors import PackError
from lakeshore.worker import output, rich_values


def as_result(value: Any, *, is_displayed: bool = False) -> Any:
    """Convert a cell's last value to its result.

    A value that the wire format cannot represent exactly, such as a fitted model, is pickled, and parts that
    cannot be pickled are replaced by text. If nothing can be stored, the result is None, because hours of
    work must not fail at the last step. A rich or incomplete value is also displayed, unless it
    `is_displayed` already.
    """
    try:
        wire.pack_apart(value, limit=settings.payload_limit())
        return value
    except PackError as error:
        refusal = error
    if not refusal.too_large:
        from lakeshore.functions.results import pickled, storable  # imported lazily, since few cells need it

        try:
            kept = pickled(value, lambda: True)
        except PackError as error:
            refusal = error
        else:
            if kept.buffers:
                return value  # the worker decides whether to store the buffers separately, and displays it
            _show_if_rich(value, is_displayed=is_displayed)
            return kept
        with contextlib.suppress(Exception):  # the remainder may not load without the missing part
            if type(rest := storable(value)) is not str:
                sys.stderr.write(f"lakeshore: part of the cell's value was stored as text: {refusal}\n")
                return rest
    if not is_displayed:
        run.display(value)
    sys.stderr.write(
        f"lakeshore: the cell's value was displayed but cannot be stored, so the result is None: {refusal}\n"
        "To get the value back, return plain data or write a file with `run.write`.\n"
    )
    return None


def _show_if_rich(value: Any, *, is_displayed: bool) -> None:
    sink = output.sink()
    if sink is not None and not is_displayed:
        rich_values.show_result(sink, value)
