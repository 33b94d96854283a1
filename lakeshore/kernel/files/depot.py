"""`Depot`: the process on the host that places a kernel's files, and finds those that it has changed."""

# ruff: noqa: PTH112, PTH120 - strings are faster, and a data set has many files

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from lakeshore.base import posix
from lakeshore.ids import new_id
from lakeshore.kernel.files.channel import IN_USE, UNSEEN, Change, Demand, Offer, serve
from lakeshore.kernel.files.writers import Writers, main_file_of
from lakeshore.kernel.options import KernelFolder
from lakeshore.planes.place import short_id
from lakeshore.shipping.chunks import Chunk, Drafts, Part, is_file, read_chunk, size_in, time_in
from lakeshore.shipping.cluster_sharing import STATE
from lakeshore.shipping.host_copies import paths_of_jobs, read_ledger
from lakeshore.shipping.kernel_copies import FOLDER, UNLISTED, KernelCopies, Pair
from lakeshore.shipping.kernel_guard import INDEX, Index, is_placeholder, is_within
from lakeshore.shipping.manifest import content_name
from lakeshore.shipping.placed_files import Copy, adopt_written, create_placeholder
from lakeshore.shipping.returned import ABSENT, free_name, state_of
from lakeshore.shipping.spellings import remove_spelling_links
from lakeshore.shipping.written_files import is_reported, scan_folder
from lakeshore.worker.os_process import NOTEBOOK_FOLDERS

_MOST_SYNCED: Final = 50
_LINK: Final = "link"
_CONFLICT: Final = (
    "the host's version of {} differs from yours, and lakeshore never overwrites your files in the --cd "
    "directory. Delete or rename the version that you do not want."
)
_STAYS: Final = (
    "{} is gone from your machine, but the kernel still finds what did not come from there. To delete that "
    "too, run `!rm -r PATH`."
)
_STILL_WRITTEN: Final = "{} is gone from your machine, but stays on the host, which is writing it."
_NEWER: Final = (
    "the kernel uses the host's version of {}, which is newer than yours. To use yours, save it again. To "
    "download the host's: %lakeshore kernel fetch PATH"
)
_REPLACED: Final = (
    "the kernel uses your version of {}, which is newer than the one that was written on the host. The "
    "host's version was kept, with .changed- in front of its name."
)
KEPT_SECONDS: Final = 30 * 86400.0
"""How long an unused copy of a file that was sent stays. It is sent again when it is needed."""
_LOCK: Final = "kernel-copies.lock"
_STAMP: Final = "kernel-copies.pruned"
_PAUSE_SECONDS: Final = 86400.0


class Depot:
    """The host's side of one kernel's files. A relay calls the public methods.

    Parameters
    ----------
    home : Path
        The agent's directory.
    directory : str
        The directory of ``--cd``, or an empty string.
    local : list of str
        See `Index`.
    """

    def __init__(self, home: Path, id: str, directory: str, local: list[str]) -> None:
        self._kernel = kernel = KernelFolder(home / "kernels" / id)
        kernel.create()
        self._state = home / "work" / STATE
        self._state.mkdir(parents=True, exist_ok=True)
        self._is_users = bool(directory)
        top = Path(directory or home / "work" / NOTEBOOK_FOLDERS).expanduser().resolve(strict=self._is_users)
        self._folder = top if directory else top.joinpath(*Path(local[0]).parts[1:])
        self._index_file = kernel.path / INDEX
        self._index = Index(str(self._folder), str(top), {}, {}, {}, {}, local)
        with contextlib.suppress(OSError, ValueError):
            earlier = read_index(self._index_file)
            if earlier.folder == self._index.folder and self._folder.exists():
                self._index = earlier
        self._folder.mkdir(parents=True, exist_ok=True)
        # What is older than this mark was not written by a kernel.
        mark = (kernel.path if directory else self._state) / f"since-{short_id(str(self._folder))}"
        mark.open("a").close()
        self._since = mark.stat().st_mtime
        self._copies = KernelCopies(self._state)
        self._drafts = Drafts(id, None if directory else kernel.path)
        self._of_jobs: dict[str, Copy | None] = {}
        self._replaceable: dict[str, str] = {}

    def _path_of(self, name: str) -> str:
        return os.path.normpath(f"{self._folder}/{name}")

    def _name_of(self, path: str) -> str:
        name = path.removeprefix(f"{self._folder}/")
        return os.path.relpath(path, self._folder) if name == path else name

    def _refresh(self) -> None:
        self._copies.refresh()
        if not self._folder.exists():  # this must not pass for the deletion of each file
            sys.exit(f"{self._folder} has been removed")
        self._of_jobs = read_ledger(self._state)
        self._writers = Writers(self._kernel, self._copies)

    def _is_of_job(self, path: str) -> bool:
        copy = self._of_jobs.get(path)
        return copy is not None and copy.is_at(path)

    def _publish(self) -> None:
        text = f"{new_id()}\n{json.dumps(self._index)}"
        posix.write_atomically(self._index_file, text.encode(), suffix=f".{os.getpid()}")

    def tracked(self) -> tuple[list[str], list[str]]:
        """Return the names that earlier relays have made known, and the files that they have sent."""
        self._refresh()
        known = [path for path, is_known in self._index.known.items() if is_known]
        sent = [path for path, pair in self._copies.pairs.items() if pair.kind == "sent"]
        return list(map(self._name_of, known)), list(map(self._name_of, filter(self._index.tracks, sent)))

    # To the host

    def offer(self, *fields: Any) -> Demand:
        """Apply an `Offer`, and return what remains to be done."""
        offer = Offer(*fields)
        self._refresh()
        demand = Demand({}, [], {}, {})
        listed = set(map(self._path_of, offer.listed))
        versions = {self._path_of(name): version for name, version in offer.versions.items()}
        withheld = {self._path_of(name): each for name, each in offer.withheld.items()}
        remove_spelling_links(versions)  # the user has given an entry that very spelling
        self._remove_deleted(versions, listed, set(withheld), demand)
        known = dict.fromkeys(listed, True)
        pairs: dict[str, Pair | None] = {}
        for path, version in sorted(versions.items()):
            name = self._name_of(path)
            is_in_listing = os.path.dirname(path) in listed or self._index.known.get(os.path.dirname(path))
            pair = self._copies.pairs.get(path)
            if pair and pair.local == version and self._index.tracks(path) and not os.path.lexists(path):
                continue  # the kernel has removed it, which `changes` reports
            try:
                if version == FOLDER:
                    known.setdefault(path, bool(pair and self._index.known.get(path)))
                    pairs[path] = self._place_folder(path, is_listed=known[path])
                    continue
                if version != ABSENT:
                    pairs[path] = self._place_file(path, version, offer, demand)
            except OSError as error:
                demand.problems[name] = f"{{}} could not be put on the host: {error.strerror}."
            self._index.known.pop(path, None)
            if name in demand.problems or name in demand.starts or (version and pairs[path] is None):
                known[path] = False
            elif not is_in_listing:
                known[path] = True
        self._copies.record({path: pair for path, pair in pairs.items() if pair is not None})
        self._index = self._index._replace(
            known=self._index.known | known,
            withheld=withheld,
            above={self._path_of(name): each for name, each in offer.above.items()},
            packages={package: self._path_of(name) for package, name in offer.packages.items()},
        )
        self._publish()
        return demand

    def _remove_deleted(
        self, versions: dict[str, str], listed: set[str], withheld: set[str], demand: Demand
    ) -> None:
        """Remove what the user has deleted, unless the host has something that the user never had."""
        pairs = self._copies.pairs
        gone = set()
        for path in sorted(pairs):
            parent = os.path.dirname(path)
            version = versions.get(path, ABSENT if parent in listed or parent in gone else None)
            local = pairs[path].local
            if local and version is not None and (not version or is_file(version) != is_file(local)):
                gone.add(path)
        # A hidden or excluded entry only counts as absent, so the kernel keeps one that it has written.
        written = {path for path in gone if pairs[path].kind in ("returned", "differs")}
        gone -= {path for path in written if withheld & {path, *map(str, Path(path).parents)}}
        left: dict[str, Pair | None] = dict.fromkeys(gone)
        for path in sorted(gone, reverse=True):
            self._index.known.pop(path, None)
            pair = pairs[path]
            adopt_written(path)
            is_in_use = self._is_in_use(path)
            with contextlib.suppress(OSError):
                if pair.far == FOLDER and pair.kind != "user's":
                    Path(path, UNLISTED).unlink(missing_ok=True)
                    shutil.rmtree(f"{path}/__pycache__", ignore_errors=True)
                    Path(path).rmdir()
                elif pair.kind not in ("user's", "differs") and state_of(path) == pair.far and not is_in_use:
                    Path(path).unlink()
            if os.path.lexists(path):
                if os.path.dirname(path) not in gone and main_file_of(path) == path:
                    demand.remarks[self._name_of(path)] = _STILL_WRITTEN if is_in_use else _STAYS
                left[path] = Pair(ABSENT, pair.far, "user's" if pair.kind == "user's" else "differs")
        self._copies.record(left)

    def _place_folder(self, path: str, *, is_listed: bool) -> Pair:
        pair = self._copies.pairs.get(path)
        is_new = not os.path.isdir(path)
        Path(path).mkdir(parents=True, exist_ok=True)
        if is_listed:
            Path(path, UNLISTED).unlink(missing_ok=True)
        elif is_new:
            create_placeholder(f"{path}/{UNLISTED}")
        is_users = self._is_users and not is_new and (pair is None or pair.kind == "user's")
        return Pair(FOLDER, FOLDER, "user's" if is_users else "listed")

    def _place_file(self, path: str, version: str, offer: Offer, demand: Demand) -> Pair | None:
        """Decide which version the kernel gets. Return None if it must not use the present one unasked."""
        name = self._name_of(path)
        adopt_written(path)
        far = state_of(path)
        pair = self._copies.pairs.get(path)
        has_data = far != ABSENT and not is_placeholder(path)
        is_copy = pair is not None and pair.far == far and pair.kind in ("sent", "job's", "returned")
        is_due = pair is not None and pair.far == far and pair.kind in ("job's", "in use")
        if has_data and pair is not None and pair.local == version and not is_due:
            return pair
        is_users = (
            self._is_users
            and has_data
            and (pair is None or pair.kind == "user's")
            and not self._is_of_job(path)
        )
        is_equal = version.startswith(f"{far} ")
        if not is_users and self._is_in_use(path):
            if is_equal:
                return Pair(version, far, "returned")
            demand.remarks[name] = IN_USE
            return self._postponed(path, version)
        if has_data and not is_copy and not self._is_of_job(path):
            if not is_equal and Path(path).stat().st_size == size_in(version):
                if not offer.wanted.get(name):
                    demand.unsure.extend({name} & offer.wanted.keys())
                    return None
                is_equal = content_name(path) == offer.wanted[name]
            if is_equal:
                return Pair(version, far, "user's" if is_users else "returned")
            if is_users:
                demand.problems[name] = _CONFLICT
                return None
            if time_in(far) > time_in(version) and (pair is None or not pair.local or pair.far != far):
                demand.remarks[name] = _NEWER
                return Pair(version, far, "differs")
            Path(path).rename(free_name(Path(path)))
            demand.remarks[name] = _REPLACED
            has_data = False
        # A running program must not find a file missing while its next version is on the way.
        stays = has_data and name in offer.wanted
        label = f"-{size_in(version)}-{max(0, time_in(version))}"  # the guard answers `os.stat` from this
        if not stays and not far.endswith(label):
            if far:
                Path(path).unlink(missing_ok=True)
            elif not os.path.isdir(os.path.dirname(path)):
                Path(path).parent.mkdir(parents=True)
            with contextlib.suppress(FileExistsError):  # another kernel has just done the same
                create_placeholder(path, label)
        if name in offer.wanted:
            demand.starts[name] = self._drafts.start_of(Path(path), version)
            self._replaceable[path] = state_of(path)
        return None if stays else Pair(version, state_of(path), "listed")

    def _is_in_use(self, path: str) -> bool:
        return self._writers.has(path) and not is_placeholder(path)

    def _postponed(self, path: str, version: str) -> Pair:
        """Return the pair of a file in use. If the host changes it, the user's version is set aside."""
        pair = self._copies.pairs.get(path)
        far = UNSEEN if pair is None or pair.kind == "differs" else pair.far
        return Pair(version, far if os.path.lexists(path) else ABSENT, "in use")

    def write(self, chunks: list[list[Any]]) -> dict[str, str]:
        """Store parts of the demanded files, and return further `Demand.problems` or `IN_USE`."""
        self._writers = Writers(self._kernel, self._copies)
        problems = {}
        pairs = {}
        for chunk in map(Chunk._make, chunks):
            path = self._path_of(chunk.name)
            try:
                draft = self._drafts.add(Path(path), chunk, syncs=len(chunks) <= _MOST_SYNCED)
                if draft is None:
                    continue
                adopt_written(path)
                if self._is_in_use(path):  # it was opened during the upload
                    problems[chunk.name] = IN_USE
                    pairs[path] = self._postponed(path, chunk.version)
                    draft.unlink()
                elif self._replaceable.pop(path, None) == state_of(path) or self._is_of_job(path):
                    pair = Pair(chunk.version, state_of(draft), "sent")
                    draft.replace(path)
                    pairs[path] = pair
                else:  # a running cell has written it meanwhile
                    draft.unlink()
                self._index.known.pop(path, None)
                if not self._index.tracks(path):
                    self._index.known[path] = True
            except OSError as error:
                problems[chunk.name] = f"{{}} could not be put on the host: {error.strerror}."
        self._copies.record(pairs)
        self._publish()
        return problems

    # From the host

    def changes(self) -> list[Change]:
        """Return the entries that have been written or removed since they were last compared."""
        self._refresh()
        paths = set(filter(self._index.tracks, self._copies.pairs))
        tops = [self._index.folder]
        for path, is_known in sorted(self._index.known.items()):
            if is_known and not is_within(tops[0], path) and not any(is_within(path, top) for top in tops):
                tops.append(path)
        for top in tops:
            scan = scan_folder(Path(top), self._since)
            paths.update(path for path, found in scan.files.items() if found.st_ctime >= self._since)
            if not self._is_users:
                paths.update(scan.listed - self._of_jobs.keys())
        states = {path: _state(path) for path in paths - {self._index.folder}}
        self._refresh()  # another kernel or a job may have placed files meanwhile
        pairs = self._copies.pairs
        changed = [path for path, far in states.items() if far != (pairs[path].far if path in pairs else "")]
        changes = [self._change(path) for path in changed if not self._is_of_job(path)]
        return [each for each in changes if is_reported(each.name) and each.far != _LINK]

    def _change(self, path: str) -> Change:
        pair = self._copies.pairs.get(path)
        far = _LINK if Path(path).is_symlink() else _state(path)
        return Change(self._name_of(path), far, pair.local if pair else ABSENT, pair.kind if pair else None)

    def find(self, pattern: str) -> list[Change]:
        """Return the files that a name or a pattern matches, and those in such directories."""
        self._refresh()
        path = self._path_of(pattern)
        paths: set[str] = set()
        for match in [Path(path)] if os.path.lexists(path) else self._folder.glob(pattern):
            paths.update(scan_folder(match, 0).files if match.is_dir() else [str(match)])
        changes = map(self._change, map(os.path.normpath, paths))
        return [each for each in changes if is_file(each.far)]

    def read(self, parts: list[Part]) -> list[Chunk]:
        """Return those of some parts that can be read, and whose files have not changed again."""
        chunks = []
        for part in parts:
            with contextlib.suppress(OSError):
                chunks.append(read_chunk(Path(self._path_of(part[0])), *part))
        return list(filter(None, chunks))

    def agree(self, outcomes: dict[str, list[Any] | None]) -> None:
        """Record the `Pair` that has resulted from each change."""
        self._refresh()
        pairs = {}
        for name, fields in outcomes.items():
            path = self._path_of(name)
            pair = None if fields is None else Pair(*fields)
            before = self._copies.pairs.get(path)
            is_users = self._is_users and (before is None or before.kind == "user's")
            if pair is not None and pair.kind == "differs":
                if before is not None and before.far == state_of(path):  # an offer has settled it meanwhile
                    continue
                if is_users and pair.local:
                    pair = Pair(ABSENT, pair.far, "user's")
            elif pair is not None and before is not None and is_users:
                pair = pair._replace(kind="user's")
            pairs[path] = pair
        self._copies.record(pairs)


def _state(path: str) -> str:
    adopt_written(path)
    return FOLDER if os.path.isdir(path) else state_of(path)


def main(home: str, id: str, directory: str, *local: str) -> None:
    """Serve a relay on the standard input and output, which ssh carries."""

    def answer(verb: str, *arguments: Any) -> Any:
        with without_pruning(Path(home)):
            reply = getattr(depot, verb)(*arguments)
        if verb == "offer":  # the index now protects the copies that this kernel has taken over
            prune_host(Path(home))
        return reply

    try:
        depot = Depot(Path(home), id, directory, list(local))
        serve(answer)
    except OSError as error:
        sys.exit(f"the kernel's files cannot be updated: {error}")


def read_index(file: Path) -> Index:
    """Return what a depot has published."""
    return Index(*json.loads(file.read_bytes().partition(b"\n")[2]))


def sent_bytes(kernel: Path) -> int:
    """Return the size of the copies that the kernel with this directory uses."""
    try:
        index = read_index(kernel / INDEX)
    except (OSError, ValueError):
        return 0
    copies = KernelCopies(kernel.parents[1] / "work" / STATE)
    copies.refresh()
    pairs = (pair for path, pair in copies.pairs.items() if index.tracks(path))
    return sum(size_in(pair.far) for pair in pairs if pair.kind in ("sent", "job's"))


@contextlib.contextmanager
def without_pruning(home: Path) -> Iterator[None]:
    """Keep other processes from running `prune_host` during the block."""
    with (home / "work" / STATE / _LOCK).open("a+b") as lock:
        posix.try_flock(lock, fcntl.LOCK_SH)  # without locks, nothing is pruned
        yield


def prune_host(home: Path) -> None:
    """Delete the old copies that no kernel or job uses, and shorten their record, at most once a day."""
    state = home / "work" / STATE
    stamp = state / _STAMP
    if stamp.exists() and stamp.stat().st_mtime > time.time() - _PAUSE_SECONDS:
        return
    with contextlib.suppress(OSError, ValueError), (state / _LOCK).open("a+b") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        with paths_of_jobs(state) as of_jobs:
            stamp.touch()
            indexes = list(map(read_index, home.glob(f"kernels/*/{INDEX}")))
            copies = KernelCopies(state)
            copies.refresh()
            unused = [
                path
                for path in copies.pairs.keys() - of_jobs
                if not any(each.tracks(path) for each in indexes)
            ]
            top = str((home / "work" / NOTEBOOK_FOLDERS).resolve())  # the directory of --cd is the user's
            for path in sorted(
                (path for path in unused if is_within(path, top) and _is_old(path)), reverse=True
            ):
                _remove_copy(path, copies)
            copies.rewrite(without={path for path in unused if not os.path.lexists(path)})


def _is_old(path: str) -> bool:
    try:
        found = os.lstat(path)
    except OSError:
        return False
    return max(found.st_atime, found.st_ctime) < time.time() - KEPT_SECONDS


def _remove_copy(path: str, copies: KernelCopies) -> None:
    adopt_written(path)
    with contextlib.suppress(OSError):  # the directory has files that were written on the host
        if copies.pairs[path].far == FOLDER and copies.pairs[path].kind != "user's":
            Path(path, UNLISTED).unlink(missing_ok=True)
            Path(path).rmdir()
        elif copies.is_copy(path):
            Path(path).unlink()
