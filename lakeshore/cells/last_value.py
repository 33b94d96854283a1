"""The result of a cell under ``%%lakeshore submit``. This module must not need IPython."""

from __future__ import annotations

import contextlib
import sys
from typing import Any

from lakeshore import settings, wire
from lakeshore.context import run
from lakeshore.errors import PackError


def as_result(value: Any, *, is_displayed: bool = False) -> Any:
    """Convert a cell's last value to its result.

    A value that the wire format cannot represent exactly, such as a fitted model, is pickled, and parts that
    cannot be pickled are replaced by text. If nothing can be stored, the result is None, because hours of
    work must not fail at the last step. The value is also displayed, unless it `is_displayed` already or the
    pickle's text is as good.
    """
    try:
        wire.pack_apart(value, limit=settings.payload_limit())
        return value
    except PackError as error:
        refusal = error
    # An estimator's HTML is unreadable without its stylesheet, so the panel shows its text.
    is_rich = any(name.startswith("_repr_") for name in dir(type(value))) and not hasattr(value, "get_params")
    if not is_displayed and (is_rich or refusal.too_large):
        run.display(value)
    if not refusal.too_large:
        from lakeshore.functions.results import pickled, storable  # imported lazily, since few cells need it

        try:
            kept = pickled(value, lambda: True)
            return value if kept.buffers else kept  # the worker decides whether to store buffers separately
        except PackError as error:
            refusal = error
        with contextlib.suppress(Exception):  # the remainder may not load without the missing part
            if type(rest := storable(value)) is not str:
                sys.stderr.write(f"lakeshore: part of the cell's value was stored as text: {refusal}\n")
                return rest
        if not is_displayed and not is_rich:
            run.display(value)
    sys.stderr.write(
        f"lakeshore: the cell's value was displayed but cannot be stored, so the result is None: {refusal}\n"
        "To get the value back, return plain data or write a file with `run.write`.\n"
    )
    return None
