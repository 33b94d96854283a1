"""What ``backup`` and ``doctor`` say about the files that a server keeps beside a store."""

from __future__ import annotations

import os
from functools import partial
from typing import Any

import typer

from lakeshore.base.text import one_line, plural, some
from lakeshore.errors import LakeshoreError
from lakeshore.planes.contract import Plane
from lakeshore.planes.file_checks import CHECK_SECONDS
from lakeshore.planes.health import Finding
from lakeshore.planes.store.jobs import Store
from lakeshore.server.blobs import blob_store_at
from lakeshore.server.file_backups import FileBackup, check_files, find_place, is_in, restored_blobs
from lakeshore.server.namespaces import NamespaceStore


def report_backup(files: FileBackup) -> tuple[dict[str, Any], str]:
    """Warn about the files that a backup lacks. Return its fields for ``--json``, and the end of its line."""
    if files.omission is not None:
        warning = f"WARNING: the backup does not include the files that jobs have stored: {files.omission}."
        typer.echo(one_line(warning), err=True)
        return {"files": None}, ", without the jobs' files"
    text = f", with {files.n_files:,} stored {plural(files.n_files, 'file')}" if files.n_files else ""
    if files.lost:
        warning = f"WARNING: the backup lacks {some(files.lost, 10)}: missing or damaged in the storage."
        typer.echo(one_line(warning), err=True)
        typer.echo("Keep your earlier backups, because they may still have these files.", err=True)
        text += f", without {len(files.lost):,} lost {plural(len(files.lost), 'file')}"
        return {"files": files.n_files, "lost_files": files.lost}, text
    return ({"files": files.n_files} if files.n_files else {}), text


def file_findings(plane: Plane) -> list[Finding]:
    """Look for the jobs' files if the plane is a store that a server has used."""
    if not isinstance(plane, Store):
        return []
    try:
        return _findings(plane)
    except (LakeshoreError, OSError) as error:
        return [Finding("files", "note", f"not checked: {error}", "run this command through the server")]


def _findings(store: Store) -> list[Finding]:
    place = find_place(store)
    if place is None:
        return []
    if restored_blobs(store):
        found = "this store is a backup, and still contains the files of its jobs"
        return [Finding("files", "note", found, "start a server, which moves them to its storage")]
    # The storage of PostgreSQL's servers may be on another machine.
    if place.is_bucket or (store.path is None and not os.access(place.location, os.R_OK)):
        found = f"not checked, because they are in {place.location}"
        return [Finding("files", "note", found, "run this command through the server")]
    blobs = blob_store_at(place.location) if os.access(place.location, os.F_OK) else None
    plane = NamespaceStore(store, store._ns)
    return check_files(plane, partial(is_in, blobs), seconds=CHECK_SECONDS).findings()
