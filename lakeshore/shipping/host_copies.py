"""Put the files that were sent with a job into its directory, and remove them when no job uses them any more.

Because no copy outlives its jobs, a job cannot read a file that has been edited or deleted since an earlier
job. A ledger records the copies and placeholders, so that a file of the user's or of a job is never mistaken
for one. Each running job holds a locked file that lists its paths, so that the copies of a killed job are
removed too. Those locks only work within one machine, so `lakeshore.shipping.cluster_sharing` extends this to
a cluster.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import json
import os
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from pathlib import Path
from typing import IO, Any, Final, Literal, NamedTuple

from lakeshore import settings
from lakeshore.base import homes, posix
from lakeshore.base.file_version import FileVersion
from lakeshore.base.text import some
from lakeshore.errors import TransportError
from lakeshore.ids import new_id
from lakeshore.planes.place import short_id
from lakeshore.shipping import placed_files
from lakeshore.shipping.cluster_sharing import Neighbours, Use, Uses
from lakeshore.shipping.kernel_copies import UNLISTED, KernelCopies
from lakeshore.shipping.kernel_guard import is_placeholder, revalidate
from lakeshore.shipping.manifest import MODEST_FILES, ListedFile, Manifest, OpenContent, content_name
from lakeshore.shipping.placed_files import PLACEHOLDER, Copy, Shelf
from lakeshore.shipping.returned import free_name, state_of
from lakeshore.shipping.spellings import remove_spelling_links
from lakeshore.wire.content import size_of

_LEDGER: Final = "copies.json"
_LOOK_SECONDS: Final = 0.2
_SHELVED_BYTES: Final = 1024 * 1024
"""A smaller copy is deleted after its job, unless there are very many."""
_CONFLICT: Final = (
    "the job was not started, because the host's version of {} in {} differs from yours, and lakeshore never "
    "overwrites your files in the --cd directory. To use your version, delete or rename the host's. To use "
    "the host's, copy it to this machine or rename yours."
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
_Ledger = dict[str, Copy | None]
"""The paths that were created for jobs. A directory has None."""
_kernel_copies = functools.cache(KernelCopies)  # calls come by the thousand
Verdict = Literal["same", "host's", "sent", "conflict"]
"""Which version a job must use. In a conflict, the host's is a file of the user's, which has to stay."""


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
    job : str or None
        The id of the job, which tells its other ranks from other jobs.

    Attributes
    ----------
    placeholders : dict
        The files that were only listed, by their paths.
    unusable : set of str
        The paths at which the job would find nothing or an outdated version, instead of the local file.
    lacking : list of str
        The named files that were not uploaded, and that the host does not have after all.
    unlisted : set of str
        The directories that lack some entries.
    """

    def __init__(
        self,
        state: Path,
        folder: Path,
        manifest: Manifest,
        *,
        is_users: bool,
        changed: Set[str] = frozenset(),
        job: str | None = None,
    ) -> None:
        self._group = short_id(job or new_id())
        self.is_users = is_users
        self._changed = changed
        self._ledger = state / _LEDGER
        self._folder = folder
        allocation = settings.allocation()
        # File locks need a local disk, but a mark must be visible to the jobs of all machines.
        if allocation is None:
            self._neighbours = None
            self._local = _local_folder(state)
            self._marks = self._local
        else:
            self._neighbours = Neighbours(state, allocation)
            self._local = homes.private("copies")
            self._marks = state
        self._use = self._local / f"{new_id()}.use"
        self._state = state
        self._of_kernels = _kernel_copies(state)
        self._shelf = Shelf(state, folder)
        self._names = {self._path_of(name): name for name in manifest.files}
        self._files = {path: manifest.files[name] for path, name in self._names.items()}
        self._copies = {path: Copy(file.content, file.modified_at) for path, file in self._files.items()}
        self._unnamed = set(map(self._path_of, manifest.unnamed))
        self.unusable: set[str] = set()
        self.lacking: list[str] = []
        self._ignored: set[str] = set()  # the job uses a version that was not made from the sent one
        # What exceeds the limits can only be provided by the user.
        left = tuple(f"{name}/" for name in manifest.left if os.path.lexists(self._path_of(name)))
        self.unlisted = {self._path_of(name) for name in manifest.unlisted if not f"{name}/".startswith(left)}
        self.placeholders = {
            self._path_of(name): file
            for name, file in manifest.listed.items()
            if not f"{name}/".startswith(left) and name not in manifest.files
        }
        named = set(map(self._path_of, manifest.folders))
        named.update(map(os.path.dirname, self._files))
        self._folders = named | {str(parent) for path in named for parent in Path(path).parents}
        self._known: _Ledger = {}
        self._known_version: FileVersion | None = None

    def _path_of(self, name: str) -> str:
        return os.path.normpath(f"{self._folder}/{name}")

    @contextlib.contextmanager
    def placed(self, open_content: OpenContent, note: Callable[[str], None]) -> Iterator[None]:
        """Keep the files in place during the block. First wait for the jobs that use other versions.

        Raises
        ------
        TransportError
            If a named file differs from a file of the user's on the host.
        """
        draft = self._use.with_suffix(".new")
        with draft.open("w") as use:
            try:
                busy = self._try_to_place(use, open_content, note)
                if busy:
                    note(f"waiting for a running job that uses another version of {some(busy)}")
                while busy:
                    time.sleep(_LOOK_SECONDS)
                    busy = self._try_to_place(use, open_content, note)
                yield
            finally:
                with self._locked():
                    for path in (draft, self._use, self._mark(self._use.stem)):
                        path.unlink(missing_ok=True)
                    self._remove_unused(self._others())

    def paths(self) -> list[str]:
        """Return the files, placeholders and directories that are placed for the job."""
        return [*self._files, *self._folders, *self.placeholders]

    def sent_contents(self) -> dict[str, str]:
        """Return the content names of the files that the job got, by their relative paths."""
        usable = {
            self._names[path]: file.content for path, file in self._files.items() if path not in self.unusable
        }
        return usable | self.ignored_contents()

    def ignored_contents(self) -> dict[str, str]:
        """Return an empty content name for each sent file that the job's version must not simply replace."""
        return {self._names[path]: "" for path in self._ignored}

    def _origins(self) -> dict[str, Copy]:
        """Return the sent versions from which the job's files are made."""
        return {path: copy for path, copy in self._copies.items() if path not in self._ignored}

    def adopt_written(self) -> None:
        """Replace the placeholders to which programs have written with those files."""
        for path in self.placeholders:
            placed_files.adopt_written(path)
        self._of_kernels.refresh()  # what a kernel has been sent meanwhile is not this job's work

    def note_written(self, files: Mapping[str, os.stat_result]) -> None:
        """Record the files that the job has written, which are not the user's own."""
        if self.is_users and files:
            with self._locked():
                versions = HostVersions(self._state, self._folder, is_users=True)
                versions.note_written(files, self._origins())
                versions.save()

    def tell_first_rank(self, written: Iterable[str]) -> None:
        """Leave a list of the files that this rank has written."""
        listing = self._use.with_suffix(f".{self._group}")
        posix.write_atomically(listing, json.dumps(list(written)).encode())

    def written_by_other_ranks(self) -> Iterator[str]:
        """Yield the files that were passed to `tell_first_rank`, and forget them."""
        for listing in list(self._local.glob(f"*.{self._group}")):
            yield from json.loads(listing.read_bytes())
            listing.unlink()

    @property
    def is_shared(self) -> bool:
        """Whether another job has run in the same directory since this one started."""
        return os.path.lexists(self._mark(self._use.stem))

    def _mark(self, id: str) -> Path:
        """Return the file that tells a running job that it shares its directory."""
        return self._marks / f"{id}.shared"

    def is_copy(self, path: str) -> bool:
        """Return whether a file is an unchanged copy that was sent with any job, or to a kernel."""
        copy = self._current_ledger().get(path)
        return (copy is not None and copy.is_at(path)) or self._of_kernels.is_copy(path)

    def has_created(self, path: str) -> bool:
        """Return whether a path is a copy, or a directory that was created for a job."""
        ledger = self._current_ledger()
        is_created_folder = path in ledger and ledger[path] is None
        return is_created_folder or self.is_copy(path)

    def _current_ledger(self) -> _Ledger:
        """Return the ledger without taking the lock. It is read again only if it has been replaced."""
        with contextlib.suppress(OSError):
            version = FileVersion.of(self._ledger.stat())
            if version != self._known_version:
                self._known = read_ledger(self._state)
                self._known_version = version
        return self._known

    def is_foreign(self, path: str) -> bool:
        """Return whether a file was sent with another job, and not with this one."""
        is_own = path in self._files or path in self.placeholders
        return not is_own and path != str(self._ledger) and self.is_copy(path)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with (self._local / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if self._neighbours is None:
                yield
                return
            with self._neighbours.locked():
                try:
                    for folder in sorted(self._folders):
                        revalidate(folder)
                    yield
                finally:
                    self._neighbours.publish(self._local_uses())

    def _write(self, ledger: _Ledger) -> None:
        posix.write_atomically(self._ledger, json.dumps(ledger).encode())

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
        ledger = read_ledger(self._state)
        n_before = len(ledger)
        self._of_kernels.refresh()
        unused = sorted(ledger.keys() - _paths_in(others), reverse=True)  # files before their directory
        for path in unused:
            copy = ledger[path]
            if path in self._of_kernels.pairs:  # a kernel relies on it, and keeps it up to date
                del ledger[path]
                continue
            with contextlib.suppress(OSError):  # a job has written to the directory
                self._remove(path, copy, is_one_of_many=len(unused) > MODEST_FILES)
            # A copy that a job has changed keeps its entry, which tells the version that it started from.
            if copy in (None, PLACEHOLDER) or not os.path.lexists(path):
                del ledger[path]
        if len(ledger) != n_before:
            self._write(ledger)
        return ledger

    def _remove(self, path: str, copy: Copy | None, *, is_one_of_many: bool) -> None:
        if copy is None:
            Path(path).rmdir()
            return
        if copy == PLACEHOLDER:
            placed_files.adopt_written(path)
        if not copy.is_at(path):
            return
        if copy != PLACEHOLDER and (is_one_of_many or size_of(copy.content) >= _SHELVED_BYTES):
            self._shelf.put(path, copy)
        else:
            Path(path).unlink()

    def _try_to_place(
        self, use: IO[str], open_content: OpenContent, note: Callable[[str], None]
    ) -> list[str]:
        """Place the files, unless running jobs name other versions of some. Return the names of those."""
        with self._locked():
            others = self._others()
            ledger = self._remove_unused(others)
            remove_spelling_links(self.paths())  # the user has given an entry that very spelling
            paths = self._verdicts(ledger)
            conflicts = self._named(paths["conflict"])
            if conflicts:
                raise TransportError(_CONFLICT.format(some(conflicts), self._folder))
            busy = _paths_in(others, named_only=True).intersection(paths["sent"])
            if self._named(busy):
                return self._named(busy)
            self._announce(use, others)
            self._ignored = self._find_ignored(paths, ledger)
            of_jobs = {path for path in paths["sent"] if os.path.lexists(path) and not self.is_copy(path)}
            self.unusable = busy.union(paths["conflict"])
            if self.is_users:  # a job's file there is not renamed for a job that may not need it
                self.unusable |= of_jobs & self._unnamed
            replaced = of_jobs - self.unusable
            for written in map(Path, replaced):
                written.rename(free_name(written))
            missing = [path for path in paths["sent"] if path not in self.unusable]
            absent = self._compare_listed()
            self._prepare(missing, absent, ledger)
            problems = self._create(missing, absent, open_content)
            self._tell_kernels(missing)
        for text, group in {_NEWER: paths["host's"], _REPLACED: replaced, **problems}.items():
            if names := self._named(group):
                note(text.replace("{}", some(names), 1))
        return []

    def _tell_kernels(self, placed: list[str]) -> None:
        """Record the copies that have replaced those of a kernel, which must not take them for its work."""
        shared = self._of_kernels.pairs
        copies = (path for path in placed if path in shared and self._copies[path].is_at(path))
        self._of_kernels.record(
            {path: shared[path]._replace(far=state_of(path), kind="job's") for path in copies}
        )
        for path in filter(shared.__contains__, self._folders - self.unlisted):
            Path(path, UNLISTED).unlink(missing_ok=True)

    def _named(self, paths: Iterable[str]) -> list[str]:
        return sorted(self._names[path] for path in paths if path not in self._unnamed)

    def _verdicts(self, ledger: _Ledger) -> dict[Verdict, list[str]]:
        """Return the paths of the sent files, by the version that the job must get."""
        versions = HostVersions(self._state, self._folder, is_users=self.is_users)
        paths = defaultdict[Verdict, list[str]](list)
        for path, sent in self._copies.items():
            placed = ledger.get(path)
            if not os.path.lexists(path) or is_placeholder(path):
                paths["sent"].append(path)
            elif placed is not None and placed.is_at(path):  # of a running job
                paths["same" if placed.content == sent.content else "sent"].append(path)
            elif path not in self._changed:
                verdict = versions.verdict(path, sent, placed)
                is_outdated = verdict != "same" and self._of_kernels.is_copy(path)
                paths["sent" if is_outdated else verdict].append(path)
        versions.save()
        return paths

    def _find_ignored(self, paths: Mapping[Verdict, list[str]], ledger: _Ledger) -> set[str]:
        """Return the files of which the job gets the host's version, although that lacks the user's edit."""
        kept = self._copies.keys() - {*paths["same"], *paths["sent"], *paths["conflict"]}
        if not kept:
            return set()
        versions = HostVersions(self._state, self._folder, is_users=self.is_users)
        return {path for path in kept if not versions.has_had(path, self._copies[path], ledger.get(path))}

    def _compare_listed(self) -> list[str]:
        """Return the listed files that the host lacks, and note those that may be outdated there."""
        absent = []
        for path, listed in self.placeholders.items():
            if not os.path.lexists(path):
                absent.append(path)
            elif path not in self._changed and self._may_be_outdated(path, listed):
                self.unusable.add(path)
        return absent

    def _may_be_outdated(self, path: str, local: ListedFile) -> bool:
        try:
            found = Path(path).stat()
        except OSError:  # the placeholder of another job
            return False
        is_older = found.st_mtime < int(local.modified_at)
        return is_older or (self.is_users and found.st_size != local.size_bytes)

    def _prepare(self, missing: list[str], absent: list[str], ledger: _Ledger) -> None:
        """Create the directories. Record everything first, so that it is removed if this job is killed."""
        folders = sorted(path for path in self._folders if not os.path.lexists(path))
        copies = {path: self._copies[path] for path in missing} | dict.fromkeys(absent, PLACEHOLDER)
        if copies or folders:
            self._write({**ledger, **copies, **dict.fromkeys(folders)})
        for path in folders:
            with contextlib.suppress(OSError):  # it is reported later if a file needs it
                Path(path).mkdir()

    def _create(
        self, missing: list[str], absent: list[str], open_content: OpenContent
    ) -> dict[str, list[str]]:
        """Create the copies and the placeholders. Return the copies that failed, by a note for each cause."""
        problems = defaultdict[str, list[str]](list)
        new = [path for path in missing if not self._shelf.take(path, self._copies[path])]
        if len(new) > MODEST_FILES or any(
            size_of(self._files[path].content) >= _SHELVED_BYTES for path in new
        ):
            self._shelf.tidy(new)

        @functools.lru_cache(maxsize=1)  # the files of a bundle follow each other
        def open_bundle(name: str) -> Any:
            return open_content(name)

        for path in sorted(new):
            if self._files[path].pieces == []:
                self.unusable.add(path)
                self.lacking.append(self._names[path])
                continue
            try:
                placed_files.create(path, self._files[path], open_bundle)
            except OSError as error:
                self.unusable.add(path)
                problems[f"{{}} could not be put into {self._folder}: {error.strerror}"].append(path)
        for path in absent:
            try:
                placed_files.create_placeholder(path)
            except OSError:
                self.unusable.add(path)
        return problems

    def _announce(self, use: IO[str], others: Uses) -> None:
        """Tell other jobs which paths this one uses, and mark the jobs that share its directory."""
        fcntl.flock(use, fcntl.LOCK_EX)
        unnamed = [*self._unnamed, *self.placeholders]
        json.dump(Use(folder=str(self._folder), paths=self.paths(), unnamed=unnamed, group=self._group), use)
        use.flush()
        self._use.with_suffix(".new").rename(self._use)
        for id, other in others.items():
            if other["folder"] == str(self._folder) and other.get("group") != self._group:
                self._mark(id).touch()
                self._mark(self._use.stem).touch()


def read_ledger(state: Path) -> _Ledger:
    """Return the ledger in a directory."""
    try:
        stored = json.loads((state / _LEDGER).read_bytes())
    except FileNotFoundError:
        return {}
    return {path: Copy(*fields) if fields else None for path, fields in stored.items()}


def _local_folder(state: Path) -> Path:
    return posix.private_folder(f"copies-{short_id(str(state))}")


@contextlib.contextmanager
def paths_of_jobs(state: Path) -> Iterator[set[str]]:
    """Yield the paths that running jobs may use. Meanwhile, no job of this machine places its files.

    Raises
    ------
    BlockingIOError
        If one is doing that now.
    """
    local = _local_folder(state)
    with (local / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        uses = {path.stem: json.loads(path.read_bytes()) for path in local.glob("*.use")}
        yield _paths_in(uses | Neighbours(state, allocation="").uses())


def _paths_in(uses: Uses, *, named_only: bool = False) -> set[str]:
    paths: set[str] = set()
    for use in uses.values():
        paths |= set(use["paths"]).difference(use.get("unnamed", ()) if named_only else ())
    return paths


class _Seen(NamedTuple):
    """A file on the host, the local version at that moment, and whether a job wrote the former."""

    size_bytes: int
    modified_ns: int
    content: str
    modified_at: float
    is_written: bool
    is_equal: bool = False


class HostVersions:
    """What earlier jobs have learned about the files in a directory. Use it while the ledger is locked."""

    def __init__(self, state: Path, folder: Path, *, is_users: bool) -> None:
        self._file = state / f"versions-{short_id(str(folder))}.json"
        self._is_users = is_users
        self._is_edited = False
        try:
            stored = json.loads(self._file.read_bytes())
        except FileNotFoundError:
            stored = {}
        self._seen = {path: _Seen(*fields) for path, fields in stored.items()}

    def verdict(self, path: str, sent: Copy, placed: Copy | None) -> Verdict:
        """Compare an existing file with the version that was sent. `placed` is the last copy put there."""
        found = os.stat(path) if os.path.exists(path) else os.lstat(path)  # noqa: PTH110, PTH116 - of strings
        version = FileVersion.of(found).ignoring_status()
        seen = self._seen.get(path)
        is_untouched = seen is not None and seen[:2] == version.portable
        is_written = seen is not None and is_untouched and seen.is_written
        is_known_equal = seen is not None and is_untouched and seen.is_equal and seen.content == sent.content
        if is_known_equal or (found.st_size == size_of(sent.content) and content_name(path) == sent.content):
            if version.is_settled():
                self._set(path, _Seen(*version.portable, *sent, is_written=is_written, is_equal=True))
            elif not is_written:  # the time is left out, since another edit may not change it
                self._set(path, _Seen(found.st_size, 0, *sent, is_written=False, is_equal=True))
            return "same"
        # If only the host's file has changed since, it is newer whatever the two clocks say.
        if placed == sent or (seen is not None and Copy(seen.content, seen.modified_at) == sent):
            return "host's"
        if self._is_users and not is_written:
            return "conflict"
        return "host's" if found.st_mtime > sent.modified_at else "sent"

    def has_had(self, path: str, sent: Copy, placed: Copy | None) -> bool:
        """Return whether the host's file was made from the content that was sent."""
        return any(
            each is not None and each.content == sent.content for each in (placed, self._seen.get(path))
        )

    def note_written(self, files: Mapping[str, os.stat_result], sent: Mapping[str, Copy]) -> None:
        """Record the files that a job has written, given the versions that were sent with it."""
        for path, found in files.items():
            local = sent.get(path, Copy("", 0.0))
            self._set(path, _Seen(*FileVersion.of(found).portable, *local, is_written=True))

    def _set(self, path: str, seen: _Seen) -> None:
        if self._seen.get(path) != seen:
            self._seen[path] = seen
            self._is_edited = True

    def save(self) -> None:
        """Store what was learned."""
        if self._is_edited:
            existing = {path: seen for path, seen in self._seen.items() if os.path.lexists(path)}
            posix.write_atomically(self._file, json.dumps(existing).encode())
