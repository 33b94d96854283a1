"""`TreeWorkspace`: run an owner's job in its tree, and store the files that it has written there."""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import os
import stat
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from lakeshore import settings
from lakeshore.base import copying, posix
from lakeshore.base.integrations.imports import patched
from lakeshore.base.text import some
from lakeshore.errors import TransportError
from lakeshore.operations.stored import WorkspaceReport
from lakeshore.outputs import rows
from lakeshore.outputs.owner_folders import OwnerFolder
from lakeshore.outputs.tree_area import TreeArea
from lakeshore.shipping import traces
from lakeshore.shipping.own_folders import running
from lakeshore.shipping.own_folders.appends import MOST_BYTES
from lakeshore.shipping.own_folders.baseline import Baseline, Entry
from lakeshore.shipping.own_folders.layout import discard
from lakeshore.shipping.own_folders.paths import SWEEP_PATCHES, own_move
from lakeshore.shipping.own_folders.running import OwnFolder, Sharing, SweptJob, Writes
from lakeshore.shipping.owner_copies import OwnerCopies
from lakeshore.shipping.owner_trees import attempt, tree
from lakeshore.shipping.owner_trees.attempt import (
    Attempt,
    Ending,
    Leaving,
    NearTreeMove,
    Start,
    note_uses_so_far,
)
from lakeshore.shipping.owner_trees.tree import OwnerTree, PlacedJob
from lakeshore.shipping.returned import names_by_reason, state_of
from lakeshore.shipping.workspace import HostedJob, Workspace
from lakeshore.shipping.written_files import is_reported, store_all
from lakeshore.tracking import accesses, inotify
from lakeshore.tracking.accesses import WRITING, unobserved
from lakeshore.tracking.reads import MOST_FILES, Reads
from lakeshore.tracking.stamps import FileUse, identity_of, open_files
from lakeshore.wire.content import name_of, size_of
from lakeshore.wire.large import Source

PLACE: Final = "place of the tree"
"""The key of the value that tells later attempts on any machine where the job's tree has been."""
_SHARED_INPUT: Final = (
    "another job of yours changed {} in place while this job ran. The jobs share that file because of its "
    "size, so this job may have read the other job's version"
)
_SHARED_OUTPUT: Final = (
    "{} was changed in place, and the jobs of yours that ran at the same time share that file because of its "
    "size. If they wrote it too, it may not be this job's version. Delete the file before you write it again"
)
_CONTESTED: Final = (
    "another job of yours also wrote {} while this job ran. Each job stores its own version, and later jobs "
    "start with this job's"
)
_LARGE: Final = (
    "your jobs share {}, because it has too many files. What a program writes there stays on the worker, and "
    "is not stored with the job"
)
_FLAGS: Final = os.O_ACCMODE | os.O_APPEND
_COPIED_BYTES: Final = 1024 * 1024 * 1024
_PER_FILE_BYTES: Final = 1024 * 1024
"""The total size of the copies that a job gets in case it writes them unseen, and what each adds to it."""
_NAMED_BYTES: Final = 32 * 1024 * 1024
"""A larger file is not copied merely because a cell names it."""
_MOST_FOLDERS: Final = 2000
_WRITTEN: Final = inotify.CHANGES & ~inotify.MODIFY
"""Each write raises ``MODIFY``, which would overflow the queue."""


class _Folder(OwnFolder):
    """The directory of an owner's cell. Other jobs see its files only once it has ended."""

    @contextlib.contextmanager
    def following(self, reads: Reads, texts: Iterable[str]) -> Iterator[None]:
        """Prepare for the cell that runs in the block."""
        with accesses.unobserved():
            self._writes.expect(texts)
        yield

    def uses_of_project(self, uses: Mapping[str, FileUse], reads: Reads) -> dict[str, FileUse]:
        """Return how the job depends on the projects."""
        if self.tree.job.record.sweep:
            return super().uses_of_project(uses, reads)
        return {self.tree.move.to_submitter(path): use for path, use in uses.items()}


class TreeWorkspace(Workspace):
    """One attempt of an owner's job.

    Parameters
    ----------
    parent : str or None
        The id of the job that has submitted this one.
    on_start : callable
        Is called with the name of the job's place, once its tree exists.
    """

    copies: OwnerCopies

    def __init__(
        self, job: HostedJob, owners: OwnerFolder, parent: str | None, on_start: Callable[[str], None]
    ) -> None:
        super().__init__(job)
        self._projects = owners.projects
        self._own_name = self._name_of(str(self.folder))
        self._top = self._name_of(os.path.normpath(self.folder / self.manifest.root)) or self._own_name
        self._attempt = Attempt(owners, job.id or "", parent, self._swept())
        self._on_start = on_start
        self._has_returned = False
        self._ending: Ending | None = None
        self._direct: set[str] = set()  # the paths that Python has written, which may lead out of the tree

    def _adapt_manifest(self) -> None:
        is_near = self.job.move is NearTreeMove
        self._links = tree.take_links(self.manifest, self.job.note, is_near=is_near)

    @property
    def _is_reported(self) -> bool:
        """Whether the job stores its files. The calls of a pool do not."""
        return self.job.stores_all or not self.job.options.get("is_call")

    def _name_of(self, path: str) -> str:
        """Return a path relative to the projects, which is empty if it is not within them."""
        inside = f"{self._projects}{os.sep}"
        return path.removeprefix(inside) if path.startswith(inside) else ""

    def _in_projects(self, name: str) -> str:
        """Return a path of the job's directory relative to the projects."""
        return os.path.normpath(f"{self._own_name}/{name}")

    def _first_version_of(self, path: str) -> str:
        """Return the file that has the job's first version of a path, or an empty string."""
        entry = self._tree.entries.get(self._name_of(path))
        return self._tree.baseline.source_of(entry) if entry is not None and entry.is_file else ""

    def _relative(self, names: Iterable[str]) -> list[str]:
        return sorted(os.path.relpath(self._projects / name, self.folder) for name in names)

    def _swept(self) -> SweptJob | None:
        """Return the job's sweep, with names that are relative to the projects."""
        swept = self.job.swept
        if swept is None:
            return None
        option = swept.option.copy()
        prefix = os.fsencode(f"{self._own_name}/")
        option["leftovers"] = [each | {"name": prefix + each["name"]} for each in option.get("leftovers", ())]
        return dataclasses.replace(swept, option=option, note=self._note_short)

    def _note_short(self, text: str) -> None:
        """Write a note of a sweep, with names that are relative to the job's directory."""
        self.job.note(text.replace(f" {self._own_name}/", " ").removeprefix(f"{self._own_name}/"))

    @contextlib.contextmanager
    def _placed(self) -> Iterator[None]:
        job = self.job
        values = (each for each in job.remembered() if type(each) is dict and PLACE in each)
        remembered = next((each[PLACE] for each in values), None)
        with (
            accesses.unobserved(),
            _explained(f"create its own version of {self.folder}"),
            self._attempt.turn(),
        ):
            sent = {self._in_projects(name): content for name, content in self.copies.sent_contents().items()}
            merge_fetched_rows(self._attempt.area, sent)
            with self.copies.lent(job.open_content, job.note):
                self._note_left()
                self._tree = self._attempt.build(self._start, remembered)
            self.copies.note_first_versions(self._first_version_of)
        self._earlier = set(self._tree.job.record.changes)
        self.prefix = str(self._tree.job.tree)
        own_move.set(self._tree.move)
        try:
            os.chdir(f"{self.prefix}{self.folder}")
            self._on_start(self._tree.job.place.name)
            yield
        finally:
            if not job.is_forked():
                self._clean_up()

    def _clean_up(self) -> None:
        if self._ending is None:  # the job has not begun
            self._leave()
        # A full disk must not fail a job that has done its work.
        with accesses.unobserved(), contextlib.suppress(OSError), self._attempt.turn():
            discard(self._versions)
            if self._ending is not None and not self._ending.problems:
                self._attempt.clean_up(self._tree)

    def _start(self) -> Start:
        """Return the present files, and the job's own versions of those that were sent."""
        copies = self.copies
        needed = tree.folders_of(map(self._name_of, [*copies.paths(), f"{self.folder}/."]))
        source = self._attempt.source()
        entries = tree.Listing(self._projects, self._projects, needed, self._top).entries()
        for name in map(self._name_of, copies.of_other_jobs()):
            entries.pop(name, None)
        for path, copy in copies.create_aside(self.job.open_content).items():
            entries[self._name_of(path)] = Entry.of(copy)
        if source != self._projects:
            given = {*needed, *map(self._name_of, copies.paths())} & entries.keys()
            own = {*needed, *map(self._name_of, copies.own_versions())} & entries.keys()
            inherited = tree.Listing(self._projects, source, needed, self._top).entries()
            entries = (
                {name: entries[name] for name in given} | inherited | {name: entries[name] for name in own}
            )
        created = self._inputs()
        links = {self._in_projects(name): link for name, link in self._links.items()}
        linked = tree.entries_for(links, entries, self.job.note)
        folders = tree.folders_of([*created, *linked])
        return Start(dict(sorted(entries.items())), created | folders, linked)

    def _watch(self) -> contextlib.AbstractContextManager[None]:
        traces.current.set(None)  # its own files outlast an attempt
        if self._is_reported:
            self._report_start()
        if self.job.swept is not None:
            self.job.report(WorkspaceReport(area=os.fsencode(self._attempt.area.path)))
        return self._in_tree()

    @contextlib.contextmanager
    def _in_tree(self) -> Iterator[None]:
        tree = self._tree
        swept = self.job.swept
        only_inserts = swept is not None and swept.option.get("only_inserts", False)
        sharing = Sharing(tree, cell_only_inserts=only_inserts)
        (tree.job.path / "failure").unlink(missing_ok=True)
        writes = OwnerWrites(tree, tree.job.path / "failure", self._top, self._inputs())
        is_cell = "lazy_content" in self.job.options
        running.current.set(_Folder(tree, writes))
        with (
            carried_over(tree, self._direct),
            contextlib.nullcontext() if is_cell else attempt.noting_uses(tree, self._direct),
            attempt.sharing_reports(tree),
            noting_opened(tree),
            patched(SWEEP_PATCHES),
            accesses.watching_events(sharing.on_event),
            accesses.watching(sharing.on_access),
            accesses.watching_events(writes.on_event),
            accesses.watching(writes.on_access),
            accesses.watching(self._on_access),
        ):
            yield
        self._has_returned = True
        large = [name for name, entry in tree.entries.items() if entry.kind == "large"]
        large = [name for name in large if name.startswith(f"{self._top}/")]
        if large and writes.has_programs and not self.job.is_forked():
            self.job.note(_LARGE.format(some(self._relative(large))))

    def _inputs(self) -> set[str]:
        """Return the names of the files that are there only because they were sent."""
        return set(map(self._name_of, self.copies.created))

    def _on_access(self, access: accesses.Access, path: str) -> None:
        if access in ("write", "append") and len(self._direct) < MOST_FILES:
            self._direct.add(path)

    def _leave(self) -> Path:
        """End the use of the tree. Return the directory that has the files of the `_ending`."""
        tree = self._tree
        has_succeeded = self._has_returned and not self.will_continue and not self._lacks_files()
        with accesses.unobserved():
            os.chdir(self.folder if self.folder.is_dir() else self._projects)
            direct = filter(None, (self._name_of(os.path.realpath(path)) for path in list(self._direct)))
            shared = {name: self._projects / name for name in direct}
            try:
                with self._attempt.turn():
                    ending = self._attempt.leave(tree, has_succeeded=has_succeeded)
                    self._ending = ending._replace(sources=shared | ending.sources)
                    park_descriptors(self._projects)
                    self._keep_versions(self._ending.sources)
            except OSError as error:  # such as a full disk. The next job finishes for this one
                self._ending = self._attempt.abandon(tree, error)
                return tree.job.own
        return self._versions

    @property
    def _versions(self) -> Path:
        return self._tree.job.path / f"stored-{os.getpid()}"

    def _keep_versions(self, sources: Mapping[str, Path]) -> None:
        """Link the job's files into `_versions`, since other jobs may replace them during the upload."""
        for name, source in sources.items():
            if source.is_file():
                copying.put(source, self._versions / name, may_link=True)
        self.copies.note_left(_files_among(self._projects, sources))

    def _finish(self, sought: dict[str, int]) -> None:
        top = self._leave()
        assert self._ending is not None
        if self._is_reported and not self.job.rank:
            self._report_found(self._found(), sought)
            self._note_ending(self._ending)
            self.job.report(self._stored_report(top, self._ending.sources))
        if (self._tree.job.path / "failure").exists():
            with _explained("keep its files"):
                raise OSError("a file could not be copied before the job changed it")

    def _found(self) -> Iterator[str]:
        """Yield the files that the job used, and that an earlier job has left."""
        for path in list(self.accesses.paths.unsent):
            name = self._name_of(path)
            entry = self._tree.entries.get(name)
            if entry is not None and entry.is_file and name not in self._earlier:
                yield path

    def _note_ending(self, ending: Ending) -> None:
        tree = self._tree
        for text in tree.job.record.notes:
            self._note_short(text)
        used = {self._name_of(path) for path in list(self.accesses.paths.opened)}
        groups = {
            _SHARED_INPUT: tree.disturbed & used,
            _SHARED_OUTPUT: tree.unkept if self._has_shared_outputs() else (),
            _CONTESTED: ending.contested,
        }
        for text, names in groups.items():
            if shown := list(filter(is_reported, self._relative(names))):
                self.job.note(text.format(some(shown)))
        for why, failed in names_by_reason(ending.problems).items():
            shown = self._relative(failed)
            self.job.note(f"later jobs may not find this job's version of {some(shown)} ({why})")

    def _has_shared_outputs(self) -> bool:
        return bool(self._tree.unkept) and self._tree.job.company.exists()

    def _stored_report(self, top: Path, names: Iterable[str]) -> WorkspaceReport:
        """Store the job's files from a version of the projects. Return the report of all its changes."""
        folder = top / self._own_name
        files = _files_among(top, names)
        if files:
            with contextlib.suppress(OSError):  # only names that begin with ".." need it
                folder.mkdir(parents=True, exist_ok=True)
        written = store_all(folder, files, self.job.store, is_only_way=True)
        changes = self._tree.job.record.changes
        removed = self._relative(name for name, change in changes.items() if change.kind == "removed")
        created = self._relative(name for name, change in changes.items() if change.kind == "folder")
        appended = self._relative(name for name, change in changes.items() if change.kind == "appended")
        touched = {*removed, *(file.name for file in written)}
        return WorkspaceReport(
            written=list(map(list, written)),
            removed=list(filter(is_reported, removed)),
            created=list(filter(is_reported, created)),
            appended=list(filter(is_reported, appended)),
            sent={name: content for name, content in self.copies.sent_contents().items() if name in touched},
            is_shared=self._has_shared_outputs(),
        )


def _files_among(top: Path, names: Iterable[str]) -> dict[str, os.stat_result]:
    files = {}
    for path in map(top.joinpath, names):
        with contextlib.suppress(OSError):  # it has been removed
            found = path.stat()
            if stat.S_ISREG(found.st_mode):
                files[str(path)] = found
    return files


@contextlib.contextmanager
def _explained(action: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise TransportError(
            f"the job could not {action}: {error}. Check that the worker's LAKESHORE_HOME has free space."
        ) from error


# Merge the rows of a running job early, if a new job was sent a copy of them. The owner has fetched that copy
# from the running job. As a newer version, it would replace the rows of other jobs in the projects, and its
# own rows would be added a second time when the running job ends.


def merge_fetched_rows(area: TreeArea, sent: Mapping[str, str]) -> None:
    """Do so for the `sent` content names, by their paths in the projects. Call this within a turn."""
    logs = {name: content for name, content in sent.items() if rows.has_suffix(name, rows.LOGS)}
    for claim in area.running.iterdir() if logs else ():
        job = PlacedJob.read(area, claim.name)
        if job is None or job.is_swept or job.record.state != "running":  # a sweep merges its own rows
            continue
        if job.parent is not None and (area.running / job.parent).exists():  # its rows go to that job
            continue
        started_at = claim.stat().st_mtime
        names = [name for name, content in logs.items() if _is_copy_of(job.own / name, content, started_at)]
        if names:
            _merge(job, {name: size_of(logs[name]) for name in names})


def _is_copy_of(path: Path, content: str, written_since: float) -> bool:
    """Return whether a content is the beginning of a file that a job has written."""
    size_bytes = size_of(content)
    with contextlib.suppress(OSError):  # the job has no such file
        if path.is_symlink() or path.stat().st_mtime < written_since or size_bytes > MOST_BYTES:
            return False
        return name_of(Source.of(rows.start_of(path, size_bytes))) == content
    return False


def _merge(job: PlacedJob, sizes: Mapping[str, int]) -> None:
    tree = OwnerTree(job, Baseline.read(job.baseline))
    note_uses_so_far(tree)
    leaving = Leaving(tree, job.project)
    for name, size_bytes in sizes.items():
        with contextlib.suppress(FileNotFoundError):  # the job has just removed it
            if size_bytes > tree.first_size(name) and _has_only_appended(tree, name):
                leaving.merge_so_far(name)
    job.save_facts()


def _has_only_appended(tree: OwnerTree, name: str) -> bool:
    entry = tree.entries.get(name)
    original = Path(tree.baseline.source_of(entry)) if entry is not None and entry.is_file else None
    return tree.appends.is_append_only(name, original, tree.first_size(name))


class _Open(NamedTuple):
    name: str
    identity: tuple[int, int] | None


_left_open: dict[int, _Open] = {}
"""The files of the last job's tree that are still open for writing, by their descriptors."""


@contextlib.contextmanager
def carried_over(tree: OwnerTree, written: set[str]) -> Iterator[None]:
    """Reopen the files of the last job. After the block, note which of the `written` paths are still open."""
    with unobserved():
        paths = {_enter(descriptor, file, tree) for descriptor, file in _left_open.items()}
    _left_open.clear()
    try:
        yield
    finally:
        with unobserved():
            paths.update(written.copy())
            descriptors = open_files() if paths else {}
            for path in filter(None, paths):
                name = tree.name_of(path)
                identity = identity_of(path)
                if name is not None and identity in descriptors and os.path.realpath(path) == path:
                    _left_open[descriptors[identity]] = _Open(name, identity)


def park_descriptors(projects: Path) -> None:
    """Let what is written until the next job, such as a buffer at the process's exit, reach the projects."""
    for descriptor, file in _left_open.items():
        with contextlib.suppress(OSError):  # it has been closed, or the file has been removed
            if flags := _flags_of(descriptor, file):
                _reopen(descriptor, projects / file.name, flags)
                _left_open[descriptor] = file._replace(identity=identity_of(f"{projects}/{file.name}"))


def _enter(descriptor: int, file: _Open, tree: OwnerTree) -> str | None:
    """Make a descriptor refer to a tree's version of its file. Return that path, or None if it is closed."""
    path = tree.job.own / file.name
    with contextlib.suppress(OSError):  # as above
        if flags := _flags_of(descriptor, file):
            if tree.is_linked(file.name):
                copying.detach(path)
            if flags & os.O_APPEND:
                tree.appends.note("append", file.name)
            _reopen(descriptor, path, flags)
            return str(path)
    return None


def _flags_of(descriptor: int, file: _Open) -> int:
    """Return the flags of a descriptor, or 0 unless it still writes to the file."""
    found = os.fstat(descriptor)
    flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & _FLAGS
    return flags if (found.st_dev, found.st_ino) == file.identity and flags & WRITING else 0


def _reopen(descriptor: int, path: Path, flags: int) -> None:
    with posix.opened(path, flags) as new:
        os.lseek(new, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
        os.dup2(new, descriptor, inheritable=os.get_inheritable(descriptor))


# Protect the large files that a job shares with other jobs through hard links. Python's writes are seen in
# advance, so the job gets a copy first. Those of programs and C libraries are not.


class OwnerWrites(Writes):
    """The listeners for one attempt. `sent` has the job's inputs, which are copied only for a known write.

    Attributes
    ----------
    has_programs : bool
        Whether the job has started a program.
    """

    def __init__(self, tree: OwnerTree, failure: Path, top: str, sent: Container[str]) -> None:
        super().__init__(tree, failure)
        self.has_programs = False
        self._room_bytes = _COPIED_BYTES
        linked = (name for name, entry in tree.entries.items() if entry.kind == "link")
        self._outputs = {name for name in linked if name not in sent and name.startswith(f"{top}/")}

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle an audit event. This is the listener for `accesses.watching_events`."""
        super().on_event(event, arguments)
        # Libraries start programs to examine the machine while they are imported.
        if event in accesses.COMMANDS and not self.has_programs and not accesses.is_importing():
            self.has_programs = True
            with accesses.unobserved():
                self._copy_outputs(self._outputs)

    def expect(self, texts: Iterable[str]) -> None:
        """Prepare for a command, or for a cell with these strings."""
        texts = [self._tree.move.to_host(text) for text in texts]
        room_bytes = self._room_bytes
        self._room_bytes = 0  # a named input may be a data set
        super().expect(texts)
        self._room_bytes = room_bytes
        named = self._outputs.intersection(map(self._tree.name_of, accesses.named_in(texts)))
        self._copy_outputs(name for name in named if self._tree.entries[name].size_bytes <= _NAMED_BYTES)

    def _copy_outputs(self, names: Iterable[str]) -> None:
        """Copy files that earlier jobs have left. The latest ones are the most likely to be written again."""
        entries = self._tree.entries
        for name in sorted(names, key=lambda name: -entries[name].modified_ns):
            cost_bytes = entries[name].size_bytes + _PER_FILE_BYTES
            if cost_bytes <= self._room_bytes and self._tree.is_linked(name):
                self._room_bytes -= cost_bytes
                self._detach(f"{self._tree.job.own}/{name}")

    def _remove(self, path: str, *, is_tree: bool) -> None:
        entry = self._tree.entries.get(self._tree.name_of(path) or "")
        if is_tree and entry is not None and entry.kind == "large" and state_of(path) == entry.source:
            Path(path).unlink()
            Path(path).mkdir()  # for the call, which refuses a link
        super()._remove(path, is_tree=is_tree)


@contextlib.contextmanager
def noting_opened(tree: OwnerTree) -> Iterator[None]:
    """Find `tree.opened` for the block. A directory only gets the events for its own link to a file."""
    pid = os.getpid()
    folders = {name.rpartition("/")[0] for name, entry in tree.entries.items() if entry.kind == "link"}
    source = inotify.of_process() if 0 < len(folders) <= _MOST_FOLDERS and settings.uses_inotify() else None
    if source is None:
        yield
        return
    paths = filter(os.path.isdir, (f"{tree.job.own}/{folder}" for folder in folders))
    is_complete = all(source.watch(path, _WRITTEN) for path in paths)
    try:
        yield
    finally:
        if os.getpid() == pid:
            events: list[inotify.Event] = []
            while batch := list(source.events()):
                events += batch
            source.clear()
            if is_complete and not any(event.mask & inotify.OVERFLOW for event in events):
                tree.opened = {tree.name_of(event.path) or "" for event in events}
