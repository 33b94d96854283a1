"""Lets a submit replace the short job ids in the arguments that it packs."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar

complete_id: ContextVar[Callable[[str], str]] = ContextVar("lakeshore_complete_id", default=str)
"""Returns the id to pack for a `ResultOf`. A submit sets it, because only its plane knows the full id."""
