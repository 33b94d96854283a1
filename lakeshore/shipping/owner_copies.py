"""Place a job's files in its owner's directory, on a worker that other owners are waiting for.

A file that an earlier job has left is set aside if the owner has discarded that very version.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any

from lakeshore.base.file_version import FileVersion
from lakeshore.base.text import some
from lakeshore.outputs.owner_folders import OwnerFolder
from lakeshore.shipping.cluster_sharing import Uses
from lakeshore.shipping.host_copies import Copies
from lakeshore.shipping.host_versions import Verdict
from lakeshore.shipping.manifest import Manifest
from lakeshore.shipping.placed_files import Copy
from lakeshore.shipping.returned import free_name


class FilesInUse(Exception):
    """The job cannot start yet. The message names what it has to wait for."""


class OwnerCopies(Copies):
    """Copies that raise `FilesInUse` instead of waiting. `on_start` is called once the job can start."""

    def __init__(
        self,
        state: Path,
        folder: Path,
        manifest: Manifest,
        *,
        owners: OwnerFolder,
        on_start: Callable[[], None],
        note: Callable[[str], None],
        **options: Any,
    ) -> None:
        super().__init__(state, folder, manifest, **options)
        self._owners = owners
        self._on_start = on_start
        self._note = note
        self._discarded = {
            self._path_of(name): each
            for name, each in manifest.discarded.items()
            if each.is_deleted or name in manifest.files or name in manifest.listed
        }
        self._leftovers: dict[str, str] = {}

    def _begin_waiting(self, reason: str, note: Callable[[str], None]) -> None:
        raise FilesInUse(f"the job is {reason}")

    def _announce(self, use: IO[str], others: Uses) -> None:
        super()._announce(use, others)
        self._on_start()
        # A running job keeps a file that this one cannot replace.
        in_use = {
            path for other in others.values() for path in {*other["paths"]} - {*other.get("unnamed", ())}
        }
        self._set_aside(sorted(self._leftovers.keys() - in_use.intersection(self.paths())))
        if all(other["folder"] != str(self._folder) for other in others.values()):  # it may write there later
            self._remove_deleted_folders()

    def _verdicts(self, ledger: dict[str, Copy | None]) -> dict[Verdict, list[str]]:
        paths = super()._verdicts(ledger)
        same = set(paths["same"])
        self._leftovers = {path: job for path, job in self._find_leftovers() if path not in same}
        paths["sent"] += [path for path in paths["host's"] if path in self._leftovers]
        paths["host's"] = [path for path in paths["host's"] if path not in self._leftovers]
        return paths

    def _find_leftovers(self) -> Iterator[tuple[str, str]]:
        """Yield each file that is a discarded version, and the job that wrote it."""
        jobs = {job for path, each in self._discarded.items() if os.path.lexists(path) for job in each.jobs}
        for record in filter(None, map(self._owners.record_of, jobs)):
            for name, version in record.files.items():
                path = Path(os.path.normpath(name))
                if self._is_discarded(path, record.job) and self._is_inside(path):
                    with contextlib.suppress(OSError):
                        if list(FileVersion.of(path.stat()).portable) == version:
                            yield str(path), record.job

    def _is_discarded(self, path: Path, job: str) -> bool:
        """Return whether the owner has discarded a job's file, or a directory of that job around it."""
        entries = (self._discarded.get(str(each)) for each in (path, *path.parents))
        return str(path) not in self._changed and any(job in each.jobs for each in entries if each)

    def _is_inside(self, path: Path) -> bool:
        """Return whether a path is in the owner's projects. A link may lead to any other files."""
        return path.is_relative_to(self._owners.projects) and path.parent.resolve() == path.parent

    def _set_aside(self, paths: list[str]) -> None:
        for path in paths:
            kept = self._owners.discarded_of(self._leftovers[path])
            target = kept / Path(path).relative_to(self._owners.projects)
            target.parent.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(FileNotFoundError):  # a running job has removed it
                Path(path).rename(free_name(target) if os.path.lexists(target) else target)
        if paths:
            names = some([os.path.relpath(path, self._folder) for path in paths])
            self._note(f"you deleted or replaced {names}, so the worker's version was moved to {kept.parent}")

    def _remove_deleted_folders(self) -> None:
        """Remove the empty directories that the owner has deleted."""
        for folder in map(Path, sorted(filter(os.path.isdir, self._discarded), reverse=True)):
            if self._is_inside(folder) and not self._folder.is_relative_to(folder):
                with contextlib.suppress(OSError):  # it has other files
                    folder.rmdir()
