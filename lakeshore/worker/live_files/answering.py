"""Answer one request for the files of a running job."""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import os
import posixpath
import re
import shutil
import stat
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import IO, Final, NamedTuple

from lakeshore import settings
from lakeshore.base.file_names import is_usable_path
from lakeshore.base.file_version import FileVersion
from lakeshore.base.processes import tree
from lakeshore.base.threads import in_background
from lakeshore.errors import DispatchError
from lakeshore.operations.frames import frames_so_far
from lakeshore.planes import live_requests
from lakeshore.planes.base import capabilities
from lakeshore.planes.blobs import read_parts
from lakeshore.planes.contract import Claimed, Plane
from lakeshore.planes.files import JOBS, job_key
from lakeshore.planes.live_requests import Answer, LiveFile
from lakeshore.planes.remote import RemotePlane
from lakeshore.shipping.hidden import is_hidden
from lakeshore.shipping.manifest import MODEST_FILES
from lakeshore.wire.envelope import stored_envelope
from lakeshore.worker import job_folder
from lakeshore.worker.live_files.offer import Offer, offer_of

_log = logging.getLogger("lakeshore.worker")
_OUTAGE_SECONDS: Final = 30.0
_PATIENCE_SECONDS: Final = 3.0
"""How long the worker waits for a job to begin, and for it to finish writing a file."""
_PAUSE_SECONDS: Final = 0.1
_MOST_OPEN: Final = 64
_WILDCARD: Final = re.compile(r"[^/]*[*?\[].*", re.DOTALL)
_NO_OFFER: Final = "the job is just starting or ending, or is of a kind that stores no files"
_REWRITING: Final = "the job is writing it at this moment, so a copy would be incomplete. Try again shortly"
_TICK_SECONDS: Final = 0.02
"""How far file times may lag behind the clock. A write after this time changes a file's version."""
_SPARE_BYTES: Final = 256 * 1024 * 1024
"""The space that a copy leaves for the job, in addition to that for the job's next version of the file."""
_LOG_SUFFIXES: Final = frozenset({".log", ".out", ".err", ".csv", ".tsv", ".jsonl", ".ndjson"})


def answer(plane: Plane, claimed: Claimed, tag: str) -> None:
    """Upload the files that a request names, and post the outcome."""
    remote = capabilities(plane).remote
    if remote is None:
        return
    try:
        _Request(remote.with_timeout(_OUTAGE_SECONDS), claimed, tag).run()
    except Exception:  # noqa: BLE001 - a request must never fail a job
        _log.exception("could not answer a request for the files of job %s", claimed.id)


class _Request:
    def __init__(self, plane: RemotePlane, claimed: Claimed, tag: str) -> None:
        self._plane = plane
        self._claimed = claimed
        self._tag = tag
        self._cursor = -1
        self._patterns: list[str] = []
        self._is_over = False
        self._files: list[LiveFile] = []
        self._problems: dict[str, str] = {}

    def run(self) -> None:
        self._read()
        if self._is_over or not self._patterns:  # a client that was killed has left its tag
            return
        live_requests.post(self._plane, self._tag, live_requests.WORKING)
        with in_background(self._keep_in_touch, "lakeshore-fetch"):
            own_folder = self._own_folder()
            if own_folder is None:
                self._send_files()
        found = Answer(self._files, self._problems, own_folder)
        live_requests.post(self._plane, self._tag, live_requests.ANSWER, found._asdict())

    def _read(self) -> None:
        for seq, frame in frames_so_far(self._plane, live_requests.topic_of(self._tag), self._cursor):
            self._cursor = seq
            message = json.loads(bytes(frame))
            if seq == 0:  # any member can post to a topic, but only the owner knew its name at first
                self._patterns = [posixpath.normpath(each) for each in message[live_requests.WANTED]]
            self._is_over |= live_requests.ABANDONED in message or live_requests.ANSWER in message

    def _keep_in_touch(self, is_done: threading.Event) -> None:
        while not is_done.wait(live_requests.WORKING_SECONDS):
            with contextlib.suppress(DispatchError):  # the upload meets the same outage
                live_requests.post(self._plane, self._tag, live_requests.WORKING)
                self._read()

    def _own_folder(self) -> str | None:
        """Return the submitter's directory if the job runs there."""
        envelope = stored_envelope(self._claimed.envelope)
        if envelope is None or offer_of(self._claimed) or job_folder.displacement_of(envelope) is not None:
            return None
        place = envelope.cfg.get("standby") or envelope.cfg.get("origin") or {}
        return place.get("folder")

    def _send_files(self) -> None:
        deadline = time.monotonic() + _PATIENCE_SECONDS
        while (offer := offer_of(self._claimed)) is None and time.monotonic() < deadline:
            time.sleep(_PAUSE_SECONDS)
        if offer is None:
            self._problems = dict.fromkeys(self._patterns, _NO_OFFER)
            return
        names = self._choose(offer)
        deadline = time.monotonic() + _PATIENCE_SECONDS
        while (names := self._send_whole(offer.folder, names)) and not self._is_over:
            if time.monotonic() > deadline:
                break
            time.sleep(_PAUSE_SECONDS)
        self._problems |= dict.fromkeys(names, _REWRITING)

    def _choose(self, offer: Offer) -> list[str]:
        chosen: set[str] = set()
        for pattern in self._patterns:
            names = [name for name in _written(offer, pattern) if live_requests.matches(name, pattern)]
            chosen.update(names)
            if not names:
                self._problems[pattern] = _why_nothing(offer.folder, pattern)
        names = sorted(chosen, key=lambda name: (name.count("/"), name))
        too_many = f"one command gets at most {MODEST_FILES:,} files. Name fewer of them"
        self._problems |= dict.fromkeys(names[MODEST_FILES : MODEST_FILES + 1], too_many)
        return names[:MODEST_FILES]

    def _send_whole(self, folder: Path, names: list[str]) -> list[str]:
        """Upload files, and return those that were being rewritten."""
        claim = (self._claimed.id, self._claimed.fence)
        for start in range(0, len(names), _MOST_OPEN):
            for file, content in whole_copies(folder, names[start : start + _MOST_OPEN], self._problems):
                if self._is_over:
                    return []
                try:
                    key = job_key(self._claimed.id, file.key)
                    self._plane.put_file(JOBS, key, content, file.size_bytes, file.digest, claim=claim)
                except DispatchError as error:  # the other files would fail in the same way
                    self._problems |= dict.fromkeys(self._unsent(names), str(error).removesuffix("."))
                    return []
                self._files.append(file)
        return self._unsent(names)

    def _unsent(self, names: list[str]) -> list[str]:
        settled = {*self._problems, *(file.name for file in self._files)}
        return [name for name in names if name not in settled]


def _is_reachable(folder: Path, name: str) -> bool:
    """Return whether a path is in a job's directory, is not hidden, and has no link on its way."""
    is_inside = not name.startswith("/") and ".." not in name.split("/")
    return is_inside and not is_hidden(name) and (folder / name).resolve() == folder / name


def _written(offer: Offer, pattern: str) -> Iterator[str]:
    """Yield the files that the job has written, of those that may match a pattern."""
    start = pattern if os.path.lexists(offer.folder / pattern) else _WILDCARD.sub("", pattern).rstrip("/")
    if not _is_reachable(offer.folder, start):
        return
    paths = [offer.folder / start]
    for parent, folders, files in os.walk(offer.folder / start):
        folders[:] = [name for name in folders if not is_hidden(name)]
        paths += [Path(parent, name) for name in files if not is_hidden(name)]
    for path in paths:
        name = path.relative_to(offer.folder).as_posix()
        with contextlib.suppress(OSError):  # it does not exist, or has just been removed
            found = path.lstat()
            # The copy of an input keeps its time of modification, which another machine's clock has set.
            is_new = min(found.st_mtime_ns, found.st_ctime_ns) >= offer.since_ns
            if is_new and stat.S_ISREG(found.st_mode) and is_usable_path(name):
                yield name


def _why_nothing(folder: Path, pattern: str) -> str:
    if not _is_reachable(folder, pattern):
        return "it is hidden, is outside the job's directory, or is behind a link"
    if (folder / pattern).is_file():
        return "the job has not written it yet. It still has the version that this attempt started with"
    return "the job has written no files yet" if pattern == "." else "the job has not written it yet"


# Copy files that a running job may be writing, without ever taking half a file for a whole one. A copy is
# whole if no process of the job had the file open for writing at some moment, and the file was the same from
# before that moment until after the copy. A log is open for as long as its job runs. For a log, a copy of its
# beginning will do, and is marked as such.


class Copy(NamedTuple):
    """A version of a file, and a temporary file with its content."""

    file: LiveFile
    content: IO[bytes]


class _Opened(NamedTuple):
    """A file that stays readable even if the job replaces it, and its version when it was opened."""

    name: str
    source: IO[bytes]
    version: FileVersion


def whole_copies(folder: Path, names: list[str], problems: dict[str, str]) -> Iterator[Copy]:
    """Yield a copy of each of a few files that is not being rewritten. It lasts until the next one.

    A file that cannot be copied for another reason is added to `problems`.
    """
    with contextlib.ExitStack() as stack:
        opened = []
        for name in names:
            with _noting(problems, name):
                source = stack.enter_context(_open_plain(folder / name))
                opened.append(_Opened(name, source, _version_of(source)))
        time.sleep(_TICK_SECONDS)
        being_written = _open_for_writing()
        for each in opened:
            with contextlib.ExitStack() as copying:
                copy = None
                with _noting(problems, each.name):
                    content = copying.enter_context(tempfile.TemporaryFile(dir=settings.home()))
                    is_open = (each.version.device, each.version.inode) in being_written
                    copy = _copy(each, content, is_open=is_open)
                if copy is not None:
                    yield copy


@contextlib.contextmanager
def _noting(problems: dict[str, str], name: str) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError:
        problems[name] = "the job has just removed it"
    except OSError as error:
        problems[name] = f"the worker could not copy it ({error.strerror or error})"


def _open_plain(path: Path) -> IO[bytes]:
    """Open a file that may have become a link or a pipe since it was listed."""
    source = os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb", buffering=0)
    if not stat.S_ISREG(os.fstat(source.fileno()).st_mode):
        source.close()
        raise OSError("it is no regular file")
    return source


def _version_of(source: IO[bytes]) -> FileVersion:
    return FileVersion.of(os.fstat(source.fileno())).ignoring_status()


def _open_for_writing() -> set[tuple[int, int]]:
    """Return the device and the inode of each file that a descendant of the worker may be writing."""
    files = set()
    for path in tree.files_open_in(tree.descendants(), for_writing=True):
        with contextlib.suppress(OSError):  # it has just been removed
            found = Path(path).stat()
            files.add((found.st_dev, found.st_ino))
    return files


def _is_log(name: str) -> bool:
    """Return whether a name is that of a file that only grows, and whose beginning is of use."""
    path = PurePosixPath(name.lower())
    return (
        path.suffix in _LOG_SUFFIXES
        or "tfevents" in path.name
        or (path.suffix == ".txt" and "log" in path.stem)
    )


def _copy(opened: _Opened, content: IO[bytes], *, is_open: bool) -> Copy | None:
    """Copy a file, or return None if it is being rewritten."""
    name, source, version = opened
    size_bytes = version.portable.size_bytes
    may_grow = _is_log(name)
    if not may_grow and (is_open or _version_of(source) != version):
        return None
    if shutil.disk_usage(settings.home()).free < 2 * size_bytes + min(_SPARE_BYTES, 10 * size_bytes):
        raise OSError("its disk is too full")
    digest = _digest_of(source, size_bytes, content)
    is_whole = not is_open and _version_of(source) == version
    if digest is None or not (is_whole or (may_grow and _digest_of(source, size_bytes) == digest)):
        return None
    return Copy(LiveFile(name, *version.portable, digest, is_growing=not is_whole), content)


def _digest_of(source: IO[bytes], size_bytes: int, copy: IO[bytes] | None = None) -> str | None:
    """Return the SHA-256 of a file's first bytes, or None if it has fewer by now."""
    digest = hashlib.sha256()
    source.seek(0)
    for part in read_parts(source, size_bytes):
        digest.update(part)
        if copy is not None:
            copy.write(part)
    return digest.hexdigest() if source.tell() == size_bytes else None
