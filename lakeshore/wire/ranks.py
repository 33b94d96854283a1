"""How an envelope says that its function runs in several processes.

The function gets a ``kind`` of its own, and `rank_kind` says how each rank loads it.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any, Final

KIND: Final = "call on several ranks"
MOST_RANKS: Final = 256
resuming_rank: Final[ContextVar[int]] = ContextVar("lakeshore_resuming_rank", default=0)
"""The rank that is loading a checkpoint, which rank 0 has saved."""


def check_ranks(n: object, name: str = "ranks") -> int:
    """Return a valid number of ranks, or raise `ValueError`."""
    if type(n) is not int or not 1 <= n <= MOST_RANKS:
        raise ValueError(f"{name} must be a number of processes from 1 to {MOST_RANKS}, got {n!r:.80}.")
    return n


def on_ranks(fn: Mapping[str, Any], n: int) -> dict[str, Any]:
    """Return the `fn` of an envelope whose function runs on `n` ranks."""
    return {**fn, "kind": KIND, "ranks": n, "rank_kind": fn["kind"]}


def in_one_rank(fn: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `fn` that each rank loads."""
    return {**fn, "kind": fn.get("rank_kind")}


def ranks_of(fn: Mapping[str, Any]) -> int:
    """Return the number of ranks in an envelope's `fn`, or 0 for an ordinary job and an invalid number."""
    n = fn.get("ranks")
    return n if type(n) is int and 1 <= n <= MOST_RANKS else 0
