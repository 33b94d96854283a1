"""`fetch` and `load` for the files that a job has kept for itself, on this machine or on a host."""

from __future__ import annotations

import functools
import os
from collections.abc import Iterable, Iterator, Mapping
from itertools import pairwise
from pathlib import Path

from lakeshore.base import copying
from lakeshore.base.text import some
from lakeshore.job_files import kept
from lakeshore.job_files.journal import FOLDER, UNKNOWN, Entry, Journal
from lakeshore.keys import KeyNotFound
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes.default import agent_url
from lakeshore.planes.host_files import AgentFiles, OwnFiles
from lakeshore.planes.live_requests import matches
from lakeshore.planes.paths import has_files_of
from lakeshore.shipping.own_folders import loading
from lakeshore.shipping.returned import free_name, names_by_reason
from lakeshore.shipping.standby import is_control_plane
from lakeshore.tracking.accesses import unobserved
from lakeshore.tracking.stamps import identity_of, open_files


class _Restoring(kept.Restoring):
    def put(self, source: Path, target: Path) -> None:
        """Replace a file, or else overwrite it if the notebook has mapped it or logs to it."""
        descriptor = self._in_use.get(identity_of(str(target)) or (0, 0))
        if descriptor is None or not copying.overwrite(source, target, descriptor):
            super().put(source, target)

    @functools.cached_property
    def _in_use(self) -> Mapping[tuple[int, int], int]:
        return open_files()


def _names(paths: Iterable[str]) -> list[str]:
    return [Path(os.path.relpath(path)).as_posix() for path in paths]


def _is_collecting(entries: list[Entry]) -> bool:
    """Return whether several jobs have added to a file, so that an earlier version would lack results."""
    pairs = pairwise(each for each in entries if each.job and each.is_placed)
    return any(later.continues and later.job != earlier.job for earlier, later in pairs)


def fetch(ids: list[str], patterns: list[str], *, force: bool) -> Iterator[str]:
    """Give the project the files of some jobs, in the version of the last one. Yield lines for the user.

    Raises
    ------
    KeyNotFound
        If a pattern matches none of the jobs' files.
    """
    journal = kept.journal_here()
    journal.refresh()
    versions = {path: (id, state) for id in ids for path, state in kept.versions_of(journal, id).items()}
    names = dict(zip(versions, _names(versions), strict=True))
    subject = f"job {ids[0]}" if len(ids) == 1 else f"the {len(ids)} jobs"
    for pattern in patterns:
        if not any(matches(name, pattern) for name in names.values()):
            known = some(sorted(names.values())) or "none"
            raise KeyNotFound(f"{subject} wrote no file that matches {pattern!r}. Files written: {known}.")
    files = _Restoring(journal, (lambda path: path.rename(free_name(path))) if force else None)
    collecting = []
    for path, name in sorted(names.items()):
        id, state = versions[path]
        entries = journal.of_path.get(path, [])
        since = next((entries[n:] for n, each in enumerate(entries) if each.job == id), [])
        if patterns and not any(matches(name, pattern) for pattern in patterns):
            continue
        is_continued = since and since[-1].job != id and all(each.continues for each in since[1:])
        if is_continued and not force and name not in patterns and os.path.lexists(path):
            collecting.append(name)
        else:
            files.restore_version(id, path, state)
    lines = {
        "fetched {}": _names(files.restored),
        "already up to date: {}": _names(files.current),
        "kept {}, to which later jobs have added. To go back to this version, add --force": collecting,
        "your earlier version of {} was kept, with .changed- in front of its name"
        if force
        else "kept your version of {}, which differs from the job's. To replace it, add --force": _names(
            files.edited
        ),
    }
    yield from (text.format(some(found)) for text, found in lines.items() if found)
    for why, paths in names_by_reason(files.problems).items():
        yield f"could not fetch {some(_names(paths))}: {why}"
    if not versions:
        yield f"{subject} wrote no files in the project"


def of_grid(stored: StoredFacts, *, load: bool) -> OwnFiles:
    """Compare the project with the files of a finished job of a grid, after loading them if asked."""
    journal = Journal(stored.area or "", 0.0)
    job = kept.job_in(journal.folder_of(stored.id))
    if job is None:
        return OwnFiles(notes=["the job's own files have been deleted"], is_gone=True)
    journal.refresh()
    files, found = _Restoring(journal), OwnFiles()
    versions = kept.versions_of(journal, job.id)
    of_grid = {job.id, *job.siblings}
    for path, all_entries in sorted(journal.of_path.items()):
        entries = [each for each in all_entries if each.job in of_grid]
        own = [each for each in entries if each.job == job.id]
        if not entries or _is_collecting(entries) or os.path.isdir(path):  # noqa: PTH112 - a string
            continue
        if path in versions and load:
            files.restore_version(job.id, path, versions[path])
        elif path in versions and not files.is_current(job.id, path, versions[path]):
            found.unloaded += _names([path])
            if not os.path.lexists(path) and all_entries[-1].kind != "remove":
                found.missing += _names([path])
            elif not files.is_of_job(path):
                found.edited += _names([path])
        elif load and own and own[-1].kind == "remove":
            files.restore(path, None)
        elif load and not own and entries[0].before not in ("", UNKNOWN):
            # A file that this job has not read stays, since its name may contain another job's value.
            is_read = path in stored.uses and stored.uses[path].kind == "read"
            if is_read or entries[-1].kind == "remove":
                files.restore(path, entries[0].before)
    found.loaded = _names(filter(os.path.lexists, files.restored))
    found.removed = sorted({*_names(files.restored)} - {*found.loaded})
    found.kept = _names(files.edited)
    found.problems = dict(zip(_names(files.problems), files.problems.values(), strict=True))
    return found


def own_files(stored: StoredFacts, *, load: bool = False) -> OwnFiles | None:
    """Compare a finished job's directory with its own files, if it has any. With `load`, apply them first."""
    if stored.area is None:
        return None
    if agent_url(stored.plane) is not None:
        return AgentFiles(stored.plane).own(stored.id, load=load)
    if stored.folder is not None and is_control_plane(stored.plane):  # only a load replaces a local file
        rewritten = (file.name for file in stored.written if file.name not in stored.appended)
        existing = [] if load else list(filter(os.path.lexists, rewritten))
        return OwnFiles(names=existing, unloaded=existing)
    if stored.hardware is not None and not has_files_of(stored.hardware["machine"]):
        place = f"{stored.area}/jobs/{stored.id} on {stored.hardware['host']}"
        return OwnFiles(notes=[f"any files that the job wrote are in {place}"])
    with unobserved():
        compare = of_grid if stored.area.endswith(FOLDER) else loading.own_files
        return compare(stored, load=load)


def load_notes(files: OwnFiles, *, is_here: bool) -> Iterator[str]:
    """Yield what a load has done to the files of this directory, or of its counterpart on a host."""
    if is_here and files.loaded:
        yield f"loaded the job's version of {some(files.loaded)}"
    if is_here and files.removed:
        yield f"removed {some(files.removed)}, as the job did"
    if files.kept:
        yield (
            f"kept {'your' if is_here else 'the remote'} version of {some(files.kept)}, which changed after "
            "the sweep began. To get the job's, rename or delete that version, and load the job again"
        )
    for why, names in names_by_reason(files.problems).items():
        yield f"could not load {some(names)}: {why}"
    yield from files.notes
