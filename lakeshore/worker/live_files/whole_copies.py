"""Copy files that a running job may be writing, without ever taking half a file for a whole one.

A copy is whole if no process of the job had the file open for writing at some moment, and the file was the
same from before that moment until after the copy. A log is open for as long as its job runs. For a log, a
copy of its beginning will do, and is marked as such.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import IO, Final, NamedTuple

from lakeshore import settings
from lakeshore.base.file_version import FileVersion
from lakeshore.base.processes import tree
from lakeshore.planes.blobs import read_parts
from lakeshore.planes.live_requests import LiveFile

_TICK_SECONDS: Final = 0.02
"""How far file times may lag behind the clock. A write after this time changes a file's version."""
_SPARE_BYTES: Final = 256 * 1024 * 1024
"""The space that a copy leaves for the job, in addition to that for the job's next version of the file."""
_LOG_SUFFIXES: Final = frozenset({".log", ".out", ".err", ".csv", ".tsv", ".jsonl", ".ndjson"})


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
