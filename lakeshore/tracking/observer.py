"""Record the files that a cell's job uses from Python, in its own process and in those that it starts.

C code and other programs report nothing. Of their files, only those that the cell names are known.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Iterator
from itertools import count
from typing import Any, Final, cast

from lakeshore.base.locks import RLock
from lakeshore.base.threads import in_background
from lakeshore.tracking import accesses, native
from lakeshore.tracking.accesses import Access
from lakeshore.tracking.children import Children
from lakeshore.tracking.places import Places
from lakeshore.tracking.reads import Reads

_POLL_SECONDS: Final = 0.05
_POLLS_PER_FLUSH: Final = 5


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
