"""Record the files that a cell's job uses from Python, in its own process and in those that it starts.

C code and other programs report nothing. Of their files, only those that the cell names are known.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
import sys
import threading
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any, Final, cast

from lakeshore.base import own_copy, posix
from lakeshore.base.locks import RLock
from lakeshore.base.processes.identity import exists
from lakeshore.base.threads import in_background
from lakeshore.tracking import accesses, native
from lakeshore.tracking.accesses import Access
from lakeshore.tracking.places import Places
from lakeshore.tracking.reads import Reads
from lakeshore.tracking.startup import sitecustomize

_POLL_SECONDS: Final = 0.05
_POLLS_PER_FLUSH: Final = 5
_STARTUP: Final = Path(sitecustomize.__file__).parent
_PIECE_BYTES: Final = 1 << 20


@contextlib.contextmanager
def observing(reads: Reads, places: Places) -> Iterator[None]:
    """Record the accesses of the block in `reads`."""
    observer = None
    with contextlib.suppress(OSError), accesses.unobserved():  # such as a full disk; the cell must run anyway
        if sys.platform != "win32":  # the reports of children rely on the files of POSIX
            observer = _Observer(reads, places)
    with contextlib.ExitStack() as stack:
        stack.enter_context(native.reporting())
        if observer is None:
            stack.enter_context(accesses.watching(reads.note))
        else:
            stack.enter_context(in_background(observer.collect, "lakeshore-files"))
            stack.enter_context(accesses.watching_events(observer.on_command, accesses.COMMANDS))
            stack.enter_context(accesses.watching(observer.on_access))
        yield


class _Observer:
    """Combines the accesses of a job's process and of its children, in the order in which they happened."""

    def __init__(self, reads: Reads, places: Places) -> None:
        self._reads = reads
        self._places = places
        self._lock = RLock()
        self._of_children: list[tuple[Access, str]] = []
        self._children = Children()
        reads.refresh = self._poll

    def collect(self, is_done: threading.Event) -> None:
        """Collect the children's accesses, and send the record, until the cell has ended."""
        # The record only adds to a question, so the cell must not fail if it cannot be read or sent.
        with contextlib.suppress(Exception), contextlib.closing(self._children):
            for n in count(1):
                is_last = is_done.wait(_POLL_SECONDS)
                self._poll()
                self._pass_on()
                if is_last:
                    return
                if n % _POLLS_PER_FLUSH == 0:
                    self._reads.flush()

    def _poll(self) -> None:
        with self._lock, accesses.unobserved():
            for kind, path in self._children.reports():
                if not self._places.includes(path):
                    continue
                if kind in ("exists", "look"):
                    self._reads.note_look(path, exists=kind == "exists")
                    self._of_children.append(("look", path))
                else:
                    access = cast("Access", kind)
                    self._reads.note(access, path)
                    self._of_children.append((access, path))

    def _pass_on(self) -> None:
        """Give the children's accesses to the other listeners, such as the workspace on a host."""
        with self._lock:
            reported = self._of_children
            self._of_children = []
        for access, path in reported:
            accesses.report(access, path)

    def on_access(self, access: Access, subject: str) -> None:
        """Record one of Python's accesses, after those that preceded it."""
        if accesses.is_in_background() or subject.startswith(self._places.ignored):
            return
        with self._lock, accesses.unobserved():
            if access == "read":  # a child may have written the file, which is then no input
                self._poll()
            self._reads.note(access, subject)

    def on_command(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Prepare for a program, and record the files to which its shell sends output."""
        if accesses.is_in_background():
            return
        self._children.prepare_environment()
        for word, _ in accesses.redirections_in(accesses.texts_of(arguments[accesses.COMMANDS[event]])):
            path = accesses.absolute(word)
            if self._places.includes(path):
                self.on_access("write", path)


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
