"""Observe what a cell's job reads and writes, whether Python, C code or another program does it."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import traceback
from collections.abc import Iterator
from itertools import count
from typing import Any, Final, cast

from lakeshore import settings
from lakeshore.analysis.modules import is_users_module
from lakeshore.base.locks import RLock
from lakeshore.base.threads import in_background
from lakeshore.ids import NEW_ID_EVENT
from lakeshore.tracking import accesses, inotify, native, network
from lakeshore.tracking.accesses import Access
from lakeshore.tracking.children import Children
from lakeshore.tracking.compared_folders import ComparedFolders
from lakeshore.tracking.places import Places
from lakeshore.tracking.reads import Reads
from lakeshore.tracking.watched_folders import WatchedFolders

_POLL_SECONDS: Final = 0.05
_POLLS_PER_FLUSH: Final = 5
_FOLLOWED: Final = ("read", "write", "append", "name")
_EVENTS: Final = frozenset(
    {"socket.getaddrinfo", "http.client.send", "socket.connect", *accesses.GLOBS, *accesses.COMMANDS}
)
_START_PROGRAMS: Final = frozenset(
    {"os", "subprocess", "asyncio", "threading", "concurrent", "pexpect", "IPython", "ipykernel", "lakeshore"}
)
"""The packages that start a program on behalf of their caller."""


@contextlib.contextmanager
def observing(reads: Reads, places: Places) -> Iterator[None]:
    """Record the accesses of the block in `reads`. If the observation fails, that is recorded instead."""
    observer = None
    with _unverified_on_error(reads), accesses.unobserved():
        observer = _Observer(reads, places)
    with contextlib.ExitStack() as stack:
        stack.enter_context(native.reporting())
        if observer is None:
            stack.enter_context(accesses.watching(reads.note))
        else:
            stack.enter_context(observer.running())
            stack.enter_context(accesses.watching_events(observer.on_event, _EVENTS))
            stack.enter_context(accesses.watching(observer.on_access))
        yield


@contextlib.contextmanager
def _unverified_on_error(reads: Reads) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001 - such as a full disk; the cell must run anyway
        reads.note_unverified(f"files that could not be observed ({type(error).__name__})")


class _Observer:
    """Combines the sources of one job's accesses, in the order in which they happened."""

    def __init__(self, reads: Reads, places: Places) -> None:
        self._reads = reads
        self._places = places
        self._lock = RLock()
        self._has_programs = False
        self._has_python_programs = False
        self._has_python_connections = False
        self._host = ""
        self._followed: set[str] = set()
        self._of_children: list[tuple[Access, str]] = []
        for pattern in places.patterns:
            reads.note_pattern(pattern)
        self._connections = network.Connections()
        self._children = Children()
        source = inotify.of_process() if settings.uses_inotify() else None
        self._folders: WatchedFolders | ComparedFolders
        if source is None:
            self._folders = ComparedFolders(places, reads)
        else:
            self._folders = WatchedFolders(source, places, reads)
        reads.refresh = self._poll
        reads.copying = self._copying

    @contextlib.contextmanager
    def _copying(self, path: str) -> Iterator[None]:
        with self._lock:
            self._poll()
            added = {path} - self._folders.unread
            self._folders.unread |= added
            try:
                yield
            finally:
                self._poll()
                self._folders.unread -= added

    def running(self) -> contextlib.AbstractContextManager[None]:
        """Collect the accesses that Python does not report, until the block ends."""
        return in_background(self._collect, "lakeshore-files")

    def _collect(self, is_done: threading.Event) -> None:
        with _unverified_on_error(self._reads), contextlib.ExitStack() as stack:
            stack.callback(self._children.close)
            stack.callback(self._finish)
            for n in count(1):
                is_last = is_done.wait(_POLL_SECONDS)
                self._poll()
                self._pass_on()
                if is_last or n % _POLLS_PER_FLUSH == 0:
                    self._check_connections()
                if is_last:
                    return
                if n % _POLLS_PER_FLUSH == 0:
                    self._reads.flush()

    def _finish(self) -> None:
        with self._lock, accesses.unobserved():
            self._folders.finish(counts_code=self._has_programs and not self._has_python_programs)

    def _poll(self) -> None:
        with self._lock, accesses.unobserved():
            # Children come first, since their reports show that an observed change is the job's own.
            for kind, subject in self._children.reports():
                self._take_report(kind, subject)
            self._folders.poll()

    def _take_report(self, kind: str, subject: str) -> None:
        if kind == "python":
            self._has_python_programs = True
        elif kind == "network":
            self._note_host(subject)
        elif not self._places.includes(subject):
            return
        elif kind in ("exists", "look"):
            self._reads.note_look(subject, exists=kind == "exists")
            self._of_children.append(("look", subject))
        else:
            access = cast("Access", kind)
            self._note(access, subject)
            self._of_children.append((access, subject))

    def _pass_on(self) -> None:
        """Give the children's accesses to the other listeners, such as the workspace on a host."""
        with self._lock:
            reported = self._of_children
            self._of_children = []
        for access, path in reported:
            accesses.report(access, path)

    def _check_connections(self) -> None:
        if not self._has_python_connections:  # which have been recorded under the names of their hosts
            with accesses.unobserved():
                for address in self._connections.new_peers():
                    self._note_host(address)

    def _note_host(self, host: str) -> None:
        self._reads.note_unverified(network.phrase_for(host))

    def _note(self, access: Access, path: str) -> None:
        self._reads.note(access, path)
        if access in _FOLLOWED and not path.endswith(".py"):
            self._folders.follow(path)
            self._followed.add(path.rpartition(os.sep)[0])

    def on_access(self, access: Access, subject: str) -> None:
        """Record one of Python's accesses, after those that preceded it."""
        if accesses.is_in_background():
            return
        if access in ("write", "append") and not subject.startswith(self._places.ignored):
            # No earlier event matters for these, and a loop may write thousands of files.
            is_followed = subject.rpartition(os.sep)[0] in self._followed
            if is_followed and (self._reads.has_written(subject) or self._reads.note_if_created(subject)):
                return
        if access == "entropy":
            self._reads.has_entropy = self._reads.has_entropy or not accesses.is_importing()
            return
        if subject == NEW_ID_EVENT:
            self._reads.note_unverified("the results of other jobs")
        with self._lock, accesses.unobserved():
            if access not in ("look", "setting", "import's setting"):
                self._poll()
            if access == "outside":  # the command is about to start
                self._folders.unread.clear()
            elif not subject.startswith(self._places.ignored):
                self._note(access, subject)

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Record a connection or a pattern, or prepare for a program."""
        if accesses.is_in_background():
            return
        if event == "socket.getaddrinfo":
            self._host = str(arguments[0])
        elif event == "http.client.send":  # the connection may be an earlier cell's
            self._note_host(arguments[0].host)
        elif event == "socket.connect" and network.is_internet(arguments[0]):
            self._has_python_connections = True
            self._note_host(self._host or arguments[1][0])
        elif event in accesses.GLOBS:
            folder, pattern = accesses.glob_of(event, arguments)
            if "*" in pattern and "**" not in pattern:  # otherwise it lists nothing, or more than `folder`
                self._reads.note_glob(folder, pattern)
        elif event in accesses.COMMANDS:
            self._before_command(accesses.texts_of(arguments[accesses.COMMANDS[event]]))

    def _before_command(self, arguments: list[str]) -> None:
        self._has_programs = True
        self._reads.has_commands |= _is_users_command()
        self._children.prepare_environment()
        with self._lock, accesses.unobserved():
            self._poll()
            # lakeshore reads the scripts among these before the command starts.
            self._folders.unread.update(accesses.named_in(arguments))
            for host in network.hosts_of_command(arguments):
                self._note_host(host)


def _is_users_command() -> bool:
    """Return whether the user's code is starting a program, rather than a library that probes the machine."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        name = str(frame.f_globals.get("__name__"))
        if name.partition(".")[0] not in _START_PROGRAMS:
            return is_users_module(name)
    return True  # IPython has a thread for the program of `%%bash`
