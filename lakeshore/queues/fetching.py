"""`q.fetch`: get a job's version of a file, from a control plane or from the worker's root directory."""

from __future__ import annotations

import contextlib
import logging
import os
import posixpath
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

from lakeshore.base import homes
from lakeshore.base.text import some
from lakeshore.context import current
from lakeshore.errors import DispatchError, job_not_found
from lakeshore.job_files import kept
from lakeshore.keys import KeyNotFound, inside, join
from lakeshore.operations.stored import StoredFacts, key_of
from lakeshore.outputs import finding
from lakeshore.outputs.entries import Entry, scan
from lakeshore.outputs.layout import Ledger
from lakeshore.outputs.writing import before_writing
from lakeshore.planes import files
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.remote import RemotePlane
from lakeshore.shipping.packs import unpack
from lakeshore.tracking.stamps import time_stamp_of
from lakeshore.wire.envelope import stored_envelope

if TYPE_CHECKING:
    from lakeshore.planes.http import HttpDispatch

_log = logging.getLogger("lakeshore.files")
_CLOCK_SECONDS: Final = 2.0
"""How far the times of files and those of the store may differ."""


def fetch(
    plane: Plane, id: str, key: str, dest: str | os.PathLike[str] | None, *, is_listed: bool = False
) -> Path:
    """Carry out `SyncQueue.fetch`. With `is_listed`, the caller knows that the file has this key."""
    data = plane.envelope(id)
    if data is None:
        raise job_not_found(id, "fetch")
    envelope = stored_envelope(data)
    prefix = "" if envelope is None else envelope.prefix
    cfg = {} if envelope is None else envelope.cfg
    has_list = ("standby" in cfg or ("record" in cfg and "files" not in cfg)) and not is_listed
    full = prefix if has_list and key == "." else join(prefix, key, "key")
    remote = capabilities(plane).remote
    if remote is None or (has_list and kept.find(id, full) is not None):
        return _fetch_local(plane, id, key, full, dest)
    target = homes.private("files") / files.job_key(id, full) if dest is None else _target_of(dest, full)
    row = plane.get(id) if has_list and "standby" in cfg else None
    if row is not None and row["state"] == "running" and not _is_published(remote, id, full):
        from lakeshore.queues.live_fetching import fetch_live  # it loads shipping

        # The directory of the final versions must not get files that the job removes before its end.
        place = target if dest is not None else homes.private("running-files") / files.job_key(id, full)
        if fetch_live(remote, row, key, place, may_be_in_project=dest is not None):
            return place
    if has_list and _fetch_written(remote, StoredFacts.of(plane, id), prefix, full, target):
        return target
    if not full or not files.fetch(remote, files.JOBS, files.job_key(id, full), target):
        row = plane.get(id)
        state = "gone" if row is None else row["state"]
        raise KeyNotFound(
            f"job {id!r} ({state}) has no stored file with the key {key!r}. A job's output files are "
            "uploaded when the job succeeds. A file is uploaded earlier only if the job function yields "
            "its key. Check that the key is correct, that the job has passed it to run.write, and that the "
            "job's worker is connected to this server."
        )
    return target


def _is_published(remote: RemotePlane, id: str, full: str) -> bool:
    """Return whether a job has uploaded a key of `run.write`. No other file is stored for `run.read` too."""
    if not full or remote.describe_file(files.JOBS, files.job_key(id, full)) is None:
        return False
    reader = cast("HttpDispatch", remote)._reading_for(id)
    return reader.describe_file(files.FILES, full) is not None


def _fetch_written(remote: RemotePlane, stored: StoredFacts, prefix: str, full: str, target: Path) -> bool:
    """Download what a job wrote at or below a path in its owner's directory. Return False if nothing."""
    if full in stored.keys:  # it came from `run.write`
        return False
    places = {}
    lacking = []
    for file in stored.written:
        key = posixpath.join(prefix, key_of(file.name))
        if full and not f"{key}/".startswith(f"{full}/"):
            continue
        if not file.content:
            lacking.append(file.name)
        elif key == full:
            places[file.name] = target
        else:  # the name must not lead elsewhere
            places[file.name] = target / join("", key.removeprefix(f"{full}/"), "key")
    is_found = {}
    for name, data in unpack(stored, places):
        is_found[name] = data is not None
        if data is not None:
            _replace(places[name], data)
    for name in places.keys() - is_found.keys():
        key = files.job_key(stored.id, stored.full_key(name, prefix))
        is_found[name] = files.fetch(remote, files.JOBS, key, places[name])
    fetched = [name for name in places if is_found[name]]
    lost = [name for name in places if not is_found[name]]
    if lost:
        text = f"the server's storage has lost {some(lost)} of job {stored.id}. A backup may have it"
        if not fetched:
            raise KeyNotFound(f"{text}.")
        _log.warning("%s", text)
    if fetched and lacking:
        _log.warning("%s was not stored with job %s, and stays on its worker", some(lacking), stored.id)
    if fetched and stored.is_shared:
        _log.warning(
            "another job ran in the same directory as job %s. If both wrote %s, this may be the other job's "
            "version. To keep each job's version, use different names",
            stored.id,
            some(fetched),
        )
    return bool(fetched)


def _replace(path: Path, data: bytes) -> None:
    draft = path.with_name(f".fetching-{os.urandom(8).hex()}")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        draft.write_bytes(data)
        draft.replace(path)
    except OSError as error:
        with contextlib.suppress(OSError):
            draft.unlink()
        raise DispatchError(f"cannot write {str(path)!r} ({error.strerror}). Choose another place.") from None


def _fetch_local(plane: Plane, id: str, key: str, full: str, dest: str | os.PathLike[str] | None) -> Path:
    path = _path_of(plane, id, key, full)
    if dest is None:
        return path
    target = _target_of(dest, full)
    if target.exists() and target.samefile(path):
        return target
    for root in target.parents:  # the destination may be the only copy of another job's version
        before_writing(root, target.relative_to(root).as_posix())
    copied = None
    while copied != path:  # the path changes if another job has taken the key during the copy
        _copy(path, target)
        copied = path
        path = _path_of(plane, id, key, full)
    if path.is_dir() and (others := sorted(_files_in(target) - _files_in(path))):
        _log.warning(
            "%s still has %s, which job %s did not write. To get only that job's files, fetch them into a "
            "new directory",
            target,
            some(others),
            id,
        )
    return target


def _files_in(folder: Path) -> set[str]:
    return {entry.name.removeprefix("./") for entry in scan(folder, ".") if entry.kind != "folder"}


def _copy(path: Path, target: Path) -> None:
    if target.exists() and target.samefile(path):
        return
    if path.is_dir():
        shutil.copytree(path, target, dirs_exist_ok=True)
    else:
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, target)


def _path_of(plane: Plane, id: str, key: str, full: str) -> Path:
    if key == ".":
        if path := kept.find(id, full):
            return path
        raise KeyNotFound(f"job {id!r} has kept no files in its directory. Name a key of run.write instead.")
    root = current().root
    inside(root, full, "key", key)
    row = plane.get(id)
    if row is None:
        raise job_not_found(id, "fetch")
    is_first_attempt = row["fence"] <= 1  # otherwise this root may have the files of an earlier one
    if is_first_attempt and (path := finding.find(Ledger(root), id, row["fence"], full)):
        return path
    stored = StoredFacts.of(plane, id)
    if stored.root is not None and stored.ledger is not None:
        ledger = Ledger(Path(stored.root), Path(stored.ledger))
        if not ledger.root.exists():  # the project may have moved to another disk
            ledger = Ledger(root, ledger.folder)
        if path := finding.find(ledger, id, row["fence"], full):
            return path
    if not is_first_attempt and (path := finding.find(Ledger(root), id, row["fence"], full)):
        return path
    if path := kept.find(id, full):
        return path
    if stored.area is not None:
        from lakeshore.shipping.own_folders.loading import kept_version  # only the cells of a sweep need it

        if path := kept_version(stored.area, id, full):
            return path
    path = root / full
    if not path.exists():
        raise KeyNotFound(
            f"output file {key!r} of job {id!r} not found at {str(path)!r}. Without a control plane, "
            "output files stay in the worker's root directory. If the worker uses a different root "
            "directory than this process, call fetch() inside `with scope('', root=WORKER_ROOT):`, where "
            "WORKER_ROOT is the worker's root directory."
        )
    _check_unrecorded(row, stored, root, key, full)
    return path


def _check_unrecorded(row: JobRow, stored: StoredFacts, root: Path, key: str, full: str) -> None:
    """Raise if a file that the root has no record of is known not to be the job's, and warn if it may not be.

    The job ran under an earlier release, or wrote the file without `run.write`, or only passed its key on.
    """
    id = row["id"]
    path = root / full
    version = stored.key_versions.get(full)
    if version is not None and row["finished_at"]:
        if not Entry(full, "file", *version).is_at(path):
            raise finding.gone(id, key, path)
        return
    if stored.keys.get(full) not in (None, path.stat().st_size):
        raise finding.gone(id, key, path)
    modified_at = max((entry.modified_ns / 1e9 for entry in scan(root, full)), default=0.0)
    is_newer = modified_at > (row["finished_at"] or modified_at)
    is_returned = full in stored.keys or key.encode() in bytes(row.get("result") or b"")
    is_passed_on = is_returned and modified_at < (row["started_at"] or 0.0) - _CLOCK_SECONDS
    if finding.is_recorded(root, full):
        if is_newer or not is_returned:
            raise KeyNotFound(
                f"job {id!r} ({row['state']}) has no version of {key!r}: the file {str(path)!r} is the "
                f"output of another job. To get the latest version of any job, call run.read({key!r})."
            )
    elif modified_at > (row["finished_at"] or modified_at) + _CLOCK_SECONDS:
        _log.warning(
            "%s was changed after job %s had finished, so it may not be that job's version", path, id
        )
    elif not (full in stored.keys or is_passed_on or _is_output_of_cell(stored, path)):
        _log.warning("there is no record that job %s wrote %s, so it may be another job's version", id, path)


def _is_output_of_cell(stored: StoredFacts, path: Path) -> bool:
    """Return whether a file is as the job's cell has left it."""
    use = stored.uses.get(str(path))
    now = time_stamp_of(str(path))
    if use is None or use.kind != "output" or use.stamp is None or now is None:
        return False
    return now.has_size_and_time_of(use.stamp)


def _target_of(dest: str | os.PathLike[str], full: str) -> Path:
    """Return the target path for `dest`, which names either the file itself or its directory."""
    text = os.fspath(dest)
    path = Path(text).expanduser().absolute()
    target = path / Path(full).name if text.endswith(("/", os.sep)) or path.is_dir() else path
    lowest = next(folder for folder in target.parents if folder.exists())
    if not lowest.is_dir():
        raise ValueError(
            f"fetch: cannot write to the destination {text!r}, because {str(lowest)!r} is a file. Choose "
            "another path."
        )
    return target
