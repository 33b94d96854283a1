"""How panels read a plane: journals as events, and one thread or one request for all panels of a plane.

A SQLite plane responds immediately, so each panel reads it directly. Other planes may take seconds, so a
`PlaneThread` reads them for all panels. If the plane is a control plane that supports batched reads, a
`BatchReader` also combines the reads into one request at a time.
"""

from __future__ import annotations

import contextvars
import math
import queue
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from lakeshore import wire
from lakeshore.base.caching import remember
from lakeshore.base.locks import Lock
from lakeshore.base.text import size
from lakeshore.errors import (
    DispatchError,
    LakeshoreError,
    NotSupported,
    PlaneUnavailable,
    WaitTimeout,
    WireError,
)
from lakeshore.notebook import job_refs
from lakeshore.notebook.panels.frame_buffer import FrameBuffer
from lakeshore.notebook.panels.turn_notes import TurnNotes
from lakeshore.notebook.render.values import clip
from lakeshore.operations.status import open_needs
from lakeshore.operations.summary import name_of
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import LOG_SUFFIX, Plane
from lakeshore.planes.sqlite import Dispatch
from lakeshore.wire.codecs import CONTENT_MARK
from lakeshore.wire.content import Opener, size_of
from lakeshore.worker.display import DISPLAY_LIMIT

LARGE_BYTES = 8 * 1024 * 1024
"""The largest value that a panel reads. For a larger value, the panel shows only the size."""
HOLD_SECONDS: Final = 1.0
"""How long a request waits for changes. This is also the maximum delay for a newly added journal."""
PAUSE_SECONDS: Final = 0.1
"""Minimum interval between requests. Panels are not redrawn more often than this."""
FORGET_SECONDS: Final = 5.0
"""A row or journal is dropped from the requests if no panel has read it for this long."""
WORKERS_SECONDS: Final = 1.9
AWAY_SECONDS: Final = 2.0
"""How long a request tries to reach the plane before the panels report that the plane is unavailable."""
_LEASE_SECONDS: Final = 5.0
"""How long before its lease expires a row is requested again."""
CACHED_BYTES = 1024 * 1024
"""Limit for each journal on the frames that were read, but are kept for a second panel."""
UNREAD_BYTES = 4 * 1024 * 1024
"""Limit for each journal on the frames that have not been read."""
NAMES_BYTES: Final = 40_000
"""Maximum total length of the names in one request."""
NEEDS_SHOWN: Final = 5
"""Maximum number of dependencies listed for a queued job."""
IDLE_SECONDS = 2.0
"""An idle `PlaneThread` exits after this long."""


class Cursor:
    """A position in one journal.

    Attributes
    ----------
    seq : int
        The number of the last frame that was read.
    start : int
        The number before the first frame of the last event. A cursor from there reads that event again.
    finished, behind : bool
        After `read`: whether the journal is complete, and whether reading stopped before the newest frame.
    gap : int
        How many frames were trimmed before they could be read.
    """

    def __init__(self, plane: Plane | BatchReader, journal: str, since: int = -1) -> None:
        self._plane = plane
        self._journal = journal
        self.seq = self.start = since
        self._most_bytes = DISPLAY_LIMIT + LARGE_BYTES if journal.endswith(LOG_SUFFIX) else LARGE_BYTES
        self._assembler = wire.Assembler()
        self._skipping = False
        self.finished = False
        self.behind = False
        self.gap = 0

    def read(self, deadline: float) -> Iterator[wire.Event | str]:
        """Yield events up to the newest frame or the deadline. A str explains an unreadable frame."""
        self.finished = False
        self.behind = False
        began = time.monotonic()
        with closing(self._frames()) as frames:
            for n, (seq, data) in enumerate(frames, 1):
                if n == 1:
                    # A plane fetches megabytes at once, and the next call fetches the unread part again.
                    # Decoding for at least as long as the fetch took keeps the cost of a backlog linear.
                    now = time.monotonic()
                    deadline = max(deadline, now + (now - began))
                if self.seq >= 0 and seq > self.seq + 1:
                    self.gap += seq - self.seq - 1
                    self._assembler.gap()
                self.seq = seq
                event = self._event(data)
                if event is not None:
                    yield event
                if n % 64 == 0 and time.monotonic() >= deadline:
                    self.behind = True
                    return

    def _frames(self) -> Generator[tuple[int, bytes]]:
        with suppress(WaitTimeout):  # more frames may follow
            try:
                yield from self._plane.journal_read(self._journal, since=self.seq, timeout=0)
            except NotSupported:
                if not self._journal.endswith(LOG_SUFFIX):  # a plane may have values, but no logs
                    raise
            self.finished = True

    def _event(self, data: bytes) -> wire.Event | str | None:
        try:
            # A frame is a msgpack array of four, so its second byte is its kind.
            kind = data[1] if data[:1] == b"\x94" else None
            if kind == wire.FrameKind.CHUNK and self._skipping:
                return None
            self._skipping = False
            if kind != wire.FrameKind.CHUNK:
                self.start = self.seq - 1
            if kind == wire.FrameKind.BEGIN:
                total = (wire.Frame.from_bytes(data).meta or {}).get("total")
                if isinstance(total, int) and total > self._most_bytes:
                    self._skipping = True
                    self._assembler = wire.Assembler()
                    return f"a value of {size(total)}, too large to show here"
            return self._assembler.feed(data, self._small_content() if CONTENT_MARK in data else None)
        except (WireError, DispatchError) as error:
            self._assembler = wire.Assembler()
            return f"a frame that cannot be read: {clip(str(error), 200)}"

    def _small_content(self) -> Opener:
        """Return a function that loads the content of one value, up to `LARGE_BYTES` in total."""
        room = LARGE_BYTES

        def opener(name: str) -> memoryview | None:
            nonlocal room
            room -= size_of(name)
            store = getattr(self._plane, "content_store", None)
            if store is None or room < 0:
                return None
            content: memoryview | None = store.load(name)
            return content

        return opener


class WaitNotes:
    """Notes on why a queued job has not started: dependencies, a limit or pause, SLURM, or other jobs.

    Attributes
    ----------
    is_about_allocation : bool
        Whether the notes say that a SLURM allocation is pending or has failed, which explains a missing
        worker.
    """

    def __init__(self, plane: Plane) -> None:
        self._plane = plane
        self._turn = TurnNotes(plane)
        self._read_at = -math.inf
        self._notes: list[str] = []
        self.is_about_allocation = False

    def of(self, row: Mapping[str, Any], *, names_running: bool) -> list[str]:
        """Return the notes for a queued job. They are cached for `WORKERS_SECONDS`, even across rows.

        With `names_running`, a note names the jobs that occupy the workers.
        """
        now = time.monotonic()
        if now - self._read_at > WORKERS_SECONDS:
            self._read_at = now
            self._notes = self._read(row, names_running=names_running)
        return self._notes

    def _read(self, row: Mapping[str, Any], *, names_running: bool) -> list[str]:
        self.is_about_allocation = False
        needs = open_needs(self._plane, row["id"])
        if needs:
            names = [
                f"{name_of(self._plane, need.id) or need.id} ({need.state})" for need in needs[:NEEDS_SHOWN]
            ]
            note = f"waiting for {', '.join(names)}"
            if len(needs) > len(names):
                note += f" and {len(needs) - len(names)} more"
            return [note]
        why = job_refs.why(self._plane, row)
        self.is_about_allocation = why.cause == "allocation"
        names_running = names_running and bool(why.running)
        notes = self._turn.position(row, why, even_if_next=names_running)
        if names_running:
            notes.append(self._turn.running(row, why))
        elif why.cause in ("allocation", "gpu", "own_workers", "old_workers"):
            notes.append(why.text)
        elif why.cause in ("paused", "limit", "rate"):
            notes.append(f"{why.text}; change this with `{why.command}`" if why.command else why.text)
        return notes


class PlaneThread:
    """The thread that reads one plane for all of its panels. It starts on demand and exits when idle."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._work: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    @property
    def idle(self) -> bool:
        """Whether the thread has exited."""
        return self._thread is None

    @property
    def n_waiting(self) -> int:
        """The number of panels waiting for their turn."""
        return self._work.qsize()

    def run(self, work: Callable[[], None]) -> None:
        """Queue `work`, which must not raise, to run in the thread."""
        with self._lock:
            self._work.put(work)
            if self._thread is None:
                self._thread = threading.Thread(
                    target=contextvars.Context().run, args=(self._run,), name="lakeshore-asks", daemon=True
                )
                self._thread.start()

    def _run(self) -> None:
        while True:
            try:
                work = self._work.get(timeout=IDLE_SECONDS)
            except queue.Empty:
                with self._lock:
                    if self._work.empty():
                        self._thread = None
                        return
                continue
            work()


@dataclass(slots=True)
class _Journal(FrameBuffer):
    """The cached frames of a journal. It is `live` once a response has covered it."""

    live: bool = False
    asked_at: float = field(default_factory=time.monotonic)

    def drop(self, since: int) -> None:
        """Drop frames that were already read until at most `CACHED_BYTES` remain."""
        while self.size_bytes > CACHED_BYTES and self.frames and self.frames[0][0] <= since:
            self.pop()


@dataclass(slots=True)
class _Row:
    version: int | None = None
    row: dict[str, Any] | None = None
    asked_at: float = field(default_factory=time.monotonic)
    read_at: float = 0.0

    def known_version(self) -> int | None:
        """Return the version, or None to get the row again, since a renewed lease changes no version."""
        expires_at = (self.row or {}).get("lease_expires_at") or math.inf
        is_expiring = expires_at < time.time() + _LEASE_SECONDS
        if is_expiring and time.monotonic() > self.read_at + HOLD_SECONDS:
            return None
        return self.version


class BatchReader:
    """Reads the rows and journals of a control plane for all panels, with one request at a time.

    A background thread follows whatever panels request twice within `FORGET_SECONDS`. Everything else is read
    directly from the plane.
    """

    def __init__(self, plane: Any) -> None:
        self._plane = plane
        self._quick = plane.with_timeout(AWAY_SECONDS)
        self._lock = Lock()
        self._journals: dict[str, _Journal] = {}
        self._rows: dict[str, _Row] = {}
        self._asked_at: dict[str, float] = {}
        self._workers: dict[str | None, tuple[float, list[dict[str, Any]]]] = {}
        self._thread: threading.Thread | None = None
        self.fault: PlaneUnavailable | None = None
        self.supported = True
        self._round_trip = 0.0

    @property
    def content_store(self) -> Any:
        """The plane's content store, with a short timeout."""
        return self._quick.content_store

    @property
    def idle(self) -> bool:
        """Whether the thread has exited."""
        return self._thread is None

    def get(self, inv_id: str) -> dict[str, Any] | None:
        """Return a recent copy of a row. Raise `PlaneUnavailable` if the control plane does not respond."""
        with self._lock:
            entry = self._rows.get(inv_id)
            if entry is not None:
                entry.asked_at = time.monotonic()
                if self.fault is not None:
                    raise self.fault
                if entry.version is not None:
                    return None if entry.row is None else dict(entry.row)
            elif self._is_repeated(inv_id):
                self._rows[inv_id] = _Row()
                self._start()
        began = time.monotonic()
        row: dict[str, Any] | None = self._plane.get(inv_id)
        self._round_trip = min(time.monotonic() - began, 1.0)
        return row

    def forget(self, inv_id: str) -> None:
        """Drop a cached row that this process has changed, so that the next read goes to the plane."""
        with self._lock:
            self._rows.pop(inv_id, None)

    def workers(self, queue: str | None = None) -> list[dict[str, Any]]:
        """Return the workers of a queue, at most `WORKERS_SECONDS` old."""
        at, workers = self._workers.get(queue, (0.0, []))
        if not at or time.monotonic() - at > WORKERS_SECONDS:
            workers = self._plane.workers(queue)
            self._workers[queue] = time.monotonic(), workers
        return workers

    def journal_read(
        self, inv_id: str, *, since: int = -1, timeout: float | None = 0
    ) -> Generator[tuple[int, bytes]]:
        """Yield the frames after `since` without waiting. Raise `WaitTimeout` if more frames may follow."""
        with self._lock:
            journal = self._journals.get(inv_id)
            live = False
            if journal is not None:
                journal.asked_at = time.monotonic()
                if self.fault is not None:
                    raise self.fault
                live = journal.live and since >= journal.cursor
                if live:
                    journal.drop(since)
                    frames = [frame for frame in journal.frames if frame[0] > since]
                    finished = journal.is_finished
        if live:
            yield from frames
            if finished:
                return
            raise WaitTimeout(f"job {inv_id!r} has no new output yet")
        try:
            for seq, data in self._plane.journal_read(inv_id, since=since, timeout=0):
                since = seq
                yield seq, data
        except WaitTimeout:
            with self._lock:
                if journal is None and self._is_repeated(f"j/{inv_id}"):
                    self._journals[inv_id] = _Journal(since)
                    self._start()
            raise

    def _is_repeated(self, name: str) -> bool:
        """Return whether a panel recently requested the same name. The caller must hold the lock."""
        now = time.monotonic()
        before = self._asked_at.get(name)
        remember(self._asked_at, name, now, most=10_000)
        fits = sum(map(len, self._journals)) + sum(map(len, self._rows)) < NAMES_BYTES
        return self.supported and fits and before is not None and now - before < self._memory_seconds()

    def _memory_seconds(self) -> float:
        """Return `FORGET_SECONDS`, extended for a slow link, on which one turn of the panels takes longer."""
        return FORGET_SECONDS * (1 + 10 * self._round_trip)

    def _start(self) -> None:
        if self._thread is None or not self._thread.is_alive():  # Ctrl-C may have interrupted `start`
            self._thread = threading.Thread(target=self._run, name="lakeshore-watch", daemon=True)
            self._thread.start()

    def _run(self) -> None:
        try:
            while self._request():
                pass
        except NotSupported:
            self.supported = False
        except LakeshoreError:
            pass  # the next panel that reads the plane directly gets the error
        finally:
            with self._lock:
                self._journals.clear()
                self._rows.clear()
                self._thread = None
                self.fault = None

    def _request(self) -> bool:
        """Request the changes to all followed rows and journals. Return False if none are followed."""
        began = time.monotonic()
        with self._lock:
            for entries in (self._journals, self._rows):
                unused = [
                    name for name, entry in entries.items() if began - entry.asked_at > self._memory_seconds()
                ]
                for name in unused:
                    del entries[name]
            if not (self._journals or self._rows):
                return False
            cursors = {
                name: journal.position
                for name, journal in self._journals.items()
                if journal.size_bytes < UNREAD_BYTES
            }
            versions = {name: entry.known_version() for name, entry in self._rows.items()}
        try:
            news = self._quick.look(cursors, versions, hold=HOLD_SECONDS)
        except PlaneUnavailable as error:
            self.fault = error
            time.sleep(PAUSE_SECONDS)
            return True
        with self._lock:
            self.fault = None
            for name in cursors:
                journal = self._journals.get(name)
                if journal is not None:
                    journal.add(*news.journals.get(name, ([], journal.is_finished)))
                    journal.live = True
            for name, (version, row) in news.rows.items():
                if name in self._rows:
                    self._rows[name].version = version
                    self._rows[name].row = row
                    self._rows[name].read_at = time.monotonic()
        time.sleep(max(0.0, PAUSE_SECONDS - (time.monotonic() - began)))
        return True


_Shared = TypeVar("_Shared", BatchReader, PlaneThread)
_readers: dict[int, tuple[Any, BatchReader]] = {}
_threads: dict[int, tuple[Any, PlaneThread]] = {}
_lock = Lock()


def _of_plane(registry: dict[int, tuple[Any, _Shared]], plane: Any, make: Callable[[], _Shared]) -> _Shared:
    """Return the entry for a plane, creating it on first use. Remove the idle entries of other planes."""
    with _lock:
        for key, (other, entry) in list(registry.items()):
            if other is not plane and entry.idle:
                del registry[key]
        if id(plane) not in registry:
            registry[id(plane)] = plane, make()
        return registry[id(plane)][1]


def reader_of(plane: Plane) -> Plane | BatchReader:
    """Return the shared reader for a control plane, or the plane itself for other planes."""
    if capabilities(plane).remote is None:
        return plane
    return _of_plane(_readers, plane, lambda: BatchReader(plane))


def recover(plane: Plane) -> None:
    """After an outage, wait for the control plane with the normal timeout before a new panel reads it."""
    reader = reader_of(plane)
    if isinstance(reader, BatchReader) and reader.fault is not None:
        plane.workers()
        reader.fault = None


def thread_of(plane: Plane) -> PlaneThread | None:
    """Return the thread that reads a plane for all of its panels, or None for a SQLite plane."""
    if isinstance(plane, Dispatch):
        return None
    return _of_plane(_threads, plane, PlaneThread)
