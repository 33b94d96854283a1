"""Place a job's files in its owner's directory, where earlier jobs have left theirs.

A file that an earlier job has left is set aside if the owner has discarded that very version.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import IO, Any, Final

from lakeshore.base.file_version import FileVersion
from lakeshore.base.text import some
from lakeshore.outputs.owner_folders import OwnerFolder
from lakeshore.shipping import placed_files
from lakeshore.shipping.cluster_sharing import Uses
from lakeshore.shipping.host_copies import Copies, HostVersions, Verdict
from lakeshore.shipping.manifest import Manifest, OpenContent
from lakeshore.shipping.placed_files import Copy
from lakeshore.shipping.returned import free_name

_ASIDE: Final = "aside"


class OwnerCopies(Copies):
    """The files of an owner's job.

    Attributes
    ----------
    created : set of str
        The paths that exist only for the job, once its files are `lent`.
    """

    def __init__(
        self,
        state: Path,
        folder: Path,
        manifest: Manifest,
        *,
        owners: OwnerFolder,
        note: Callable[[str], None],
        **options: Any,
    ) -> None:
        super().__init__(state, folder, manifest, **options)
        self._owners = owners
        self._note = note
        self._discarded = {
            self._path_of(name): each
            for name, each in manifest.discarded.items()
            if each.is_deleted or name in manifest.files or name in manifest.listed
        }
        self._leftovers: dict[str, str] = {}
        self._is_lent = False
        self._aside: list[str] = []  # a job without a tree is using another version of these
        self._superseded: set[str] = set()
        self.created: set[str] = set()

    @contextlib.contextmanager
    def lent(self, open_content: OpenContent, note: Callable[[str], None]) -> Iterator[None]:
        """Place the files for a block that takes them into a tree. This waits for no other job."""
        self._is_lent = True
        with self.placed(open_content, note):
            self.created = {*filter(self.has_created, self.paths()), *self._aside}
            try:
                yield
            finally:
                shutil.rmtree(self._state / _ASIDE, ignore_errors=True)

    def create_aside(self, open_content: OpenContent) -> dict[str, str]:
        """Create the files whose places are taken. Return where each of them is."""
        places = {path: f"{self._state / _ASIDE}/{number}" for number, path in enumerate(self._aside)}
        for path, place in places.items():
            Path(place).parent.mkdir(exist_ok=True)
            placed_files.create(place, self._files[path], open_content)
        return places

    def own_versions(self) -> set[str]:
        """Return the sent files of which no job has left a later version."""
        return self._files.keys() - self._superseded

    def of_other_jobs(self) -> set[str]:
        """Return the copies and placeholders that are there only for jobs without a tree."""
        return set(filter(self.is_copy, self._current_ledger().keys() - set(self.paths())))

    def is_foreign(self, path: str) -> bool:
        """Return whether a file was sent with another job, and not with this one. A tree has none."""
        return not self._is_lent and super().is_foreign(path)

    def adopt_written(self) -> None:
        """Replace the placeholders to which programs have written, unless they were in a tree."""
        if not self._is_lent:
            super().adopt_written()

    def note_first_versions(self, source_of: Callable[[str], str]) -> None:
        """Learn which file each path was when the job first started. A retry continues with its own files."""
        self._ignored = {path for path in self._ignored if not self._copies[path].is_at(source_of(path))}

    def note_left(self, files: Mapping[str, os.stat_result]) -> None:
        """Record that the job has changed sent files, which are then newer whatever the clocks say."""
        changed = {path: found for path, found in files.items() if path in self._copies}
        if changed:
            with self._locked():
                versions = HostVersions(self._state, self._folder, is_users=False)
                versions.note_written(changed, self._origins())
                versions.save()

    def _announce(self, use: IO[str], others: Uses) -> None:
        super()._announce(use, others)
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
        self._superseded = set(paths["host's"])
        if self._is_lent:
            in_use = {path for other in self._others().values() for path in other["paths"]}
            self._aside = [path for path in paths["sent"] if path in in_use]
            paths["sent"] = sorted(set(paths["sent"]).difference(self._aside))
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
