"""Keep a control plane from deleting a job while this machine has a placeholder for one of its files.

The job's stored copy may be the only content of such a placeholder. A *hold* is a pair of tags on the job
(see `lakeshore.planes.unfetched`), and a directory of *witnesses* on this machine::

    LAKESHORE_HOME/returned/holds/PLANE/JOB/INODE

A witness is a hard link to a placeholder. Its number of links tells a placeholder that was deleted from one
that was renamed, or has moved with its project. Where no such link is possible, the witness is a file with
the placeholder's `_Place`.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import time
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore import settings
from lakeshore.base import homes, posix
from lakeshore.base.text import some
from lakeshore.errors import DispatchError, PlaneUnavailable, UnknownInvocation
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.place import short_id
from lakeshore.planes.unfetched import HOLDER_PREFIX, UNFETCHED_TAG
from lakeshore.shipping.returned import HostFile, has_pending, read_pending, state_of, update_pending
from lakeshore.shipping.standby import is_control_plane

_PATIENCE_SECONDS: Final = 5.0
_RETRY_SECONDS: Final = 60.0
"""How long a server that has not answered is left alone, so that an offline laptop's cells do not wait."""
_TRUSTED_SECONDS: Final = 3600.0
"""How long a hold counts as placed. A backup that has been restored since may lack it."""
_MOST_LISTED: Final = 1000
_UNPROTECTED: Final = (
    "the server cannot keep job {ids} for the files that have not been downloaded yet ({why}). Pruning would "
    "delete them, so download them with %lakeshore fetch"
)

_placed_at: dict[Path, float] = {}
_retry_at: dict[Path, float] = {}


class _Place(NamedTuple):
    """The content of a witness that is no link: where a placeholder was last seen, and its target."""

    project: str
    path: str
    link: str


def update_holds(plane: Plane, pending: Iterable[HostFile] | None = None) -> list[str]:
    """Hold the jobs of this machine's placeholders, and release the others. Return warnings for the user.

    This makes no request unless a hold is due to change. A caller that has read the `pending` files may pass
    them, and they may be outdated.
    """
    remote = capabilities(plane).remote
    if remote is None or not (has_pending() or _folder().exists()) or not is_control_plane(plane):
        return []
    holds = _Holds(remote.with_timeout(min(remote.timeout, _PATIENCE_SECONDS)), remote.url)
    try:
        return holds.update(read_pending().values() if pending is None else pending)
    except (OSError, ValueError):
        # Another process is releasing the same job, or the disk is full. The next call tries again.
        return []


class _Holds:
    """The holds of this machine on the jobs of one control plane."""

    def __init__(self, plane: Plane, url: str) -> None:
        self._plane = plane
        self._url = url
        self._folder = _folder() / short_id(url, getattr(plane, "namespace", ""))

    def update(self, pending: Iterable[HostFile]) -> list[str]:
        self._add_witnesses(pending)
        if time.monotonic() < _retry_at.get(self._folder, 0.0):
            return []
        try:
            if self._release_unwanted():  # another kernel may have just made a placeholder for such a job
                self._add_witnesses(read_pending().values())
            return self._place_due()
        except PlaneUnavailable:
            _retry_at[self._folder] = time.monotonic() + _RETRY_SECONDS
            return []

    def _jobs(self) -> list[Path]:
        return sorted(self._folder.glob("*"))

    def _add_witnesses(self, pending: Iterable[HostFile]) -> None:
        by_job = defaultdict[str, list[HostFile]](list)
        for file in pending:
            if file.origin.url == self._url:
                by_job[file.origin.job].append(file)
        for id, files in by_job.items():
            job = self._folder / id
            if _is_wanted(job) and _has_witness(job, files[-1]):  # a job may have thousands of placeholders
                continue
            for file in filter(_is_in_place, files):
                _add_witness(job, file)

    def _release_unwanted(self) -> bool:
        """Release the jobs whose placeholders are gone. Return whether there were any."""
        unwanted = [job for job in self._jobs() if not _is_wanted(job)]
        for job in unwanted:
            try:
                self._remove_tags(job.name)
            except PlaneUnavailable:
                raise
            except UnknownInvocation:
                pass
            except DispatchError:  # the token is no longer that of the job's owner
                _retry_at[self._folder] = time.monotonic() + _RETRY_SECONDS
                continue
            _placed_at.pop(job, None)
            shutil.rmtree(job, ignore_errors=True)
        if unwanted:
            with contextlib.suppress(OSError):  # other holds remain
                self._folder.rmdir()
                _folder().rmdir()
            update_pending()
        return bool(unwanted)

    def _remove_tags(self, id: str) -> None:
        tag = capabilities(self._plane).tag
        if _has_holder(tag(id, remove=[_own_tag()])):
            return
        if _has_holder(tag(id, remove=[UNFETCHED_TAG])):  # another machine has come in between
            tag(id, add=[UNFETCHED_TAG])

    def _place_due(self) -> list[str]:
        now = time.monotonic()
        due = [
            job for job in self._jobs() if job not in _placed_at or now > _placed_at[job] + _TRUSTED_SECONDS
        ]
        if not due:
            return []
        try:
            warnings = self._add_tags([job.name for job in due])
        except PlaneUnavailable:
            raise
        except DispatchError as error:
            warnings = [_warning([job.name for job in due], str(error))]
        _placed_at.update(dict.fromkeys(due, now))
        return warnings

    def _add_tags(self, ids: list[str]) -> list[str]:
        tags = [UNFETCHED_TAG, _own_tag()]
        held = {row["id"] for row in self._plane.invocations(tags=tags, limit=_MOST_LISTED)}
        warnings = []
        for id in sorted(set(ids) - held):
            try:
                capabilities(self._plane).tag(id, add=tags)
            except PlaneUnavailable:
                raise
            except UnknownInvocation:  # a use of the placeholder explains this
                pass
            except DispatchError as error:
                warnings.append(_warning([id], str(error)))
        return warnings


def _folder() -> Path:
    return settings.home() / "returned" / "holds"


def _warning(ids: list[str], why: str) -> str:
    return _UNPROTECTED.format(ids=some(ids), why=why.removesuffix("."))


def _has_holder(tags: list[str]) -> bool:
    return any(tag.startswith(HOLDER_PREFIX) for tag in tags)


def _own_tag() -> str:
    """Return the tag of this LAKESHORE_HOME, which several machines may share."""
    file = settings.home() / "returned" / "holder"
    if not file.exists():
        posix.write_atomically(file, secrets.token_hex(4).encode(), suffix=f".{os.getpid()}")
    return f"{HOLDER_PREFIX}{file.read_text()}"


def _is_in_place(file: HostFile) -> bool:
    return state_of(file.path) == file.link


def _witness_of(job: Path, file: HostFile) -> Path:
    return job / str(os.lstat(file.path).st_ino)


def _has_witness(job: Path, file: HostFile) -> bool:
    return _is_in_place(file) and os.path.lexists(_witness_of(job, file))


def _add_witness(job: Path, file: HostFile) -> None:
    witness = _witness_of(job, file)
    if os.path.lexists(witness):
        return
    homes.private("returned")
    job.mkdir(parents=True, exist_ok=True)
    try:
        os.link(file.path, witness, follow_symlinks=False)
    except FileExistsError:  # another kernel was first
        pass
    except (OSError, NotImplementedError):  # the project is on another disk
        _write_place(witness, _Place(file.project, file.path, file.link))


def _is_wanted(job: Path) -> bool:
    """Return whether a placeholder of a job may still exist."""
    absent: dict[Path, _Place] = {}
    with contextlib.suppress(FileNotFoundError), os.scandir(job) as witnesses:
        for witness in map(Path, witnesses):
            if witness.is_symlink():
                if witness.lstat().st_nlink > 1:
                    return True
                continue
            place = _Place(*json.loads(witness.read_bytes()))
            # A project that is absent may have moved, or its disk may be unmounted.
            if state_of(place.path) == place.link or not Path(place.project).is_dir():
                return True
            absent[witness] = place
    return _follow_renames(absent)


def _follow_renames(absent: dict[Path, _Place]) -> bool:
    """Look for placeholders elsewhere in their projects, note their places, and return whether any exists."""
    paths: dict[str, str] = {}
    for project in {place.project for place in absent.values()}:
        for folder, _, names in os.walk(project):
            links = filter(Path.is_symlink, (Path(folder, name) for name in names))
            paths |= {state_of(path): str(path) for path in links}
    moved = {witness: place for witness, place in absent.items() if place.link in paths}
    for witness, place in moved.items():
        _write_place(witness, place._replace(path=paths[place.link]))
    return bool(moved)


def _write_place(witness: Path, place: _Place) -> None:
    draft = witness.parents[3] / f"witness.{os.getpid()}"  # any entry of a job's directory is a witness
    draft.write_text(json.dumps(place))
    draft.replace(witness)
