"""Replace the constants of compiled code."""

from __future__ import annotations

from collections.abc import Callable
from types import CodeType
from typing import Any


def with_constants(code: CodeType, change: Callable[[tuple[Any, ...]], list[Any] | None]) -> CodeType | None:
    """Return a copy of code with the constants that `change` returns, or None if that returns None."""
    constants = change(code.co_consts)
    if constants is None:
        return None
    return code.replace(co_consts=tuple(constants))
