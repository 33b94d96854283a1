"""Put the files that were sent with a job into its directory, and remove them when no job uses them any more.

Because no copy outlives its jobs, a job cannot read a file that has been edited or deleted since an earlier
job. A ledger records the copies, so that a file of the user's or of a job is never mistaken for one. Each
running job holds a locked file that lists its paths, so that the copies of a killed job are removed too.
Those locks only work within one machine, so `lakeshore.shipping.neighbours` extends this to a cluster.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import IO, Any, Final

from lakeshore import posix, settings
from lakeshore.ids import new_id
from lakeshore.planes.place import short_id
from lakeshore.shipping.neighbours import Neighbours, Uses, refresh
from lakeshore.shipping.shipment import content_name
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


class Copies:
    """The files of one job.

    Parameters
    ----------
    state : Path
        The directory of the ledger, which maps each copy's path to its content name and modification time.
    folder : Path
        The job's directory.
    manifest : mapping
        See `lakeshore.shipping.shipment`.
    is_users : bool
        Whether `folder` is the user's own directory, in which nothing may be replaced.
    """

    def __init__(self, state: Path, folder: Path, manifest: Mapping[str, Any], *, is_users: bool) -> None:
        self._ledger, self._folder, self.is_users = state / "copies.json", folder, is_users
        if (allocation := settings.allocation()) is None:
            self._neighbours = None
            self._local = self._marks = posix.private_folder(f"copies-{short_id(str(state))}")  # a local disk
        else:
            self._neighbours = Neighbours(state, allocation)
            self._local, self._marks = settings.read().home / "copies", state
            self._local.mkdir(exist_ok=True)
        self._use = self._local / f"{new_id()}.use"
        self._names = {os.path.normpath(folder / name): name for name in manifest["files"]}
        self._files = {path: manifest["files"][name] for path, name in self._names.items()}
        folders = [*(os.path.normpath(folder / name) for name in manifest["folders"]), *self._files]
        self._folders = {str(each) for path in folders for each in (Path(path), *Path(path).parents)}
        self._folders -= self._files.keys()
        self._known: tuple[object, dict[str, Any]] = None, {}

    @contextlib.contextmanager
    def placed(self, open_content: Callable[[str], Any], note: Callable[[str], None]) -> Iterator[None]:
        """Keep the files in place during the block. First wait for the jobs that use other versions."""
        data = {
            path: open_content(each[0]) if each[3] is None else each[3] for path, each in self._files.items()
        }
        with self._use.with_suffix(".new").open("w") as use:
            try:
                has_told = False
                while busy := self._try_to_place(use, data, note):
                    if not has_told:
                        note(f"waiting for a running job that uses another version of {some(busy)}")
                    has_told = True
                    time.sleep(_LOOK_SECONDS)
                data.clear()
                yield
            finally:
                with self._locked():
                    for path in (self._use.with_suffix(".new"), self._use, self._mark(self._use.stem)):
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
        with contextlib.suppress(OSError):
            found = self._ledger.stat()
            if (version := (found.st_ino, found.st_mtime_ns, found.st_size)) != self._known[0]:
                self._known = version, self._read()
        record = self._known[1].get(path)
        return record is not None and _is_intact(path, record)

    def has_created(self, path: str) -> bool:
        """Return whether a path is a copy, or a directory that was created for a job."""
        return self.is_copy(path) or self._known[1].get(path, ()) is None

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

    def _read(self) -> dict[str, Any]:
        try:
            return dict(json.loads(self._ledger.read_bytes()))
        except FileNotFoundError:
            return {}

    def _write(self, ledger: dict[str, Any]) -> None:
        self._ledger.with_suffix(".new").write_text(json.dumps(ledger))
        self._ledger.with_suffix(".new").replace(self._ledger)

    def _others(self) -> Uses:
        """Return the directory and the paths of each running job."""
        return self._local_uses() | ({} if self._neighbours is None else self._neighbours.uses())

    def _local_uses(self) -> Uses:
        others = {}
        for path in self._local.glob("*.use"):
            with path.open() as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    others[path.stem] = json.load(file)
                else:
                    path.unlink()
                    self._mark(path.stem).unlink(missing_ok=True)
        return others

    def _remove_unused(self, others: Uses) -> dict[str, Any]:
        """Remove the unchanged copies and empty directories that no job uses, and return the ledger."""
        ledger, used = self._read(), {path for other in others.values() for path in other["paths"]}
        n_before = len(ledger)
        for path in sorted(ledger.keys() - used, reverse=True):
            with contextlib.suppress(OSError):  # a job has written to the directory
                if not ledger[path]:
                    Path(path).rmdir()
                elif _is_intact(path, ledger[path]):
                    Path(path).unlink()
            if not (ledger[path] and os.path.lexists(path)):
                del ledger[path]
        if len(ledger) != n_before:
            self._write(ledger)
        return ledger

    def _try_to_place(self, use: IO[str], data: dict[str, Any], note: Callable[[str], None]) -> list[str]:
        """Place the files, unless running jobs use other versions of some. Return the names of those."""
        with self._locked():
            others = self._others()
            ledger, used = self._remove_unused(others), {p for each in others.values() for p in each["paths"]}
            missing, differing, busy = [], defaultdict[str, list[str]](list), []
            for path, (name, modified, *_) in self._files.items():
                if not os.path.lexists(path):
                    missing.append(path)
                elif not _has_content(path, name):
                    verdict = self._verdict(path, ledger.get(path), [name, modified])
                    differing[verdict].append(path)
                    if verdict == _REPLACED and path in used:
                        busy.append(self._names[path])
            if busy:
                return busy
            self._announce(use, others)
            folders = sorted(path for path in self._folders if not os.path.lexists(path))
            for path in differing.get(_REPLACED, ()):
                Path(path).replace(Path(path).with_name(f".changed-{Path(path).name[:200]}"))
                missing.append(path)
            if missing or folders:
                self._write(
                    ledger | {path: self._files[path][:2] for path in missing} | dict.fromkeys(folders)
                )
            for path in folders:
                with contextlib.suppress(OSError):  # it is reported below if a file needs it
                    Path(path).mkdir()
            for path in missing:
                try:
                    _create(Path(path), data[path], *self._files[path][1:3])
                except OSError as error:
                    differing[f"{{}} could not be put into {self._folder}: {error.strerror}"].append(path)
        for text, paths in differing.items():
            note(text.replace("{}", some([self._names[path] for path in paths]), 1))
        return []

    def _verdict(self, path: str, record: list[Any] | None, version: list[Any]) -> str:
        """Return the note that says which version is used, for a file that differs from the one sent."""
        if record and _is_intact(path, record):
            return _REPLACED
        if self.is_users:
            return _KEPT
        return _NEWER if record == version or os.lstat(path).st_mtime > version[1] else _REPLACED

    def _announce(self, use: IO[str], others: Uses) -> None:
        fcntl.flock(use, fcntl.LOCK_EX)
        json.dump({"folder": str(self._folder), "paths": [*self._files, *self._folders]}, use)
        use.flush()
        self._use.with_suffix(".new").rename(self._use)
        for id, other in others.items():
            if other["folder"] == str(self._folder):
                self._mark(id).touch()
                self._mark(self._use.stem).touch()


def _create(path: Path, data: Any, modified: float, is_program: bool) -> None:
    partial = path.with_name(f".lakeshore-{new_id()}")
    try:
        partial.write_bytes(data)
        if is_program:
            partial.chmod(partial.stat().st_mode | 0o100)
        os.utime(partial, (int(modified), int(modified)))  # some file systems store only whole seconds
        partial.rename(path)
    finally:
        partial.unlink(missing_ok=True)


def _has_content(path: str, name: str) -> bool:
    try:
        return Path(path).stat().st_size == size_of(name) and content_name(path) == name
    except OSError:
        return False


def _is_intact(path: str, record: list[Any]) -> bool:
    try:
        return os.lstat(path).st_mtime == int(record[1]) and _has_content(path, record[0])
    except OSError:
        return False
