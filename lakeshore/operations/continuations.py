"""Which of the compared jobs started from variables that an earlier job had changed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from lakeshore.base.text import one_line, some
from lakeshore.operations.sweep import SweepJob

_MOST_NOTES: Final = 3


def continuation_notes(jobs: Sequence[SweepJob], names: Sequence[str]) -> list[str]:
    """Return a sentence for each earlier job that some of the jobs continued. `names` names the jobs."""
    name_of = {job.id: name for job, name in zip(jobs, names, strict=True)}
    followers: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    for job in jobs:
        variables: dict[str, list[str]] = {}
        for variable, change in job.last_changes.items():
            # A job outside the comparison that only created a variable is part of the setup.
            if change.was_input or change.job in name_of:
                variables.setdefault(change.job, []).append(f"`{variable}`")
        for earlier, changed in variables.items():
            followers.setdefault((earlier, tuple(changed)), []).append(name_of[job.id])
    notes = []
    for (earlier, shared), later in followers.items():
        source = name_of.get(earlier, f"job {earlier}")
        notes.append(one_line(f"{some(later)} continued from {some(list(shared))} of {source}", 300))
    if len(notes) > _MOST_NOTES + 1:
        others = {name for later in list(followers.values())[_MOST_NOTES:] for name in later}
        rest = some([name for name in names if name in others])
        notes[_MOST_NOTES:] = [one_line(f"{rest} also continued from the variables of earlier jobs", 300)]
    return notes
