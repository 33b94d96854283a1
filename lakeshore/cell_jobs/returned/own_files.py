"""Reach the files that a job of a sweep has kept for itself, on this machine or on a host."""

from __future__ import annotations

import os
from collections.abc import Iterator

from lakeshore.base.text import some
from lakeshore.cell_jobs.returned import kept_files
from lakeshore.job_files.journal import FOLDER
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes.default import agent_url
from lakeshore.planes.host_files import AgentFiles, OwnFiles
from lakeshore.planes.paths import has_files_of
from lakeshore.shipping.own_folders import loading
from lakeshore.shipping.returned import names_by_reason
from lakeshore.shipping.standby import is_control_plane
from lakeshore.tracking.accesses import unobserved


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
        compare = kept_files.of_grid if stored.area.endswith(FOLDER) else loading.own_files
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
