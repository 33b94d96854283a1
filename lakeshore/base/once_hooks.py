"""What connects `run.once` and running jobs to `lakeshore.worker.once`, which most processes never import."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any, Final

from lakeshore.base.hooks import _lazy


class Borrower:
    """One attempt at a job, as a user of kept values. `ended_at` is monotonic, and infinite while it runs."""

    __slots__ = ("ended_at", "owner")

    def __init__(self, owner: str | None) -> None:
        self.owner = owner
        self.ended_at = math.inf


borrower: Final[ContextVar[Borrower | None]] = ContextVar("lakeshore_borrower", default=None)
"""The job that the calling code belongs to."""

value_of: Callable[[Callable[..., Any], tuple[Any, ...], Mapping[str, Any]], Any]
value_of = _lazy("worker.once.values", "value_of")
