"""The checks of `lakeshore doctor` for the content of a store: its integrity and its size.

They cover all namespaces. They only write to record damage, so that the next submit of the data repairs it.
Each engine runs the statements in ``sql/content_health.sql``.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from lakeshore.base.retry import JITTER
from lakeshore.base.text import plural, size, some
from lakeshore.errors import ContentError, DispatchError
from lakeshore.planes.content.folder import shown
from lakeshore.planes.health import Finding
from lakeshore.planes.store.base import StoreBase
from lakeshore.planes.store.content import StoredContent
from lakeshore.planes.store.engine import Row
from lakeshore.states import State
from lakeshore.wire.content import size_of

Query = Callable[[str, dict[str, Any]], list[Row]]
"""A function that runs a statement of ``sql/content_health.sql`` with parameters, and returns its rows."""

HASH_SECONDS: Final = 5.0
"""How long a check reads content. The order is random, so each run covers different content."""
FILE_RATE: Final = 500e6
_ROW_RATE: Final = 100e6
"""The assumed read rates in bytes per second, for skipping content that would take too long."""
_NAMED: Final = 3
REPAIR: Final = (
    "if the store was copied, moved or renamed, do the same with its '-content' directory. Otherwise, submit "
    "the same data again to repair the stored copy for all jobs that use it, and requeue the jobs that "
    "failed. Alternatively, restore an earlier backup, or delete the affected jobs"
)
DELETE_UNKNOWN: Final = "if you no longer need that database, run: lakeshore prune --unknown-files"


def checks(store: StoreBase, query: Query) -> Iterator[Finding]:
    """Verify the content that jobs and schedules use, and report what takes up the most space."""
    entries = query("contents", {})
    yield _soundness(store, query, [entry for entry in entries if entry.is_used])
    if stored := [entry for entry in entries if entry.stored]:
        yield _space(query, stored)
    if unknown := StoredContent(store, store._ns).unknown_files():
        yield Finding("unknown files", "note", describe_unknown(sum(unknown.values())), DELETE_UNKNOWN)


def describe_unknown(n_bytes: int) -> str:
    """Describe the files that ``prune --unknown-files`` would delete."""
    return (
        f"the store has {size(n_bytes)} of files that this database does not list, probably from a database "
        "that was renamed or replaced"
    )


def describe(query: Query, ns: str, name: str) -> str:
    """Describe a content for display, including the jobs and schedules that use it."""
    users = dict.fromkeys(
        f"schedule {user.owner!r}" if user.kind == "schedule" else f"job {user.owner}"
        for user in query("users", {"ns": ns, "name": name})
    )
    where = "" if ns == "default" else f" in namespace {ns!r}"
    return f"{shown(name)} used by {some(list(users), _NAMED) or 'no job'}{where}"


def incomplete_copy(command: str, lost: Sequence[str], outcome: str) -> ContentError:
    """Return the error for a backup or a move that would lack the content that `lost` describes."""
    more = f"; {len(lost) - _NAMED:,} more" if len(lost) > _NAMED else ""
    return ContentError(
        f"{command}: stored data is missing or damaged: {'; '.join(lost[:_NAMED])}{more}. {outcome} If the "
        "database file was copied, moved or renamed, do the same with its '-content' directory. Otherwise, "
        "run `lakeshore doctor` to see how to repair the data. To copy everything else, pass --allow-missing."
    )


def is_needed(query: Query, ns: str, name: str) -> bool:
    """Return whether a job or a schedule suffers if this content cannot be read.

    It does not if a worker is still uploading the content, or died during the upload.
    """
    params = {"ns": ns, "name": name}
    users = [
        user
        for user in query("users", params)
        if user.kind != "checkpoint" or user.state != State.SUCCEEDED  # the next prune ends this use
    ]
    if users and query("is_kept", params):
        return True
    # Earlier versions reset the row of content that they could not read, so it looks like an upload.
    for user in users:
        if user.kind == "schedule":
            return True
        rows = query("bodies", {"ns": ns, "id": user.owner})
        if any(row.body and name.encode() in row.body for row in rows):
            return True
    return False


def _soundness(store: StoreBase, query: Query, entries: list[Row]) -> Finding:
    JITTER.shuffle(entries)
    until = time.monotonic() + HASH_SECONDS
    faulty, incomplete, total, read = [], [], 0, 0
    for entry in entries:
        ns, name, row_bytes = entry.ns, entry.name, entry.row_bytes
        params, content, length = {"ns": ns, "name": name}, StoredContent(store, ns), size_of(name)
        is_sound = row_bytes == length or content.has_file(name)
        is_doubted = not (is_sound and entry.stored)
        if is_doubted or time.monotonic() + length / (_ROW_RATE if row_bytes else FILE_RATE) < until:
            is_sound = content.is_sound(name)
            read += length if is_sound else 0
        if is_sound:
            total += length
        elif is_needed(query, ns, name):  # otherwise it may have been pruned in the meantime
            faulty.append(entry)
        elif not entry.stored and any(user.state != State.RUNNING for user in query("users", params)):
            incomplete.append(entry)
        if is_sound != bool(entry.stored):
            with contextlib.suppress(DispatchError):  # the store is read-only or full
                content.check(name)
    checked = f"all {size(total)}" if read == total else f"{size(read)} of {size(total)}"
    checked += " read and checked"
    if faulty:
        return Finding(
            "content",
            "fault",
            f"stored data is missing or damaged: {_some(query, faulty)}; {checked}",
            REPAIR,
        )
    if incomplete:
        found = f"some data was not stored completely: {_some(query, incomplete)}; {checked}"
        fix = (
            "no action is needed if a worker died while storing the data. Otherwise, a checkpoint or a "
            "yielded value was lost"
        )
        return Finding("content", "note", found, fix)
    if not total:
        return Finding("content", "ok", "no large data is stored for any job or schedule")
    rest = "" if read == total else f" within the {HASH_SECONDS:g} s limit; the rest has the expected size"
    return Finding("content", "ok", checked + rest)


def _some(query: Query, entries: Sequence[Row]) -> str:
    """Describe the largest of the given contents."""
    largest = sorted(entries, key=lambda entry: (-size_of(entry.name), entry.ns, entry.name))[:_NAMED]
    more = f"; {len(entries) - _NAMED:,} more" if len(entries) > _NAMED else ""
    return "; ".join(describe(query, entry.ns, entry.name) for entry in largest) + more


def _space(query: Query, entries: list[Row]) -> Finding:
    total = sum(size_of(entry.name) for entry in entries)
    unused = sum(size_of(entry.name) for entry in entries if not entry.is_used)
    found = f"{size(total)} in {len(entries):,} {plural(len(entries), 'part')}"
    if unused:
        found += f", of which {size(unused)} is unused (lakeshore prune frees it)"
    return Finding("content size", "ok", f"{found}; largest: {_some(query, entries)}")
