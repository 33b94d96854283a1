"""Put the files that were sent with a job into its directory, and remove them when no job uses them any more.

Because no copy outlives its jobs, a job cannot read a file that has been edited or deleted since an earlier
job. A ledger records the copies, so that a file of the user's or of a job is never mistaken for one. Each
running job holds a locked file that lists its paths, so that the copies of a killed job are removed too.
Those locks only work within one machine, so `lakeshore.shipping.cluster_sharing` extends this to a cluster.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Set
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from lakeshore import posix, settings
from lakeshore.ids import new_id
from lakeshore.planes.place import short_id
from lakeshore.shipping.cluster_sharing import Neighbours, Use, Uses, refresh
from lakeshore.shipping.manifest import Manifest, OpenContent, SentFile, content_name
from lakeshore.text import some
from lakeshore.wire.content import size_of

_LOOK_SECONDS: Final = 0.2
_KEPT: Final = (
    "the job uses the host's version of {}, which differs from yours. lakeshore never overwrites a file in "
    "the --cd directory. To use your version, copy it to that directory or delete the host's version"
)
_NEWER: Final = (
    "the job uses the host's version of {}, which a job wrote after your version was saved. To download the "
    "host's version, run `%lakeshore fetch` for the job that wrote it. To use your version instead, save it "
    "again"
)
_REPLACED: Final = (
    "the job uses your version of {}, which is newer than the one that a job wrote on the host. The host's "
    "version was kept, with .changed- in front of its name"
)


class _Copy(NamedTuple):
    """The version of a file that was put into a directory."""

    content: str
    modified_at: float


_Ledger = dict[str, _Copy | None]
"""The paths that were created for jobs. A directory has None."""


class Copies:
    """The files of one job.

    Parameters
    ----------
    state : Path
        The directory of the ledger.
    folder : Path
        The job's directory.
    is_users : bool
        Whether `folder` is the user's own directory, in which nothing may be replaced.
    changed : set of str
        The sent files that an earlier attempt of the job has changed. They stay as they are.
    """

    def __init__(
        self,
        state: Path,
        folder: Path,
        manifest: Manifest,
        *,
        is_users: bool,
        changed: Set[str] = frozenset(),
    ) -> None:
        self.is_users = is_users
        self._changed = changed
        self._ledger = state / "copies.json"
        self._folder = folder
        allocation = settings.allocation()
        # File locks need a local disk, but a mark must be visible to the jobs of all machines.
        if allocation is None:
            self._neighbours = None
            self._local = posix.private_folder(f"copies-{short_id(str(state))}")
            self._marks = self._local
        else:
            self._neighbours = Neighbours(state, allocation)
            self._local = settings.read().home / "copies"
            self._local.mkdir(exist_ok=True)
            self._marks = state
        self._use = self._local / f"{new_id()}.use"
        self._names = {os.path.normpath(folder / name): name for name in manifest.files}
        self._files = {path: manifest.files[name] for path, name in self._names.items()}
        named = {os.path.normpath(folder / name) for name in manifest.folders}
        named.update(map(os.path.dirname, self._files))
        self._folders = named | {str(parent) for path in named for parent in Path(path).parents}
        self._known: _Ledger = {}
        self._known_version: tuple[int, int, int] | None = None

    @contextlib.contextmanager
    def placed(self, open_content: OpenContent, note: Callable[[str], None]) -> Iterator[None]:
        """Keep the files in place during the block. First wait for the jobs that use other versions."""
        data = {
            path: open_content(file.content) if file.data is None else file.data
            for path, file in self._files.items()
        }
        draft = self._use.with_suffix(".new")
        with draft.open("w") as use:
            try:
                busy = self._try_to_place(use, data, note)
                if busy:
                    note(f"waiting for a running job that uses another version of {some(busy)}")
                while busy:
                    time.sleep(_LOOK_SECONDS)
                    busy = self._try_to_place(use, data, note)
                data.clear()
                yield
            finally:
                with self._locked():
                    for path in (draft, self._use, self._mark(self._use.stem)):
                        path.unlink(missing_ok=True)
                    self._remove_unused(self._others())

    @property
    def is_shared(self) -> bool:
        """Whether another job has run in the same directory since this one started."""
        return os.path.lexists(self._mark(self._use.stem))

    def _mark(self, id: str) -> Path:
        """Return the file that tells a running job that it shares its directory."""
        return self._marks / f"{id}.shared"

    def is_copy(self, path: str) -> bool:
        """Return whether a file is an unchanged copy that was sent with this job or another."""
        copy = self._current_ledger().get(path)
        return copy is not None and _is_intact(path, copy)

    def has_created(self, path: str) -> bool:
        """Return whether a path is a copy, or a directory that was created for a job."""
        ledger = self._current_ledger()
        is_created_folder = path in ledger and ledger[path] is None
        return is_created_folder or self.is_copy(path)

    def _current_ledger(self) -> _Ledger:
        """Return the ledger without taking the lock. It is read again only if it has been replaced."""
        with contextlib.suppress(OSError):
            found = self._ledger.stat()
            version = (found.st_ino, found.st_mtime_ns, found.st_size)
            if version != self._known_version:
                self._known = self._read()
                self._known_version = version
        return self._known

    def is_foreign(self, path: str) -> bool:
        """Return whether a file was sent with another job, and not with this one."""
        return path not in self._files and path != str(self._ledger) and self.is_copy(path)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with (self._local / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if self._neighbours is None:
                yield
                return
            with self._neighbours.locked():
                try:
                    refresh(sorted(self._folders))
                    yield
                finally:
                    self._neighbours.publish(self._local_uses())

    def _read(self) -> _Ledger:
        try:
            stored = json.loads(self._ledger.read_bytes())
        except FileNotFoundError:
            return {}
        return {path: _Copy(*fields) if fields else None for path, fields in stored.items()}

    def _write(self, ledger: _Ledger) -> None:
        draft = self._ledger.with_suffix(".new")
        draft.write_text(json.dumps(ledger))
        draft.replace(self._ledger)

    def _others(self) -> Uses:
        """Return the directory and the paths of each running job."""
        uses = self._local_uses()
        if self._neighbours is not None:
            uses |= self._neighbours.uses()
        return uses

    def _local_uses(self) -> Uses:
        others = {}
        for path in self._local.glob("*.use"):
            with path.open() as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    others[path.stem] = json.load(file)
                else:  # nobody holds the lock, so the job was killed
                    path.unlink()
                    self._mark(path.stem).unlink(missing_ok=True)
        return others

    def _remove_unused(self, others: Uses) -> _Ledger:
        """Remove the unchanged copies and empty directories that no job uses, and return the ledger."""
        ledger = self._read()
        n_before = len(ledger)
        for path in sorted(ledger.keys() - _paths_in(others), reverse=True):  # files before their directory
            copy = ledger[path]
            with contextlib.suppress(OSError):  # a job has written to the directory
                if copy is None:
                    Path(path).rmdir()
                elif _is_intact(path, copy):
                    Path(path).unlink()
            # A copy that a job has changed keeps its entry, which tells the version that it started from.
            if copy is None or not os.path.lexists(path):
                del ledger[path]
        if len(ledger) != n_before:
            self._write(ledger)
        return ledger

    def _try_to_place(self, use: IO[str], data: dict[str, Any], note: Callable[[str], None]) -> list[str]:
        """Place the files, unless running jobs use other versions of some. Return the names of those."""
        with self._locked():
            others = self._others()
            ledger = self._remove_unused(others)
            missing = []
            paths_by_note = defaultdict[str, list[str]](list)
            for path, file in self._files.items():
                if not os.path.lexists(path):
                    missing.append(path)
                elif path not in self._changed and not _has_content(path, file.content):
                    paths_by_note[self._verdict(path, ledger.get(path))].append(path)
            replaced = paths_by_note.get(_REPLACED, [])
            busy = _paths_in(others).intersection(replaced)
            if busy:
                return sorted(self._names[path] for path in busy)
            self._announce(use, others)
            for path in replaced:
                Path(path).replace(Path(path).with_name(f".changed-{Path(path).name[:200]}"))
            missing += replaced
            self._prepare(missing, ledger)
            for path in missing:
                try:
                    _create(Path(path), data[path], self._files[path])
                except OSError as error:
                    paths_by_note[f"{{}} could not be put into {self._folder}: {error.strerror}"].append(path)
        for text, paths in paths_by_note.items():
            note(text.replace("{}", some([self._names[path] for path in paths]), 1))
        return []

    def _prepare(self, missing: list[str], ledger: _Ledger) -> None:
        """Create the directories. Record everything first, so that it is removed if this job is killed."""
        folders = sorted(path for path in self._folders if not os.path.lexists(path))
        copies = {path: self._copy_of(path) for path in missing}
        if copies or folders:
            self._write({**ledger, **copies, **dict.fromkeys(folders)})
        for path in folders:
            with contextlib.suppress(OSError):  # it is reported later if a file needs it
                Path(path).mkdir()

    def _copy_of(self, path: str) -> _Copy:
        file = self._files[path]
        return _Copy(file.content, file.modified_at)

    def _verdict(self, path: str, earlier: _Copy | None) -> str:
        """Return the note that says which version is used, for a file that differs from the one sent."""
        if earlier is not None and _is_intact(path, earlier):
            return _REPLACED
        if self.is_users:
            return _KEPT
        sent = self._copy_of(path)
        # If a job has changed this very version, the host's is newer whatever the two clocks say.
        if earlier == sent or os.lstat(path).st_mtime > sent.modified_at:
            return _NEWER
        return _REPLACED

    def _announce(self, use: IO[str], others: Uses) -> None:
        """Tell other jobs which paths this one uses, and mark the jobs that share its directory."""
        fcntl.flock(use, fcntl.LOCK_EX)
        json.dump(Use(folder=str(self._folder), paths=[*self._files, *self._folders]), use)
        use.flush()
        self._use.with_suffix(".new").rename(self._use)
        for id, other in others.items():
            if other["folder"] == str(self._folder):
                self._mark(id).touch()
                self._mark(self._use.stem).touch()


def _paths_in(uses: Uses) -> set[str]:
    return {path for use in uses.values() for path in use["paths"]}


def _create(path: Path, data: Any, file: SentFile) -> None:
    partial = path.with_name(f".lakeshore-{new_id()}")
    try:
        partial.write_bytes(data)
        if file.is_program:
            partial.chmod(partial.stat().st_mode | 0o100)
        seconds = int(file.modified_at)  # some file systems store only whole seconds
        os.utime(partial, (seconds, seconds))
        partial.rename(path)
    finally:
        partial.unlink(missing_ok=True)


def _has_content(path: str, name: str) -> bool:
    try:
        return Path(path).stat().st_size == size_of(name) and content_name(path) == name
    except OSError:
        return False


def _is_intact(path: str, copy: _Copy) -> bool:
    try:
        return os.lstat(path).st_mtime == int(copy.modified_at) and _has_content(path, copy.content)
    except OSError:
        return False
