"""Tell a job's own files from those that other jobs have written in its directory on a host meanwhile."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path

from lakeshore.job_files import kept
from lakeshore.job_files.view import has_content
from lakeshore.planes.place import short_id
from lakeshore.shipping.written_files import Snapshot


class OwnVersions:
    """What the view of a job has kept. Create it after the job, and before its directory is scanned."""

    def __init__(self, job: str, before: Snapshot) -> None:
        self._job, self._before = job, before
        self._journal = journal = kept.journal_here(before.at)
        journal.refresh()
        self._sources: dict[str, str] = {}
        for path, state in kept.versions_of(journal, job).items():
            if source := kept.version_of(journal, job, path, state):
                self._sources[path] = source
                if any(each.job != job for each in journal.of_path.get(path, ())):
                    with contextlib.suppress(OSError):
                        self._stamp(path, source, state[1])

    def _stamp(self, path: str, source: str, modified_ns: int) -> None:
        """Give a version its own time. `fetch` knows it by that, and two jobs may write within one tick."""
        modified_ns += 1 + int(short_id(self._job), 16) % 10**6
        with self._journal.locked():
            for each in (source, path) if has_content(path, source) else (source,):
                os.utime(each, ns=(modified_ns, modified_ns))

    def among(self, changed: Mapping[str, object], folder: Path) -> dict[str, str]:
        """Return the file with the job's version of each path, given the paths that have `changed`."""
        found = {}
        others = dict(self._sources)
        for path in changed:
            real = os.path.realpath(path)
            writers = {each.job for each in self._journal.of_path.get(real, ())}
            if not writers or self._job in writers:
                found[path] = others.pop(real, path)
        # The directory no longer shows these, as another job has removed or replaced them.
        inside = {path: source for path, source in others.items() if Path(path).is_relative_to(folder)}
        return found | {path: each for path, each in inside.items() if not self._before.had(path, each)}
