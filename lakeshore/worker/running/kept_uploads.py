"""Store a job's own files on its control plane, if its submitter cannot read the worker's copies."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from lakeshore.base.text import some
from lakeshore.errors import ClaimLost, JobCancelled
from lakeshore.job_files import kept
from lakeshore.operations.stored import WorkspaceReport, workspace_frames
from lakeshore.tracking.accesses import unobserved
from lakeshore.worker import job_folder
from lakeshore.worker.running.state import RunState


def upload(state: RunState, store: Callable[[Path, str], bool]) -> None:
    """Call this once the job's view has ended. `store` uploads one file."""
    cfg, journal = state.envelope.cfg, kept.journal_here()
    if state.is_forked() or state.rules.rank or state.cancel.stopping():
        return
    with unobserved(), contextlib.suppress(OSError, ClaimLost, JobCancelled):
        job = kept.job_in(journal.folder_of(state.claimed.id))
        if job is None or job.record == cfg["record"]["file"]:  # they are in the submitter's home
            return
        from lakeshore.shipping.packs import Packer  # most jobs end above
        from lakeshore.shipping.written_files import store_all

        versions = kept.versions_of(journal, job.id).items()
        found = {path: kept.version_of(journal, job.id, path, each) for path, each in versions}
        sources = {path: source for path, source in found.items() if source}
        files = {path: Path(source).stat() for path, source in sources.items()}
        packer = Packer(store, state.envelope.prefix)
        is_far = job_folder.folder_of(cfg) is None  # otherwise the project has the latest versions
        written = store_all(Path(job.roots[0]), files, packer.add, is_only_way=is_far, sources=sources)
        if written:
            report = WorkspaceReport(written=list(map(list, written)), sent={}, is_shared=False)
            state.sink.variables(workspace_frames(packer.finish(report)))
            if is_far:
                names = some([file.name for file in written])
                state.note(f"the job wrote {names}. To download: %lakeshore fetch {job.id}")
