"""Decide which GPU a worker should use: the least crowded one, counting all queues and other users."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from lakeshore.base.gpus import Assignment
from lakeshore.base.gpus.load import Load, Loads

_FULL_MEMORY: Final = 0.9
_USED_MEMORY: Final = 0.1
_USED_TIME: Final = 0.2
"""A desktop stays below these two fractions."""


class Occupant(NamedTuple):
    """A worker's GPUs. It `is_using` them if it has a job, is about to, or keeps a notebook's objects."""

    gpus: frozenset[str]
    is_using: bool


class Crowding(NamedTuple):
    """How crowded a GPU is. A smaller value is better, and the earlier fields matter more."""

    is_full: bool
    n_users: int
    memory_tenths: int
    n_idle_workers: int

    @classmethod
    def of(cls, gpus: Collection[str], occupants: Iterable[Occupant], load: Load) -> Crowding:
        """Return the crowding of a GPU, or of a group of GPUs."""
        here = [each for each in occupants if not each.gpus.isdisjoint(gpus)]
        n_using = sum(each.is_using for each in here)
        is_loaded = load.memory >= _USED_MEMORY or load.time >= _USED_TIME  # by them, or by somebody else
        return cls(
            is_full=load.memory >= _FULL_MEMORY,
            n_users=max(n_using, int(is_loaded)),
            memory_tenths=int(load.memory * 10),
            n_idle_workers=len(here) - n_using,
        )

    def is_clearly_below(self, other: Crowding) -> bool:
        """Return whether the difference is worth the start of another worker."""
        return (self.is_full, self.n_users) < (other.is_full, other.n_users)


class Meter:
    """Measures the load of the GPUs, without running nvidia-smi for each question."""

    def __init__(self) -> None:
        self._loads: Loads | None = None
        self._measured_at = -math.inf

    def load(self, assignment: Assignment, environment: Mapping[str, str], *, max_age: float) -> Load:
        """Return the load of some GPUs at most `max_age` seconds ago. nvidia-smi gets `environment`."""
        if self._loads is None or time.monotonic() > self._measured_at + max_age:
            self._loads = Loads(environment)
            self._measured_at = time.monotonic()
        return self._loads.of(assignment.gpus, assignment.variables)
