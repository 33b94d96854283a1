"""Share files between machines: jobs upload the files that they write to the control plane, by key.

The control plane stores each file once, under two names: its key, for `run.read` in later jobs, and the job's
id plus the key, for `q.fetch`. A directory is stored as an archive.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import shutil
import stat
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, cast
from urllib.parse import quote, unquote

from lakeshore import context
from lakeshore.errors import DispatchError, KeyContractError
from lakeshore.keys import join
from lakeshore.planes.blobs import read_parts
from lakeshore.planes.protocol import FILE, FOLDER
from lakeshore.shipping.git_trees.archive import Bounds, Entry, Names, pack, unpack

if TYPE_CHECKING:
    from lakeshore.planes.remote import RemotePlane

FILES: Final = "files"
"""The storage in which files are named by key. A later file replaces an earlier one with the same key."""
JOBS: Final = "jobs"
"""The storage in which files are named by the id of the job that wrote them, plus the key."""
_log = logging.getLogger("lakeshore.files")
_FOLDER_BOUNDS: Final = Bounds(bytes=1 << 40, ratio=2000, ratio_from=1 << 30)


def job_key(inv_id: str, full: str) -> str:
    """Return the key of a job's file in `JOBS`. `full` is the file's path relative to the root."""
    name = quote(inv_id, safe="")
    if name.startswith(".") or len(name) > 200:
        name = f"id-{hashlib.sha256(inv_id.encode('utf-8', 'surrogatepass')).hexdigest()}"
    return f"{name}/{full}"


def job_of(key: str) -> str | None:
    """Return the job id in a key of `JOBS`, or None if the key contains only a hash of the id."""
    name = key.partition("/")[0]
    id = unquote(name)
    return id if id and not id.startswith("id-") and job_key(id, "") == f"{name}/" else None


def publish(
    plane: RemotePlane, inv_id: str, fence: int, root: Path, keys: Iterable[str] | Mapping[str, Path]
) -> None:
    """Upload a job's files. Their keys are paths relative to `root`, unless they map to other paths.

    Raises
    ------
    ClaimLost
        If the claim with this fence is no longer current. The files of the next attempt are not changed.
    KeyContractError
        If a file is missing, is a pipe, socket or device, or is a symlink that leads outside the root.
    DispatchError
        If a file is too large or changes during the upload, or a directory contains a link or special file.
    PlaneUnavailable
        If the control plane does not respond.
    """
    for full in keys:
        path = keys[full] if isinstance(keys, Mapping) else root / full
        context.check_links(root, full, path, full)
        with _opened(path, full) as (file, media):
            size, digest = _measured(file)
            claim = (inv_id, fence)
            plane.put_file(JOBS, job_key(inv_id, full), file, size, digest, media, claim=claim)
            plane.put_file(FILES, full, file, size, digest, media, claim=claim)


def attach(plane: RemotePlane, inv_id: str, fence: int, path: Path, full: str) -> None:
    """Upload a file for `q.fetch`, but not for `run.read`. This raises the same errors as `publish`."""
    with _plain(path, full) as file:
        plane.put_file(JOBS, job_key(inv_id, full), file, *_measured(file), FILE, claim=(inv_id, fence))


def put(plane: RemotePlane, path: Path, key: str, *, claim: tuple[str, int] | None = None) -> None:
    """Upload a file or directory under a key, for `run.read`. This raises the same errors as `publish`."""
    full = join("", key, "key")
    with _opened(path, full) as (file, media):
        plane.put_file(FILES, full, file, *_measured(file), media, claim=claim)


def bring(plane: RemotePlane, full: str, path: Path) -> bool:
    """Download the file with the key `full` to `path`, like `fetch`, and mark it as a downloaded copy.

    An existing copy that was modified after its download is renamed to ``.changed-<name>``.
    """
    if not context.is_changed(path):
        return fetch(plane, FILES, full, path, copy=True)
    aside = path.with_name(f".changed-{path.name[:50]}")
    _log.warning(
        "the file %r was downloaded to %r, and that copy was later modified. The modified copy was renamed "
        "to %r, and the original is being downloaded again. To avoid this, write only to paths that "
        "run.write() returns, not to paths that run.read() returns.",
        full,
        str(path),
        aside.name,
    )
    if aside.is_dir():
        shutil.rmtree(aside, ignore_errors=True)
    else:
        aside.unlink(missing_ok=True)
    with contextlib.suppress(FileNotFoundError):  # another job has just renamed it
        path.rename(aside)
    if not fetch(plane, FILES, full, path, copy=True):
        with contextlib.suppress(FileNotFoundError):
            aside.rename(path)
    return True


def fetch(plane: RemotePlane, storage: str, key: str, target: Path, *, copy: bool = False) -> bool:
    """Download a file or directory, then replace `target` with it. Return False if the key is not found.

    Parameters
    ----------
    copy : bool
        Mark the result as a downloaded copy, so that `lakeshore.context` detects changes. Defaults to False.

    Raises
    ------
    DispatchError
        If the download is damaged, or the directory of `target` is not writable.
    PlaneUnavailable
        If the control plane does not respond.
    """
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        begun = Path(tempfile.mkdtemp(prefix=".fetching-", dir=target.parent))
    except OSError as exc:
        why = exc.strerror or str(exc)
        raise DispatchError(
            f"cannot download the file {key!r} to the directory {str(target.parent)!r} ({why}). Choose "
            "another location."
        ) from None
    try:
        with (begun / "file").open("w+b") as file:
            media = plane.get_file(storage, key, file)
            if media is None:
                return False
            file.flush()
            if media == FOLDER:
                file.seek(0)
                (begun / "folder").mkdir()
                unpack(file, begun / "folder", _FOLDER_BOUNDS)
        stamp = context.stamped(begun / ("folder" if media == FOLDER else "file")) if copy else None
        if media != FOLDER:
            if copy and target.exists():  # a job has written the key during the download
                return True
            (begun / "file").replace(target)
        else:
            if not copy:  # a copy is fetched if it is missing, and another rank may be reading one by now
                with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                    target.rename(begun / "before")
            try:
                (begun / "folder").rename(target)
            except OSError:
                if not target.is_dir():  # otherwise another process has just downloaded it
                    raise
                return True
        if stamp is None:
            context.own(target)
        else:
            context.mark(target, stamp)
    finally:
        shutil.rmtree(begun, ignore_errors=True)
    return True


@contextlib.contextmanager
def _opened(path: Path, full: str) -> Iterator[tuple[BinaryIO, str]]:
    """Open the data to upload for a path: the file itself, or an archive of the directory."""
    if not path.is_dir():
        with _plain(path, full) as file:
            yield file, FILE
        return
    with tempfile.TemporaryFile(prefix="lakeshore-folder-") as archive:
        try:
            pack(_entries(path, full), archive, level=1)
        except ValueError as exc:
            raise DispatchError(f"cannot upload the directory for key {full!r}: {exc}") from None
        yield cast(BinaryIO, archive), FOLDER


def _entries(top: Path, full: str) -> Iterator[Entry]:
    names = Names()
    for here, folders, files in os.walk(top):
        folders.sort()
        for name in sorted((*folders, *files)):
            path = Path(here, name)
            relative = path.relative_to(top).as_posix()
            is_folder = path.is_dir() and not path.is_symlink()
            why = names.add(relative, folder=is_folder)
            if why is None and not is_folder and (path.is_symlink() or not path.is_file()):
                why = "is a link or a special file"
            if why is not None:
                raise DispatchError(
                    f"cannot upload the directory for key {full!r}, because its entry {relative!r} {why}. "
                    "Remove or rename that entry."
                )
            if is_folder:
                yield Entry(relative, folder=True)
            else:
                found = path.stat()
                yield Entry(relative, found.st_size, _parts(path, full), bool(found.st_mode & 0o100))


def _plain(path: Path, full: str) -> BinaryIO:
    """Open a regular file. Reject pipes and devices, because reading them may block forever."""
    try:
        file = os.fdopen(os.open(path, os.O_RDONLY | getattr(os, "O_NONBLOCK", 0)), "rb")
    except OSError as exc:
        why = exc.strerror
    else:
        if stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            return file
        file.close()
        why = "it is a pipe, a socket or a device"
    raise KeyContractError(
        f"cannot store the job's output {str(path)!r} under key {full!r}: {why}. Write a regular file or a "
        "directory."
    )


def _parts(path: Path, full: str) -> Iterator[bytes]:
    with _plain(path, full) as file:
        yield from read_parts(file, None)


def _measured(file: Any) -> tuple[int, str]:
    file.seek(0)
    digest = hashlib.file_digest(file, "sha256")
    return file.tell(), digest.hexdigest()
