"""Remember the job of a whole cell under the names that its last statement assigns.

``model = trainer.fit()`` assigns `model` in the job. The notebook's variable keeps its value, so it cannot
hold the id.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple


class Target(NamedTuple):
    """The job of a whole cell, and the ids of the earlier jobs that the variable held at the submission."""

    id: str
    outdated: list[str]


_targets: Final[dict[str, Target]] = {}


def remember(name: str, id: str, held: Iterable[str]) -> None:
    """Let a name refer to a job, although its variable may still hold other ids."""
    _targets[name] = Target(id, list(held))


def forget(names: Iterable[str]) -> None:
    """Let these names refer to the ids in their variables again."""
    for name in names:
        _targets.pop(name, None)


def job_of(name: str, held: Sequence[str] = ()) -> str | None:
    """Return the job that a name refers to, unless its variable has got the ids in `held` since then."""
    target = _targets.get(name)
    if target is None or (held and list(held) != target.outdated):
        return None
    return target.id
