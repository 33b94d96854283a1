"""Name the configurations and scripts that have changed while an owner's job waited to run in place."""

from __future__ import annotations

import contextlib
from pathlib import Path

from lakeshore.base.text import some
from lakeshore.errors import LakeshoreError
from lakeshore.shipping.configurations import is_configuration
from lakeshore.shipping.file_versions import local_content
from lakeshore.shipping.manifest import Manifest, SentFile
from lakeshore.worker.running.state import RunState


def note_edited_inputs(state: RunState) -> None:
    """Write a note if the job will not read these files as they were submitted, unlike its modules."""
    cfg = state.envelope.cfg
    edited = []
    for option in filter(None, (cfg.get("files"), cfg.get("argument_files"))):
        with contextlib.suppress(LakeshoreError):  # the job does not need its standby files
            manifest = Manifest.read(option, state.open)
            modules = {module.file for module in manifest.modules.values()}
            named = manifest.files.keys() - modules - {*manifest.unnamed}
            inputs = (name for name in named if is_configuration(name) or name.endswith(".py"))
            edited += [name for name in inputs if _has_changed(Path(name), manifest.files[name])]
    if edited:
        state.note(
            f"{some(sorted(edited))} has changed since this job was submitted, and the job reads the present "
            "version. To give each job its own values, pass them as arguments"
        )


def _has_changed(path: Path, sent: SentFile) -> bool:
    try:
        return path.stat().st_mtime != sent.modified_at and local_content(path) != sent.content
    except OSError:  # the job's own error names a missing file
        return False
