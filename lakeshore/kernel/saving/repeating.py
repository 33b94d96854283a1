"""Decide whether a cell without a snapshot may start again by itself. Nothing is undone for that."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, cast

from lakeshore.analysis import bytecode
from lakeshore.cells.request import Cell
from lakeshore.cells.resume.aspects import Session
from lakeshore.cells.resume.files import paths
from lakeshore.cells.resume.files.contents import FileContents
from lakeshore.cells.resume.files.recent import changed_since, may_write_database
from lakeshore.cells.resume.files.rollback import Output
from lakeshore.cells.resume.process.user_code import Code, UserCode, codes_of_cell
from lakeshore.cells.resume.session import BEGAN
from lakeshore.kernel.saving.head import Save
from lakeshore.tracking.outside import RUNS_PROGRAM

TRAINING: Final = "checkpoint"
"""The key under which a cell remembers the state of its training call."""
AWAITED: Final = "awaited since"
FINISHED: Final = "has finished a program"
"""The keys for the start of a program that it waits for, and for the end of one since its snapshot."""
TOUCHED: Final = "touched"
_MOST_TOUCHED: Final = 100
_RUNS_JOB: Final = re.compile(r"""get_ipython\(\)\.run_cell_magic\('lakeshore', ['"]run\b(?!.*--fresh)""")


class KernelFiles(FileContents):
    """Until the first snapshot, it only records which files Python is about to change."""

    def __init__(self, session: Session, folder: Path) -> None:
        super().__init__(session)
        self._folder = folder
        self._touched: set[str] = set()

    @property
    def _attempt(self) -> int:
        return self._started_ns

    @property
    def _backups(self) -> Path:
        return self._folder / "backups"

    def start(self) -> None:
        """Begin to record, and let the cell create its empty directories again."""
        self._observer.before_change = self._remember_version
        versions = _versions_in(self.session.sink.remembered())
        self._remains.leftovers |= {
            path for path in versions if not versions[path] and paths.version_of(path)
        }
        self._allow_leftovers()

    def _outputs(self) -> dict[str, Output]:
        # A running program may change any of them, and will want to find them as it has left them.
        return {} if self.session.is_in_wait else super()._outputs()

    def _remember_version(self, path: str) -> None:
        if path not in self._touched and len(self._touched) < _MOST_TOUCHED:
            self._touched.add(path)
            self.session.sink.remember({TOUCHED: os.fsencode(path), "version": paths.version_of(path)})


def objections(
    source: str, namespace: dict[str, Any], save: Save | None, remembered: list[Any], *, has_crashed: bool
) -> Iterator[str]:
    """Yield the reasons not to start a cell again, given the restored variables and its records."""
    own = list(codes_of_cell(source))
    code = UserCode([Code(each, namespace) for each in own])
    texts = {text for each in code.codes for text in bytecode.string_literals(each.code)}
    needed = {name for each in code.codes for name in bytecode.globals_read(each.code)}
    for uses in map(bytecode.global_uses, own):
        needed -= uses.assigned - uses.now
    needed |= {f"os.environ[{text!r}]" for text in texts}
    for subject in save.missing if save else ():
        if subject.removeprefix("a part of ") in needed:
            yield f"It needs {subject}, so first run the cell that defines that."

    facts = {key: value for each in remembered for key, value in each.items()}
    if facts.get(TRAINING) or attaches_to_job(source):  # its work continues
        return
    versions = _versions_in(remembered)
    changed = {path for path, before in versions.items() if _has_other_data(path, before)}
    since = facts.get(BEGAN, save and save.saved_at)  # a cell without calls and loops has no records
    cell = cast("Cell", {"code": source, "texts": texts})
    found = set() if since is None else changed_since(since, cell, namespace)
    if AWAITED in facts and not (has_crashed or facts.get(FINISHED)):
        # A program that a scheduler has stopped is meant to run again, and to find its files.
        found -= changed_since(next(each[AWAITED] for each in remembered if AWAITED in each), cell, namespace)
    changed |= found
    if changed or len(versions) >= _MOST_TOUCHED:
        yield f"It may have changed {paths.shown(changed or versions)}."
    elif may_write_database(code):
        yield "It may have changed a database."
    elif facts.get(FINISHED) or (has_crashed and RUNS_PROGRAM in facts):
        yield "It has run a program, which may have changed files."


def attaches_to_job(source: str) -> bool:
    """Return whether a cell only waits for a job, which has outlived the kernel and writes its own files."""
    return bool(_RUNS_JOB.match(source))


def _versions_in(remembered: list[Any]) -> dict[str, paths.Version | None]:
    """Return the version that each touched file had before the first attempt."""
    touched = [each for each in reversed(remembered) if TOUCHED in each]
    return {
        os.fsdecode(each[TOUCHED]): each["version"] and paths.Version(*each["version"]) for each in touched
    }


def _has_other_data(path: str, before: paths.Version | None) -> bool:
    """Return False for an unchanged file, and for a new one that is empty or has been removed again."""
    return paths.size_of(path) > 0 if before is None else paths.version_of(path) != before
