"""Compare the files of an earlier job on the host of an agent with those that a new job would find there.

Such a file is either the copy of a local one, which is compared here, or the host's, which the agent checks.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, cast, get_args

from lakeshore import settings
from lakeshore.cell_jobs.reuse.stale_files import Differences, Files, Finding, LocalFiles
from lakeshore.errors import NotSupported
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes.contract import JobRow
from lakeshore.planes.host_files import MISSING, AgentFiles
from lakeshore.planes.paths import has_files_of
from lakeshore.shipping import standby
from lakeshore.shipping.file_versions import local_content
from lakeshore.shipping.hidden import is_hidden
from lakeshore.shipping.returned import Origin, Returned
from lakeshore.shipping.shipment import SentFiles
from lakeshore.tracking import stamps
from lakeshore.tracking.stamps import ABSENCES, FileUse

_COPIED_TIME_NS: Final = 10**9
"""How far the time of a copy may be from its original's. Some file systems store only whole seconds."""


class HostFiles(Files):
    """The files on a host and their local counterparts. It asks the agent once, so it serves one decision.

    Parameters
    ----------
    old, new : SentFiles
        The files that the earlier job got, and those that a new job would get.
    row, stored
        The earlier job and its journal.
    """

    def __init__(self, old: SentFiles, new: SentFiles, row: JobRow, stored: StoredFacts) -> None:
        self._old = old
        self._new = new
        self._all_old = _all_of(old)
        self._all_new = _all_of(new)
        self._stored = stored
        self._has_agent = not standby.is_needed(stored.plane)
        self._local_files = LocalFiles()
        self._local_files.expect(stored.uses)
        self._origin = Origin.of(row, stored)
        self._returned = Returned(Path.cwd())
        self._written = {each.name: each for each in stored.written}
        self._changed_by_job = {*self._written, *stored.removed}
        self._uses = {self.name_of(path): use for path, use in stored.uses.items() if path}

    def sent_differences(self) -> Differences:
        """Compare the local files that either job names with the versions that the earlier job had."""
        found = Differences()
        # A file that the cell no longer names is still compared, since the earlier job may have read it.
        for name in sorted({*self._old["files"], *self._new["files"]}):
            if self._is_as_job_had_it(name) or self._is_the_hosts(name) or self._was_written_here(name):
                continue
            use = self._uses.get(name)
            if name in self._changed_by_job:
                if not self._is_output_intact(name):
                    found.changed.append(name)
            elif name in self._old["files"] or (use is not None and use.kind == "read"):
                found.changed.append(name)
            elif Path(name).stat().st_ctime > self._old["at"]:
                found.unsure.append(name)  # an older file is only newly named
        return found

    def check(self, path: str, use: FileUse) -> Finding:
        """Compare a file with the earlier job's use of it."""
        name = self.name_of(path)
        finding = self._on_host(path, use)
        if use.kind == "tree":
            if self._has_changes_below(name):
                return "differs"
            if finding == MISSING and Path(name) in self._sent_folders:  # it had nothing but copies
                return "same"
        elif self._was_written_here(name):
            pass
        elif name in self._changed_by_job and not self._was_only_read(name, use):
            if not self._is_output_intact(name):
                return "differs"
        elif use in ABSENCES and self._has_appeared(name):
            return "differs"
        elif name in self._folders:
            if finding == MISSING and use.kind == "exists":
                return "same"
        elif self._all_old.get(name) or name in self._all_new:
            if use.kind == "exists":
                return "same" if os.path.lexists(name) else "gone"
            if self._is_as_job_had_it(name):
                if finding == MISSING:  # its copy has been removed
                    return "differs" if _has_other_time(name, use) else "same"
            elif use.stamp is None or not self._is_the_hosts(name):
                return "differs"
        if finding == MISSING:
            return self._missing(name, use)
        return cast(Finding, finding) if finding in get_args(Finding) else "unknown"

    def name_of(self, path: str) -> str:
        """Return a path on the host relative to the job's directory, unless it is far from there."""
        name = os.path.relpath(path, self._stored.folder or os.sep)
        is_near = not name.startswith("../../") or name in self._all_old or name in self._changed_by_job
        return name if is_near else path

    def _was_only_read(self, name: str, use: FileUse) -> bool:
        """Return whether a job of a sweep has read a sent file. Its changes went to its own version."""
        is_inside = name in self._all_old and not name.startswith("../")
        return self._stored.area is not None and use.kind == "read" and is_inside

    def _missing(self, name: str, use: FileUse) -> Finding:
        hardware = self._stored.hardware
        if hardware is not None and hardware["is_node"] and name.startswith(("/", "../")):
            return "unknown"  # it may be on the compute node's own disk
        return "differs" if use.kind == "read" else "gone"

    def _without_agent(self, path: str, use: FileUse) -> str:
        """Return the finding for a job that ran with its standby files, whose outputs have all come back."""
        name = self.name_of(path)
        if name.startswith("/"):
            return self._local_files.check(path, use) if has_files_of(self._stored.machine) else "unknown"
        if name in self._changed_by_job or use in ABSENCES:
            return "same"
        if name in self._stored.found or (self._is_the_hosts(name) and not self._is_as_job_had_it(name)):
            return "unknown"  # another job has written it
        if use.kind == "pattern":
            matches = [os.path.normpath(f"{self._stored.folder}/{each}") for each in stamps.matches_of(name)]
            return "same" if stamps.stamp_of_names(matches) == use.stamp else "unknown"
        if use.kind != "tree" and name in self._folders:
            return self._local_files.check(name, use)
        return MISSING if use.kind == "tree" or name in self._all_old else "unknown"

    def _on_host(self, path: str, use: FileUse) -> str:
        if not self._has_agent:
            return self._without_agent(path, use)
        return "unknown" if self._findings is None else self._findings.get(path, "same")

    @functools.cached_property
    def _findings(self) -> dict[str, str] | None:
        copies = {*self._all_new, *(f"{name}/" for name in self._folders), *self._listed_here()}
        with contextlib.suppress(NotSupported):  # the agent is too old
            return AgentFiles(self._stored.plane).check(self._stored.id, copies)
        return None

    @functools.cached_property
    def _folders(self) -> set[str]:
        """The local directories that the job used. They are created for a job, even if they are empty."""
        names = (name for name in self._uses if not name.startswith(("/", "../")))
        return set(filter(os.path.isdir, names))  # unlike `pathlib`, it accepts a text that is no valid path

    def _listed_here(self) -> Iterator[str]:
        """Yield the local entries of what the job listed. A shipment omits those of a large directory."""
        for name, use in self._uses.items():
            if use.kind == "pattern" and not name.startswith(("/", "../")):
                yield from stamps.matches_of(name)
            elif name in self._folders and use.stamp is not None:
                with contextlib.suppress(OSError):
                    yield from (f"{name}/{entry}" for entry in stamps.names_in(name) if not is_hidden(entry))

    @functools.cached_property
    def _sent_folders(self) -> set[Path]:
        return {folder for name in self._all_old for folder in Path(name).parents}

    def _has_appeared(self, name: str) -> bool:
        """Return whether the project has a path that the earlier job was not sent."""
        if name.startswith(("/", "../")) or is_hidden(name) or name in self._all_old:
            return False
        return os.path.lexists(name)

    def _has_changes_below(self, folder: str) -> bool:
        """Return whether any local file in a directory differs from what the job was sent or has left."""
        names = {*self._all_old, *self._all_new} - self._changed_by_job
        below = (name for name in names if Path(name).is_relative_to(folder))
        return not all(self._is_as_job_had_it(name) or self._is_the_hosts(name) for name in below)

    def _is_as_job_had_it(self, name: str) -> bool:
        """Return whether a local file is the version that was sent with the job, or the one that it read."""
        was = self._all_old.get(name)
        now = self._all_new.get(name)
        if was and not now:
            now = local_content(name)
        if now == was:
            return True
        use = self._uses.get(name)
        if not now or use is None or use.stamp is None or use.stamp.digest is None:
            return False
        return now.startswith(use.stamp.digest.hex())  # a stamp's digest is the start of a content name

    def _is_the_hosts(self, name: str) -> bool:
        """Return whether a local file only mirrors the host's, so that the agent's finding decides."""
        is_module = name.endswith(".py")  # a job may import it without opening it
        return not is_module and self._returned.is_unchanged(name, on=self._origin.url)

    def _was_written_here(self, name: str) -> bool:
        """Return whether a kernel on the host sees the job's output itself, so that the agent decides."""
        use = self._uses.get(name)
        is_output = use is not None and use.kind in ("changing", "output")
        return is_output and bool(settings.kernel_host()) and self._stored.folder == str(Path.cwd())

    def _is_output_intact(self, name: str) -> bool:
        """Return whether the local counterpart of an output is the job's version, or can still become it."""
        local = self._returned.compare(name, self._written.get(name), self._all_old.get(name))
        if local == "current":
            return True
        if self._returned.has_seen(name, self._origin):
            return self._returned.is_unchanged(name)
        return local == "replaceable" or os.lstat(name).st_ctime <= self._old["at"]


def _has_other_time(name: str, use: FileUse) -> bool:
    """Return whether a local file lacks the time of its copy, if the job recorded that instead of content."""
    was = use.stamp
    if use.kind != "read" or was is None or was.modified_ns is None or was.digest is not None:
        return False
    now = stamps.time_stamp_of(name)
    if now is None or now.modified_ns is None:
        return True
    return abs(now.modified_ns - was.modified_ns) >= _COPIED_TIME_NS


def _all_of(sent: SentFiles) -> dict[str, str]:
    """Return the content name of each file that goes with a job, or "" if only its name goes."""
    return sent.get("unnamed", {}) | sent["files"]
