"""Record the files that statements leave behind, so that a job that repeats them can start without these."""

from __future__ import annotations

import contextlib
import itertools
import os
from collections import defaultdict
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from lakeshore.base.file_version import FileVersion
from lakeshore.cell_jobs.reuse.history.records import FILE, Executed
from lakeshore.tracking import accesses
from lakeshore.tracking.stamps import identity_of, open_files

MOST_PATHS: Final = 2000
"""The limit for one statement. The options of each job list these paths."""
_ABSENT: Final = ""
_FOLDER: Final = "folder"


def _state(path: str) -> str:
    try:
        found = os.lstat(path)
    except OSError:
        return _ABSENT
    return _FOLDER if Path(path).is_dir() else str(FileVersion.of(found).portable)


class Leftovers:
    """Records what one statement does to the paths in a directory."""

    def __init__(self, record: Executed, folder: str) -> None:
        self._record = record
        self._inside = folder + os.sep

    def on_access(self, access: accesses.Access, path: str) -> None:
        """Record the state of a path before its first change. This is a listener for `accesses.watching`."""
        record = self._record
        if access not in ("write", "append", "remove", "mkdir", "outside") or accesses.is_in_background():
            return
        if access == "outside" or len(record.found) > MOST_PATHS:  # no job should download its data again
            record.keeps_files |= not accesses.is_importing()
        elif path.startswith(self._inside) and not accesses.is_importing():
            if path not in record.found:
                with accesses.unobserved(), contextlib.suppress(OSError):
                    record.found[path] = _state(path)
                    record.former_sizes[path] = os.lstat(path).st_size
            if access != "append":
                record.former_sizes.pop(path, None)
            if access == "remove" and record.found[path]:  # a new file may have the only copy of its content
                record.keeps_files = True

    def finish(self) -> None:
        """Record the states after the statement."""
        record = self._record
        created = {Path(path) for path, state in record.found.items() if state == _ABSENT}
        # Native code may have written to a new directory without an event.
        inner = (each for path in created if path.parent not in created for each in path.rglob("*"))
        with accesses.unobserved(), contextlib.suppress(OSError):
            record.found |= dict.fromkeys(map(str, itertools.islice(inner, MOST_PATHS)), _ABSENT)
            record.left = {path: _state(path) for path in record.found}


def changed_by(record: Executed) -> set[str]:
    """Return the paths that a statement has left in another state than it found them."""
    return {path for path, state in record.left.items() if state != record.found[path]}


def undoable(past: Sequence[Executed], repeated: Collection[Executed]) -> dict[str, int | None]:
    """Return the sizes that paths had before some of the `past` statements, or None if these created them."""
    writers = defaultdict[str, list[Executed]](list)
    for record in past:
        for path in record.left:
            writers[path].append(record)
    # Jobs empty these directories themselves, and `load` must see that.
    names = (name for each in repeated for name in each.assigns if name.endswith(os.sep))
    cleared = tuple(name.removeprefix(FILE) for name in names)
    chosen = set(filter(_can_write_again, repeated))
    in_use = open_files() if chosen else {}
    while True:
        sizes: dict[str, int | None] = {}
        for path in sorted(set[str]().union(*map(changed_by, chosen)), reverse=True):  # directories last
            if identity_of(path) not in in_use and not (path + os.sep).startswith(cleared):
                with contextlib.suppress(OSError):
                    _undo(path, writers[path], chosen, sizes)
        # A statement that finds one of its files may assume that it has the others too.
        whole = {record for record in chosen if changed_by(record) <= sizes.keys()}
        if whole == chosen:
            return sizes
        chosen = whole


def _can_write_again(record: Executed) -> bool:
    inputs = (name.removeprefix(FILE) for name in record.reads if name.startswith(FILE))
    return bool(record.left) and not record.keeps_files and all(map(_state, inputs))


def _undo(path: str, writers: list[Executed], chosen: set[Executed], sizes: dict[str, int | None]) -> None:
    """Follow a path back through the `chosen` statements, until something else has changed it."""
    state = _state(path)
    if state == _FOLDER and any(sizes.get(str(each), 0) is not None for each in Path(path).iterdir()):
        return
    has_only_grown = True
    for record in reversed(writers):
        if record not in chosen or record.left[path] != state:
            return
        state = record.found[path]
        has_only_grown = has_only_grown and path in record.former_sizes
        if state == _ABSENT:
            sizes[path] = None
        elif has_only_grown:
            sizes[path] = record.former_sizes[path]
