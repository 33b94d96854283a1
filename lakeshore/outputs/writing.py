"""Give an attempt the paths of its keys in one root directory."""

from __future__ import annotations

import contextlib
import errno
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, Final

from lakeshore.base import copying
from lakeshore.base.text import some
from lakeshore.errors import DispatchError
from lakeshore.outputs import ending, layout
from lakeshore.outputs.ending import Appends
from lakeshore.outputs.entries import Entry, covering, scan
from lakeshore.outputs.layout import Attempt, Ledger, Place, listed, name_of
from lakeshore.outputs.records import Author, Record
from lakeshore.tracking.accesses import unobserved

_WAIT_SECONDS: Final = 0.2


class Writer:
    """One process of an attempt. The ranks of a job have one each, and share its places.

    Parameters
    ----------
    may_continue : bool
        Whether an earlier attempt or another rank may have written keys.
    note : callable
        Writes a sentence to the job's log.
    """

    def __init__(
        self,
        root: Path,
        author: Author,
        *,
        may_continue: bool,
        is_pinned: bool,
        note: Callable[[str], object],
    ) -> None:
        self._ledger = Ledger(root)
        self._author = author
        self._may_continue = may_continue
        self._is_pinned = is_pinned
        self._note = note
        self._attempt: Attempt | None = None
        self._alive: BinaryIO | None = None
        self._watching: contextlib.ExitStack | None = None

    def path_of(self, key: str) -> Path | None:
        """Return the path of a key that the job has written, or of a file in one of its directories."""
        if self._attempt is None or self._attempt.place_of(key) is None:
            return None
        return self._ledger.base_of(self._author.job, is_own=self._attempt.is_own(key)) / key

    def has_path(self, path: Path) -> bool:
        """Return whether a path is that of one of the job's keys, or is in such a directory."""
        root = self._ledger.root
        if path.is_relative_to(self._ledger.folder):
            return True
        return path.is_relative_to(root) and self.path_of(path.relative_to(root).as_posix()) is not None

    def written(self) -> list[str]:
        """Return the keys of all ranks and attempts."""
        return [] if self._attempt is None else list(self._attempt.places)

    def _has_written(self, key: str) -> bool:
        place = None if self._attempt is None else self._attempt.places.get(key)
        return place is not None and not place.is_stale

    def catch_up(self) -> None:
        """Take over the keys of the earlier attempt and of the other ranks, if there are any."""
        if not self._may_continue or not self._ledger.exists():
            return
        with self._ledger.locked():
            is_running = any(each.author.job == self._author.job for each in self._ledger.attempts())
            has_keys = is_running or self._ledger.record_of(self._author.job) is not None
        if has_keys and self._attempt is None:
            self._join()

    def place(self, key: str) -> Path:
        """Return the path at which the job writes a key."""
        if not self._has_written(key):
            with _stopping_if_full(self._ledger, key), self._locked() as attempt:
                if key not in attempt.places:
                    attempt.add(self._choose(attempt, key))
                    ending.gather(self._ledger, attempt)
                elif attempt.places[key].is_stale:
                    attempt.add(attempt.places[key]._replace(is_stale=False))
                self._watch(attempt.places[key])
        path = self.path_of(key)
        assert path is not None
        return path

    def _choose(self, attempt: Attempt, key: str) -> Place:
        if attempt.place_of(key) is not None:
            return Place(key, attempt.is_own(key), [])
        if attempt.has_own_within(key) or self._holder_of(key) is not None:
            return Place(key, True, [])
        shared = self._ledger.root / key
        if attempt.has_own_beside(key) and (shared.is_symlink() or not shared.exists()):
            return Place(key, True, [])  # it may refer to its neighbor, as ``latest.pt`` does
        found = [entry for entry in scan(self._ledger.root, key) if attempt.place_of(entry.name) is None]
        self._ledger.versions.keep(self._ledger.root, found)
        # A link may lead to a file that this job has already written.
        ids = [entry.id for entry in found if attempt.place_of(entry.real_name) is None]
        return Place(key, False, ids, of_user=self._ledger.versions.of_user(found))

    def _holder_of(self, key: str) -> str | None:
        """Return another running job that holds a key."""
        for other in self._ledger.attempts():
            if other.author != self._author and other.holds(key):
                if other.is_alive():
                    return other.author.job
                ending.end(self._ledger, other)
        return None

    def _watch(self, place: Place) -> None:
        if not place.is_own or self._watching is not None:
            return
        self._watching = contextlib.ExitStack()
        Appends(self._ledger, self._author.job).watch(self._watching)
        self._note(
            f"another job also writes {place.key!r}, so this job has its own version, which q.fetch returns"
        )

    @contextlib.contextmanager
    def _locked(self) -> Iterator[Attempt]:
        if self._attempt is None:
            self._join()
        with self._ledger.locked():
            assert self._attempt is not None
            self._attempt.refresh()
            yield self._attempt

    def _join(self) -> None:
        self._ledger.create()
        awaited = None
        while True:
            with self._ledger.locked():
                holder = self._try_to_join() if self._attempt is None else None
            if holder is None:
                return
            if holder != awaited:
                self._note(f"waiting for job {holder}, which writes to a path that this job has saved")
            awaited = holder
            time.sleep(_WAIT_SECONDS)

    def _try_to_join(self) -> str | None:
        """Enter or begin the attempt. Return the job that must finish first, if there is one."""
        ledger = self._ledger
        for other in ledger.attempts():
            if other.author == self._author:
                self._enter(other)
                return None
            if other.author.precedes(self._author) or not other.is_alive():
                ending.end(ledger, other)
        record = ledger.record_of(self._author.job) if self._may_continue else None
        places = []
        if record is not None:
            needed = [key for key, is_own in record.keys.items() if record.is_pinned and not is_own]
            for holder in filter(None, map(self._holder_of, needed)):
                return holder
            (ledger.pending / name_of(self._author.job)).unlink(missing_ok=True)
            shutil.rmtree(ledger.fetched_of(self._author.job), ignore_errors=True)
            stale = set(record.keys if record.author.fence < self._author.fence - 1 else record.stale)
            places = [place._replace(is_stale=place.key in stale) for place in self._inherit(record)]
            self._is_pinned |= record.is_pinned
        created = Attempt.create(ledger.running, self._author, places)
        self._enter(next(each for each in ledger.attempts() if each.folder == created.folder))
        return None

    def _enter(self, attempt: Attempt) -> None:
        self._alive = attempt.enter()
        self._attempt = attempt
        if self._is_pinned:
            attempt.pin()
        for place in attempt.places.values():
            self._watch(place)

    def _inherit(self, record: Record) -> list[Place]:
        """Return places that have the files of the earlier attempt, even if other jobs have run since."""
        places: dict[str, Place] = {}
        for key in sorted(record.keys):  # a directory precedes its files
            if outer := covering(key, places):
                places[key] = Place(key, places[outer].is_own, [])
            elif record.keys[key]:
                places[key] = Place(key, True, [])
            elif record.output(key) or record.is_pinned:
                places[key] = self._take_back(record, key)
        return list(places.values())

    def _take_back(self, record: Record, key: str) -> Place:
        ledger = self._ledger
        job = self._author.job
        is_held = self._holder_of(key) is not None
        is_confirmed = key not in record.unconfirmed
        left = {entry.id: entry for entry in record.within(key)}
        present = scan(ledger.root, key)
        foreign = [entry for entry in present if entry.id not in left]
        is_displaced = _is_displaced(ledger, record.within(key), has_others=bool(foreign))
        if is_held or (is_displaced and not record.is_pinned):
            ledger.restore(job, left.values(), ledger.base_of(job, is_own=True))
            found = [id for id, entry in left.items() if not entry.is_made]
            return Place(key, True, found, is_confirmed, of_user=ledger.versions.of_user(left.values()))
        ledger.versions.keep(ledger.root, foreign)
        if is_displaced:
            ending.set_aside(ledger, job, left.values())
            ledger.restore(job, left.values(), ledger.root)
        found = [entry.id for entry in (*foreign, *left.values()) if not entry.is_made]
        return Place(
            key, False, found, is_confirmed, of_user=ledger.versions.of_user([*present, *left.values()])
        )

    def take_uploaded(self, key: str, download: Callable[[Path], bool]) -> None:
        """Begin a key with the version of an attempt on another machine, if `download` finds one."""
        if not self.lacks(key):
            return
        self._ledger.create()
        with unobserved(), tempfile.TemporaryDirectory(prefix="download-", dir=self._ledger.folder) as folder:
            if not download(Path(folder, key)):
                return
            with self._locked() as attempt:
                if not self.lacks(key):  # another rank has been faster
                    return
                place = attempt.places.get(key) or self._choose(attempt, key)
                # The shared directory may have other jobs' files, which this job would take for its own.
                is_mixed = key not in attempt.places and bool(place.found) and Path(folder, key).is_dir()
                is_own = place.is_own or is_mixed or attempt.is_own(key)
                target = self._ledger.base_of(self._author.job, is_own=is_own)
                for entry in scan(Path(folder), key):
                    if entry.kind == "folder":
                        (target / entry.name).mkdir(parents=True, exist_ok=True)
                    elif self.lacks(entry.name):  # this attempt may have written a file in the directory
                        copying.put(Path(folder, entry.name), target / entry.name, may_link=True)
                attempt.add(place._replace(is_own=is_own, is_confirmed=True, is_stale=False))
                ending.gather(self._ledger, attempt)

    def lacks(self, key: str) -> bool:
        """Return whether this root may lack the job's latest version of a key."""
        place = None if self._attempt is None else self._attempt.place_of(key)
        path = self.path_of(key)
        return place is None or place.is_stale or path is None or not path.exists()

    def confirm(self, names: Iterable[str]) -> dict[str, Path]:
        """Record that the job has yielded, saved or returned names. Return the paths of those keys."""
        keys = list(filter(self._has_written, names))
        if not keys:
            return {}
        with self._locked() as attempt:
            own = self._ledger.base_of(self._author.job, is_own=True)
            for key in keys:
                ending.mend(self._ledger.root, own, attempt, key)
                place = attempt.places[key]
                if attempt.found and not place.is_confirmed:
                    attempt.add(place._replace(is_confirmed=True))
            ending.gather(self._ledger, attempt)
            return {key: path for key in keys if (path := self.path_of(key)) and path.exists()}

    def pin_if_among(self, paths: Iterable[str]) -> None:
        """Give later attempts the same paths, if one of these strings is a path of the job's files."""
        if self._attempt is None or self._is_pinned:
            return
        starts = (str(self._ledger.root), str(self._ledger.folder))
        if any(self.has_path(Path(text)) for text in paths if text.startswith(starts)):
            with self._locked() as attempt:
                attempt.pin()
            self._is_pinned = True

    def close(self, *, has_succeeded: bool, is_uploaded: bool) -> set[str]:
        """Leave the attempt, and end it unless another rank is alive. Return the result of `end`."""
        if self._watching is not None:
            self._watching.close()
        attempt, alive = self._attempt, self._alive
        if attempt is None or alive is None or alive.closed:
            return set()
        with alive, self._ledger.locked():
            ending.end_dead_attempts(self._ledger)
            layout.release(alive)
            if attempt not in self._ledger.attempts():  # a later attempt has taken over
                return set()
            if not has_succeeded and attempt.is_alive():
                return set()
            if has_succeeded and (unchanged := _unchanged(self._ledger, attempt)):
                self._note(f"the job has not changed {some(unchanged)}, which it found in its root directory")
            return ending.end(self._ledger, attempt, has_succeeded=has_succeeded, is_uploaded=is_uploaded)


def _unchanged(ledger: Ledger, attempt: Attempt) -> list[str]:
    """Return the keys whose file is still the one from before the job, which may be another job's result."""
    keys = [key for key, place in attempt.places.items() if place.found and not attempt.is_own(key)]
    files = [entry for key in keys if (ledger.root / key).is_file() for entry in scan(ledger.root, key)]
    return [entry.name for entry in files if not ending.is_new(ledger, attempt, entry, ledger.root)]


def _is_displaced(ledger: Ledger, left: list[Entry], *, has_others: bool) -> bool:
    """Return whether another job has changed the files that an attempt has left, or has added files.

    Such a job has kept copies. Without those, the user has made the change, which must stay.
    """
    made = [entry for entry in left if entry.is_made and entry.kind == "file"]
    lost = [entry for entry in made if not entry.is_at(ledger.root / entry.name)]
    return any(map(ledger.versions.copy_of, made if has_others else lost))


def before_writing(root: Path, key: str) -> None:
    """Keep the jobs' versions of a key that code outside any job is about to replace."""
    ledger = Ledger(root)
    if ledger.exists():
        # The ledger may be another user's.
        with contextlib.suppress(OSError), _stopping_if_full(ledger, key), ledger.locked():
            ending.end_dead_attempts(ledger)
            entries = scan(root, key)
            ledger.versions.keep(root, entries)
            ledger.versions.created.remove(entry.id for entry in entries)


def before_reading(root: Path, key: str) -> Path:
    """Return the path of a key's latest version, including the files that jobs have yet to publish."""
    ledger = Ledger(root)
    with contextlib.suppress(OSError), unobserved():  # as above
        if listed(ledger.pending):
            with ledger.locked():
                ending.end_dead_attempts(ledger)
                ending.publish_pending(ledger)
                return ending.path_to_read(ledger, key)
    return root / key


@contextlib.contextmanager
def _stopping_if_full(ledger: Ledger, key: str) -> Iterator[None]:
    """Raise `DispatchError` on a full disk, where the caller could still overwrite another job's file."""
    try:
        yield
    except OSError as exc:
        if exc.errno not in (errno.ENOSPC, errno.EDQUOT) or not (ledger.root / key).exists():
            raise
        raise DispatchError(
            f"cannot write key {key!r}, because there is no space to keep the version of an earlier job "
            f"({exc.strerror}). Free some space, or delete {str(ledger.root / key)!r} if you do not need it."
        ) from None
