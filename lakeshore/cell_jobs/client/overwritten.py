"""Notes for the files that no longer belong to a loaded job, as when several jobs write `../model.pt`."""

from __future__ import annotations

import posixpath
from pathlib import Path
from typing import Final

from lakeshore.base.text import some
from lakeshore.cell_jobs.returned.delivery import JobFiles
from lakeshore.cell_jobs.reuse.stale_files import LocalFiles
from lakeshore.cells.stored import Stored
from lakeshore.errors import NotSupported
from lakeshore.operations.stored import StoredFacts, Written
from lakeshore.outputs.finding import replaced_files
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.default import agent_url
from lakeshore.planes.host_files import AgentFiles, Range
from lakeshore.planes.paths import has_files_of
from lakeshore.planes.place import working_folder
from lakeshore.shipping.returned import Returned
from lakeshore.shipping.standby import source_of
from lakeshore.states import State
from lakeshore.tracking.accesses import unobserved
from lakeshore.tracking.stamps import FileUse, time_stamp_of

_MOST_FILES: Final = 2000
_CHANGED: Final = "{} changed after this job had finished, and may not match the loaded variables"
_OWN_NAMES: Final = "To keep the files of each job, give them different names"


def overwritten_notes(plane: Plane, id: str) -> list[str]:
    """Return notes about the files that a job wrote, and that have another content now."""
    row = plane.get(id)
    if row is None or row["state"] != State.SUCCEEDED:  # otherwise it may have left its files unfinished
        return []
    stored = Stored.of(plane, id, until_ending=source_of(plane) is None)
    with unobserved():
        if stored.folder is not None or agent_url(plane) is not None:
            return _on_host(row, stored)
        if stored.machine is None or has_files_of(stored.machine):
            return _on_this_machine(stored)
    return []


def _outputs(stored: StoredFacts) -> dict[str, FileUse]:
    return {path: use for path, use in stored.uses.items() if use.kind == "output"}


def _on_this_machine(stored: StoredFacts) -> list[str]:
    files = LocalFiles()
    folder = working_folder()
    keys = [] if folder is None else replaced_files(Path(folder), stored.id)
    names = []
    for path, use in _outputs(stored).items():
        now = time_stamp_of(path)
        if now is None or use.stamp is None or now.has_size_and_time_of(use.stamp):
            continue
        if files.name_of(path) not in keys and files.has_changed(path, use):
            names.append(files.name_of(path))
    notes = (
        [f"{_CHANGED.format(some(names))}. To get the job's version: %lakeshore fetch {stored.id}"]
        if names
        else []
    )
    if keys:
        notes.append(
            f"{some(keys)} is not this job's version. To get that version, call "
            f"q.fetch({stored.id!r}, {keys[0]!r})"
        )
    return notes


def _on_host(row: JobRow, stored: Stored) -> list[str]:
    folder = working_folder()
    if stored.folder is None or folder is None:
        return []
    job = JobFiles(row, stored, Returned(Path(folder)), {})
    shared = [file for file in job.written if stored.area is None or file.name.startswith("../")]
    written = shared[:_MOST_FILES]
    there = _changed_on_host(stored, stored.folder, written)
    here = [file for file in written if _differs_here(job, file, is_changed_on_host=file in there)]
    notes = []
    if here:
        advice = _OWN_NAMES
        if all(file.content is not None or file not in there for file in here):
            advice = f"To download the job's version: %lakeshore fetch {stored.id}"
        notes.append(f"{_CHANGED.format(some([file.name for file in here]))}. {advice}")
    if there:
        names = some([file.name for file in there])
        notes.append(f"further jobs will find a later version of {names} on the host. {_OWN_NAMES}")
    return notes


def _differs_here(job: JobFiles, file: Written, *, is_changed_on_host: bool) -> bool:
    """Return whether a local file has another version. One that is still pending will get the host's."""
    path = job.returned.project / file.name
    if path.exists():
        return job.local(file.name, file) != "current"
    return is_changed_on_host and path.is_symlink()


def _changed_on_host(stored: Stored, folder: str, files: list[Written]) -> list[Written]:
    ranges = [Range(posixpath.join(folder, file.name), 0, 0) for file in files]
    try:
        pieces = AgentFiles(stored.plane).read(ranges) if ranges else []
    except NotSupported:  # a control plane or an old agent
        return []
    return [
        file
        for file, piece in zip(files, pieces, strict=True)
        if piece is not None and (piece.size_bytes, piece.modified_ns) != (file.size_bytes, file.modified_ns)
    ]
