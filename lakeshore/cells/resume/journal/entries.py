"""`CallLedger`: store finished calls in batches, each of them once, and read those of earlier attempts."""

from __future__ import annotations

import contextlib
import itertools
import json
import pickle
import time
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from lakeshore.base.locks import RLock
from lakeshore.base.text import plural
from lakeshore.cells.resume.aspects import Session
from lakeshore.cells.resume.files import paths
from lakeshore.cells.resume.journal.effects import Observer
from lakeshore.cells.resume.obstacles import NotKept
from lakeshore.cells.resume.pace import SHARE
from lakeshore.errors import DispatchError
from lakeshore.tracking import accesses
from lakeshore.worker.children.crashes import FINISHED_CALLS
from lakeshore.worker.sigterm_effects import watch

MOST_RESULT_BYTES: Final = 32 << 20
"""The size of one result. A batch is also stored once it has this size."""
_MOST_BYTES: Final = 4 << 30
"""The size of all results between two snapshots."""
_BATCH_SECONDS: Final = 5.0
"""The work that a crash may cost, unless snapshots are even closer together."""
_FILES: Final = "files of the journal"
_MOST_FILES: Final = 1000
_FREE_SECONDS: Final = 1.0
"""What the journal may take before its share limits it, since concurrent calls may all start at once."""


class SeriesId(NamedTuple):
    """What messages call a series, and how many of that name the cell has opened before."""

    name: str
    number: int


class Entry(NamedTuple):
    """A finished call.

    Attributes
    ----------
    key : bytes
        The digest of its inputs.
    outcome : bytes
        The pickle of its result and its output.
    files : dict
        The version of each file that it has read.
    random_before, random_after : dict
        For the global generators that it has drawn from, the digest of the old state and the new state.
    """

    key: bytes
    seconds: float
    outcome: bytes
    files: dict[str, str]
    random_before: dict[str, bytes]
    random_after: dict[str, Any]


@dataclass(slots=True)
class Earlier:
    """What earlier attempts have left of a series: its unused entries by key, and why calls are missing."""

    entries: dict[bytes, deque[Entry]] = field(default_factory=lambda: defaultdict(deque))
    reason: str | None = None


class CallLedger:
    """The entries of all series of a cell. Any thread may use it, within `working`.

    Attributes
    ----------
    interval : float
        How many seconds of finished calls make a batch.
    has_reconnected : bool
        Whether this attempt has used the network outside any series.
    kept_at : float or None
        The monotonic time at which a call was last recorded or answered.
    """

    def __init__(self, session: Session) -> None:
        self.session = session
        self.interval = min(session.interval, _BATCH_SECONDS)
        self.kept_at: float | None = None
        self.has_reconnected = False
        self.observer = Observer()
        self._taken: dict[SeriesId, Earlier] = {}
        self._files: dict[str, tuple[int, int]] = {}
        self._lock = RLock()
        self._started_at = time.monotonic()
        self._credit = _FREE_SECONDS
        self._earlier: dict[SeriesId, Earlier] | None = None
        self._batch: list[tuple[tuple[Any, ...], tuple[Any, ...] | str]] = []
        self._batch_seconds = 0.0
        self._batch_bytes = 0
        self._stored_bytes = 0
        self._n_answered: Counter[str] = Counter()

    @contextlib.contextmanager
    def working(self) -> Iterator[None]:
        """Do the journal's own work in the block, in one thread at a time, and count its processor time.

        The elapsed time would also count the turns of the other threads of a pool.
        """
        with self._lock, accesses.unobserved():
            began = time.thread_time()
            try:
                yield
            finally:
                if self.interval:  # otherwise, the user has asked for every call at any cost
                    self._credit -= time.thread_time() - began

    def note_waiting(self, seconds: float) -> None:
        """Earn a share of the time that a concurrent call has waited, since the others can use that time."""
        self._credit += SHARE * seconds

    def allowance(self) -> float:
        """Return the seconds that the journal may spend now."""
        return self._credit + SHARE * (time.monotonic() - self._started_at)

    def is_due(self, seconds: float, size_bytes: int) -> bool:
        """Return whether calls of this total duration and size would complete the batch."""
        if self._batch_bytes + size_bytes >= MOST_RESULT_BYTES or self.session.is_stopping():
            return True
        return self._batch_seconds + seconds >= self.interval

    def add(self, series: SeriesId, entry: Entry) -> None:
        """Add a call to the next batch."""
        if self._stored_bytes > _MOST_BYTES:
            raise NotKept("their results exceed 4 GiB")
        self._batch.append((tuple(series), tuple(entry)))
        self._batch_seconds += entry.seconds
        self._batch_bytes += len(entry.outcome)
        self.kept_at = time.monotonic()

    def add_loss(self, series: SeriesId, seconds: float, reason: str | None) -> None:
        """Count a call that is not kept, and add the reason to the next batch if it is a new one."""
        if reason is not None:
            self._batch.append((tuple(series), reason))
        if self._batch:
            self._batch_seconds += seconds

    def store_if_due(self) -> None:
        """Store the batch if it is complete. If that fails, its calls are only lost."""
        if not self._batch or not self.is_due(0, 0):
            return
        data = pickle.dumps(self._batch)
        has_calls = bool(self._batch_bytes)
        self._clear_batch()
        self._stored_bytes += len(data)
        if watch.is_affected():  # a call may have ended only because its process was killed
            return
        try:
            self.session.sink.remember({"journal": self.session.put_calls(data), FINISHED_CALLS: has_calls})
        except (DispatchError, OSError) as error:
            self.kept_at = None
            self.session.expect_obstacle(f"the finished calls could not be stored: {error}")

    def _clear_batch(self) -> None:
        self._batch = []
        self._batch_seconds = 0.0
        self._batch_bytes = 0

    def depend_on(self, files: Collection[str]) -> None:
        """Use the earlier entries only while these files remain, in this attempt and in later ones."""
        with self.working():
            if files and self.load():
                sample = itertools.islice(files, _MOST_FILES)
                versions = {path: paths.version_of(path) or (0, 0) for path in sample}
                self._files = versions | self._files
                self.session.sink.remember({_FILES: json.dumps(self._files)})

    def pop_earlier(self, series: SeriesId) -> Earlier:
        """Return the earlier entries of a series, unless the repeated code has reset the files of calls."""
        earlier = self.load().pop(series, None) or Earlier()
        for path, (size_bytes, modified_ns) in self._files.items() if earlier.entries else ():
            # One that has grown is another program's log.
            if paths.size_of(path) <= size_bytes and paths.version_of(path) != (size_bytes, modified_ns):
                return Earlier(
                    reason=f"they may have written {paths.shown([path])}, which is gone or has changed"
                )
        return earlier

    def take_earlier(self, series: SeriesId) -> Earlier:
        """Return what earlier attempts have left of a series. The time that it saves pays for the digests."""
        earlier = self.pop_earlier(series)
        self._credit += sum(entry.seconds for equal in earlier.entries.values() for entry in equal) / 2
        if earlier.entries:
            self._taken[series] = earlier
        if earlier.reason is not None:
            self.note_repeated(series, earlier.reason)
        return earlier

    def note_repeated(self, series: SeriesId, reason: str) -> None:
        """Tell the user why calls that an earlier attempt has finished were not answered."""
        self.session.note(f"some finished calls of {series.name} ran again, because {reason}")

    def close_series(self) -> None:
        """Learn that the series so far get no more calls."""
        self.observer.discard(*self.observer.busy)
        for series, earlier in self._taken.items():
            if earlier.entries:
                self.note_repeated(series, "their arguments, variables, files or random states differ now")
        self._taken.clear()

    def load(self) -> dict[SeriesId, Earlier]:
        """Read the batches of earlier attempts, unless that is done. A snapshot frees them in the store."""
        if self._earlier is None:
            self._earlier = defaultdict(Earlier)
            for series, fields in self._stored():
                earlier = self._earlier[SeriesId(*series)]
                if type(fields) is str:
                    earlier.reason = fields
                else:
                    entry = Entry(*fields)
                    earlier.entries[entry.key].append(entry)
        return self._earlier

    def _stored(self) -> Iterator[Any]:
        has_batches = False  # the files of replaced batches no longer matter
        for value in self.session.sink.remembered():
            if type(value) is dict and _FILES in value and has_batches:
                self._files = json.loads(value[_FILES])
            if type(value) is dict and "journal" in value:
                with contextlib.suppress(DispatchError, OSError):  # a later snapshot has replaced it
                    yield from pickle.loads(self.session.get_calls(value["journal"]))  # noqa: S301 - ours
                    has_batches = True

    def follow_snapshot(self, counts: Counter[str]) -> None:
        """Forget the series that a snapshot has passed, and free their batches unless others are ahead."""
        self._clear_batch()
        self.kept_at = None
        self._earlier = {each: left for each, left in self.load().items() if each.number >= counts[each.name]}
        if not self._earlier:
            self._stored_bytes = 0
            self.session.drop_calls()

    def count_answer(self, name: str) -> None:
        """Tell the user that one more call was answered from the journal."""
        self._n_answered[name] += 1
        self.kept_at = time.monotonic()
        count = self._n_answered[name]
        self.session.remark(_kept(name, count), replaces=_kept(name, count - 1))


def _kept(name: str, count: int) -> str:
    return f"{name} kept {count:,} finished {plural(count, 'call')} from before the interruption"
