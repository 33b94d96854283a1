"""The record, in the job of a cell, of the earlier jobs that last changed its variables."""

from __future__ import annotations

from typing import NamedTuple

from lakeshore.wire.envelope import Envelope


class LastChange(NamedTuple):
    """The job that last assigned or changed a variable, and whether that job had also read it."""

    job: str
    was_input: bool


def last_changes_in(envelope: Envelope) -> dict[str, LastChange]:
    """Return the valid entries of a job's ``last_changes`` option, by variable."""
    entries = envelope.cfg.get("last_changes")
    changes = {}
    for name, entry in entries.items() if type(entries) is dict else ():
        match name, entry:
            case str(), [str(job), bool(was_input)]:
                changes[name] = LastChange(job, was_input)
    return changes
