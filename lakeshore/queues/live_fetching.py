"""`q.fetch` for a job that is running in its owner's directory."""

from __future__ import annotations

import logging
import posixpath
from pathlib import Path
from typing import Final

from lakeshore.base.text import some
from lakeshore.errors import DispatchError
from lakeshore.keys import KeyNotFound
from lakeshore.planes.contract import JobRow
from lakeshore.planes.live_requests import LiveFile
from lakeshore.planes.remote import RemotePlane
from lakeshore.shipping import live_files
from lakeshore.shipping.returned import Returned, names_by_reason, state_of

_log = logging.getLogger("lakeshore.files")
_OF_RUN_WRITE: Final = "A file from run.write is uploaded when the job yields its key, or succeeds."


def fetch_live(plane: RemotePlane, row: JobRow, key: str, target: Path, *, may_be_in_project: bool) -> bool:
    """Download the present version of a file or directory. Return False if the job has just finished.

    Raises
    ------
    KeyNotFound
        If there is none, or it cannot be had at present.
    """
    id = row["id"]
    name = posixpath.normpath(key)
    try:
        answer = live_files.ask_worker(plane, row, [name])
    except live_files.OutOfReach as obstacle:
        raise KeyNotFound(f"cannot fetch {key!r} now: job {id!r} {obstacle}. {_OF_RUN_WRITE}") from None
    if answer is None:
        return False
    if answer.own_folder is not None:
        raise KeyNotFound(
            f"there is nothing to download: job {id!r} is running in {answer.own_folder}, so its files are "
            f"already there. {_OF_RUN_WRITE}"
        )
    files = [file for file in answer.files if name == "." or f"{file.name}/".startswith(f"{name}/")]
    if not files:
        why = next(iter(answer.problems.values()), "the job has not written it yet")
        raise KeyNotFound(f"cannot fetch {key!r} from the running job {id!r}: {why}. {_OF_RUN_WRITE}")
    for file in files:
        place = target if file.name == name else target / file.name.removeprefix(f"{name}/")
        _download(plane, id, file, place)
        if may_be_in_project:
            _note_if_in_project(plane, id, file.name, place)
    for why, names in names_by_reason(answer.problems).items():
        _log.warning("could not fetch %s from job %s: %s", some(names), id, why)
    if text := live_files.growing_text(files):
        _log.warning("%s", text)
    return True


def _download(plane: RemotePlane, id: str, file: LiveFile, place: Path) -> None:
    if state_of(place) == f"{file.size_bytes} {file.modified_ns}":  # an earlier call has brought this version
        return
    try:
        live_files.download(plane, id, file, place)
    except OSError as error:
        raise DispatchError(
            f"cannot download {file.name!r} to {str(place)!r}: {error.strerror or error}."
        ) from None


def _note_if_in_project(plane: RemotePlane, id: str, name: str, place: Path) -> None:
    """Keep a copy at the file's own place in a project from counting as the user's work."""
    if place.as_posix().endswith(f"/{name}"):
        returned = Returned(place.parents[name.count("/")].resolve())
        live_files.note_live(returned, name, plane, id)
        returned.save()
