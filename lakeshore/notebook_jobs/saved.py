"""Read a job's executed notebook from the plane, including partial output, and save it as a file."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

from lakeshore import wire
from lakeshore.base.install import requiring
from lakeshore.errors import LakeshoreError
from lakeshore.planes.base import existing_row
from lakeshore.planes.contract import Plane
from lakeshore.queues.stream import decode
from lakeshore.states import State
from lakeshore.worker.reporting import checkpoints


class NoNotebook(LakeshoreError):
    """The job has not run any cell of a notebook."""


def read_notebook(plane: Plane, id: str) -> bytes:
    """Return the bytes of a job's executed notebook, which is partial until the job has succeeded.

    Raises
    ------
    UnknownInvocation
        If no job has this id.
    NoNotebook
        If the job has not run any cell yet, or is not a notebook job.
    """
    saved = checkpoints.read(frame for _, frame in checkpoints.stored(plane, id))
    row = existing_row(plane, id)  # read the checkpoint first, since a job deletes it when it succeeds
    data = None if saved is None else saved.value
    if row["state"] == State.SUCCEEDED:
        data = decode(plane.result(id, timeout=0), plane, id)
    if not isinstance(data, bytes) or not data.startswith(b"{"):
        raise NoNotebook(
            f"job {id} ({row['state']}) has no saved notebook. Either it is not a notebook job, or it has "
            "not run any cell yet."
        )
    return data


def save_notebook(plane: Plane, id: str, file: str | os.PathLike[str], *, html: bool = False) -> Path:
    """Write a job's executed notebook to `file` and return its path. `html` also writes an HTML copy.

    Missing directories are created. Raises ``ValueError`` if the file cannot be written.
    """
    data = read_notebook(plane, id)
    path = writable(file, _source_of(plane, id))
    path.write_bytes(data)
    if html:
        page, _ = exporter().from_filename(str(path))
        path.with_suffix(".html").write_text(page, "utf-8")
    return path


def _source_of(plane: Plane, id: str) -> Path:
    """Return the notebook that a job ran."""
    envelope = wire.Envelope.from_bytes(plane.envelope(id) or b"")
    return Path(str(envelope.fn.get("where")))


def writable(file: str | os.PathLike[str], source: Path) -> Path:
    """Return the absolute path for saving a notebook, and create its directory.

    Raises
    ------
    ValueError
        If the file cannot be written, or is the `source` of the run, which may have been edited since.
    """
    path = Path(file).expanduser().absolute()
    if path.resolve() == source.resolve():
        name = f"{source.stem}-out.ipynb"
        raise ValueError(
            f"saving to {str(path)!r} would overwrite the notebook that was run. Choose another file, such "
            f"as {name}"
        )
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.exists():
            path.open("ab").close()
        elif not os.access(path.parent, os.W_OK):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
    except OSError as error:
        reason = error.strerror
        raise ValueError(
            f"the notebook file {str(path)!r} cannot be written ({reason}). Choose another file."
        ) from None
    return path


def exporter() -> Any:
    """Return nbconvert's HTML exporter.

    Raises
    ------
    NotSupported
        If nbconvert is not installed.
    """
    with requiring("notebook-jobs", "exporting a notebook to HTML"):
        from nbconvert import HTMLExporter
    return HTMLExporter()
