"""Describes all jobs of a sweep in each one of them.

The jobs of a sweep have consecutive ids, so each job can record the whole membership in a few bytes.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from lakeshore import wire
from lakeshore.ids import ids_from, new_id

_MOST_JOBS: Final = 10_000_000
MOST_WITH_REUSED: Final = 100
"""Of more new jobs, only the first lists the reused ones, or the space would grow with their product."""


@dataclass(frozen=True, slots=True)
class Members:
    """The description of a sweep that each of its jobs carries.

    Attributes
    ----------
    first : str
        The id that the first job was submitted with.
    size : int
        The number of jobs.
    name : str
        The name that all jobs share, or "" if their names differ.
    key : str
        The idempotency key of the submit, or "". With a key, a member may be a job from an earlier submit.
    variables : list of str
        The notebook variables that the ids were assigned to.
    reused : list of str
        The earlier jobs that a repeated sweep has used instead of new ones. `size` excludes them.
    places : list of int
        The place of each of those among all jobs of the sweep. By default, they come first.
    """

    first: str
    size: int
    name: str
    key: str
    variables: list[str]
    reused: list[str] = field(default_factory=list)
    places: list[int] = field(default_factory=list)

    @classmethod
    def new(
        cls, names: Sequence[str], key: str | None, variables: Sequence[str], reused: Sequence[str] = ()
    ) -> Members:
        """Reserve the ids of a sweep whose jobs have these names."""
        name = names[0] if len(set(names)) == 1 else ""
        return cls(new_id(reserve=len(names) - 1), len(names), name, key or "", list(variables), list(reused))

    @classmethod
    def of(cls, envelope: wire.Envelope | None) -> Members | None:
        """Return the sweep that a job belongs to, or None if it has no valid sweep entry."""
        entry: Any = None if envelope is None else envelope.cfg.get("sweep")
        match entry:
            case {"first": str(first), "size": int(n), "name": str(name), "key": str(key), "variables": [*v]}:
                with contextlib.suppress(ValueError):
                    if 0 < n <= _MOST_JOBS and ids_from(first, 1):
                        reused = entry["reused"] if type(entry.get("reused")) is list else []
                        places = entry["places"] if type(entry.get("places")) is list else []
                        reused = [id for id in reused if type(id) is str]
                        return cls(first, n, name, key, v, reused, [at for at in places if type(at) is int])
        return None

    def cfg(self, number: int = 0) -> dict[str, Any]:
        """Return the ``sweep`` entry for the `cfg` of one of the new jobs."""
        entry = {"first": self.first, "size": self.size, "name": self.name, "key": self.key}
        if self.reused and (number == 0 or self.size <= MOST_WITH_REUSED):
            entry |= {"reused": self.reused, "places": self.places}
        return entry | {"variables": self.variables}

    def with_reused(self) -> list[str]:
        """Return the ids of the whole sweep, in the order of its calls."""
        places = dict(zip(self.places, self.reused, strict=False))
        others = iter([*self.reused[len(self.places) :], *self.ids()])
        return [places.get(n) or next(others, "") for n in range(self.size + len(self.reused))]

    def ids(self) -> list[str]:
        """Return the ids to submit the jobs with."""
        return ids_from(self.first, self.size)

    def keys(self) -> list[str | None]:
        """Return the keys to submit the jobs with: the sweep's key followed by each job's index."""
        return [f"{self.key}:{n}" if self.key else None for n in range(self.size)]
