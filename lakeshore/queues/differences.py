"""Warns at submit if no worker of a queue has everything that a job uses."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakKeyDictionary

from lakeshore.base.caching import remember
from lakeshore.operations.mismatch import destinations, mismatch
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.hosted import Destination
from lakeshore.planes.requirements import Requirements

LOOK_SECONDS = 2.0
"""How long a process relies on what it has read about the workers of a queue."""
_QUIET_SECONDS: Final = 30.0
"""A warning is repeated only after this long without a job that it applies to."""
_MOST_QUEUES: Final = 100


class EnvironmentWarning(UserWarning):
    """No worker of the queue has the Python version or the packages that a job uses."""


@dataclass(slots=True)
class _Known:
    """Where the jobs of a queue run, and when each warning last applied. Times are monotonic."""

    places: list[Destination] = field(default_factory=list)
    until: float = -math.inf
    applied_at: dict[Requirements, float] = field(default_factory=dict)


_known: WeakKeyDictionary[Plane, dict[str, _Known]] = WeakKeyDictionary()


def new_differences(plane: Plane, queue: str, jobs: Iterable[Requirements]) -> list[str]:
    """Return a message for each kind of job that no worker fits, unless it was just returned."""
    if capabilities(plane) is not plane or type(plane).__hash__ is None:  # a third-party plane
        return []
    queues, now = _known.setdefault(plane, {}), time.monotonic()
    if (known := queues.get(queue)) is None:
        known = remember(queues, queue, _Known(), most=_MOST_QUEUES)
    if now >= known.until:
        known.places, known.until = destinations(plane, queue), time.monotonic() + LOOK_SECONDS
    texts = []
    for needed in jobs if known.places else ():
        if (text := mismatch(needed, known.places)) is not None:
            if now > known.applied_at.get(needed, -math.inf) + _QUIET_SECONDS:
                texts.append(
                    f"the job may fail in queue {queue!r}, or return a result that cannot be loaded here: "
                    f"{text}"
                )
            known.applied_at[needed] = now
    return list(dict.fromkeys(texts))
