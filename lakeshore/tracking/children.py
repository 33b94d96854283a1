"""Collect what the Python processes that a cell starts or forks report about their files."""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from lakeshore.base import own_copy, posix
from lakeshore.base.processes.identity import exists
from lakeshore.tracking import accesses
from lakeshore.tracking.startup import sitecustomize

_STARTUP: Final = Path(sitecustomize.__file__).parent
_PIECE_BYTES: Final = 1 << 20


@functools.cache
def reports_path() -> Path:
    """Return where this process's children report. It stays the same, since a pool may serve many cells."""
    folder = posix.private_folder("reports")
    for left in folder.iterdir():  # by jobs that were killed
        if left.name.isdigit() and not exists(int(left.name)):
            left.unlink(missing_ok=True)
    path = folder / str(os.getpid())
    posix.after_fork(functools.partial(_report_from_fork, str(path)))
    return path


@functools.cache  # a process that is forked again keeps its hook
def _report_from_fork(path: str) -> None:
    sitecustomize.Reporter(path).install()


class Children:
    """The reports during one cell."""

    def __init__(self) -> None:
        self._path = reports_path()
        self._path.unlink(missing_ok=True)
        self._file = os.open(self._path, os.O_RDONLY | os.O_CREAT, 0o600)
        self._unfinished = b""
        self.prepare_environment()

    def prepare_environment(self) -> None:
        """Make Python programs report. The cell does not see this in `os.environ`, and may undo it there."""
        startup = str(own_copy.path_of(_STARTUP))
        os.putenv("PYTHONPATH", os.pathsep.join(filter(None, [startup, os.environ.get("PYTHONPATH")])))
        os.putenv(sitecustomize.VARIABLE, str(self._path))

    def reports(self) -> Iterator[tuple[str, str]]:
        """Yield the kind and the subject of each new report. The kinds include those of `Access`."""
        while self._file >= 0 and (piece := os.read(self._file, _PIECE_BYTES)):
            fields = (self._unfinished + piece).split(b"\0")
            n_complete = (len(fields) - 1) // 2 * 2
            self._unfinished = b"\0".join(fields[n_complete:])
            texts = map(os.fsdecode, fields[:n_complete])
            for kind, subject in zip(texts, texts, strict=True):
                yield from accesses_in(kind, subject)

    def close(self) -> None:
        """Stop the reports, and restore the environment."""
        file, self._file = self._file, -1  # its number may soon be that of another file
        os.close(file)
        self._path.unlink(missing_ok=True)
        for name in ("PYTHONPATH", sitecustomize.VARIABLE):
            if name in os.environ:
                os.putenv(name, os.environ[name])
            else:
                os.unsetenv(name)


def accesses_in(kind: str, subject: str) -> Iterator[tuple[str, str]]:
    """Yield the accesses in one report. That of `open` has its flags as the kind."""
    if not kind.isdigit():
        yield kind, subject
        return
    found = accesses.accesses_of(int(kind))
    if found == ["read"] and subject.endswith(".pyc"):
        with contextlib.suppress(ValueError):  # it is not in a cache
            subject = importlib.util.source_from_cache(subject)
    for access in found:
        yield access, subject
