"""Run a job of a sweep in its own version of the working directory."""

from __future__ import annotations

import contextlib
import functools
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NotRequired, TypedDict

from lakeshore.base.integrations.imports import patched
from lakeshore.base.text import some
from lakeshore.base.threads import in_background
from lakeshore.errors import TransportError
from lakeshore.operations.members import Members
from lakeshore.operations.stored import WorkspaceReport
from lakeshore.shipping.own_folders import baseline
from lakeshore.shipping.own_folders.baseline import Baseline, Entry, is_users_name
from lakeshore.shipping.own_folders.layout import Area, JobFolder, Record, discard, discard_old
from lakeshore.shipping.own_folders.paths import SWEEP_PATCHES, own_move
from lakeshore.shipping.own_folders.publishing import is_vacant, publish, publish_live
from lakeshore.shipping.own_folders.sharing import Sharing
from lakeshore.shipping.own_folders.tree import Tree
from lakeshore.shipping.own_folders.writes import Writes
from lakeshore.shipping.returned import names_by_reason, state_of
from lakeshore.tracking import accesses
from lakeshore.tracking.reads import Reads
from lakeshore.tracking.stamps import ABSENCES, FileUse, stamp_of

_LIVE_SECONDS: Final = 1.0
_LIVE_SHARE: Final = 0.02
"""The part of a job's time that may go into showing its files while it runs."""


class Leftover(TypedDict):
    """A path, its `state_of`, and its former size, which is None if it did not exist."""

    name: bytes
    state: str
    size_bytes: int | None


class FolderOption(TypedDict):
    """The ``own_folder`` option of a job.

    Attributes
    ----------
    leftovers : list
        Only for a cell with a `cells.request.Replay`: what the notebook's own run of it has written.
    only_inserts : bool
        Whether the cell only adds rows to databases.
    """

    leftovers: NotRequired[list[Leftover]]
    only_inserts: NotRequired[bool]


@dataclass(frozen=True, slots=True)
class SweptJob:
    """What `own_folder` needs from the worker. The functions are those of a `HostedJob`.

    Attributes
    ----------
    members : Members or None
        None if the sweep has only this job.
    """

    id: str
    option: FolderOption
    members: Members | None
    note: Callable[[str], None]
    report: Callable[[WorkspaceReport], None]
    is_forked: Callable[[], bool]


class OwnFolder:
    """The directory of the running job."""

    def __init__(self, tree: Tree, writes: Writes) -> None:
        self.tree = tree
        self._writes = writes

    @contextlib.contextmanager
    def following(self, reads: Reads, texts: Iterable[str]) -> Iterator[None]:
        """Show the files of the cell in the project while it runs in the block."""
        with accesses.unobserved():
            self._writes.expect(texts)
        try:
            with in_background(functools.partial(self._show, reads), "lakeshore-sweep"):
                yield
        finally:
            reads.refresh()
            self.tree.written.update(filter(None, map(self.tree.name_of, reads.changed())))

    def _show(self, reads: Reads, is_done: threading.Event) -> None:
        shown: dict[str, str] = {}
        seconds = 0.0
        while not is_done.wait(max(_LIVE_SECONDS, seconds / _LIVE_SHARE)):
            started = time.thread_time()
            with accesses.unobserved(), contextlib.suppress(OSError):  # the job's end reports any problem
                for path in (self.tree.job.path, self.tree.baseline.path):  # so that they do not count as old
                    os.utime(path)
                names = filter(self._is_own, filter(None, map(self.tree.name_of, reads.changed())))
                states = {name: state_of(self.tree.job.own / name) for name in names}
                if states != shown:
                    publish_live(self.tree, dict(states.items() - shown.items()))
                shown = states
            seconds = time.thread_time() - started

    def _is_own(self, name: str) -> bool:
        """Return whether a path is the job's, and does not lead through a link."""
        folder = (self.tree.job.own / name).parent
        return all(map(is_users_name, Path(name).parts)) and folder.resolve() == folder

    def uses_of_project(self, uses: Mapping[str, FileUse], reads: Reads) -> dict[str, FileUse]:
        """Return how the job depends on the project. Its own versions of files are no part of that."""
        job = self.tree.job
        placed = functools.cache(job.area.placed)

        def is_of_another_job(name: str) -> bool:
            found = placed().get(name) if os.path.lexists(job.project / name) else None
            return found is not None and found.job in job.record.members

        def moved(path: str, use: FileUse) -> FileUse:
            own = self.tree.move.to_host(path)
            name = self.tree.name_of(own)
            if name is None:
                return use
            is_new = name not in self.tree.entries
            if self.tree.is_shared(name) and (is_new or self.tree.change_of(name)):
                return FileUse("unused")
            if own != path:  # a tracker writes to the project directly
                return FileUse("unused") if is_new and reads.is_output(path, use) else use
            if use in ABSENCES and name not in self.tree.entries and is_of_another_job(name):
                return FileUse("unused")
            return self._input(path, reads) if reads.is_output(path, use) and self._is_own(name) else use

        with accesses.unobserved():
            return {self.tree.move.to_submitter(path): moved(path, use) for path, use in uses.items()}

    def _input(self, path: str, reads: Reads) -> FileUse:
        entry = self.tree.entries.get(self.tree.name_of(path) or "")
        if entry is None or not entry.is_file:
            return FileUse("unused")
        stamp = reads.first_stamp(path)
        if stamp is None and entry.kind == "link" and entry.state == state_of(path):  # it was only copied
            stamp = stamp_of(path)
        return FileUse("unused") if stamp is None else FileUse("read", stamp)


current: ContextVar[OwnFolder | None] = ContextVar("lakeshore_own_folder", default=None)
"""The directory of the running job, if it belongs to a sweep. Each job has its own context."""


def tree_for(swept: SweptJob, home: Path, sent: Iterable[str] = ()) -> Tree:
    """Build a job's version of the working directory. `sent` has the paths that were placed for this job."""
    project = Path.cwd()
    members = swept.members
    ids = [swept.id] if members is None else members.reused + members.ids()
    sweep = swept.id if members is None else members.first
    with accesses.unobserved(), _explained(f"create its own version of {project}"):
        area = Area.of(project, home)
        if swept.id == sweep:
            discard_old(home)
        taken = baseline.take(area, sweep, project, ids)
        job = area.job(swept.id) or JobFolder(area, swept.id, Record(str(project), sweep, ids))
        if job.record.state == "new":
            job.record.sent = _lacking(taken, project, sent)
        tree = Tree(job, taken)
        if job.record.state == "new":
            job.record.undone = undone_in(swept, tree.entries)
        tree.build()
    swept.report(WorkspaceReport(area=os.fsencode(area.path)))
    for note in taken.notes():
        swept.note(note)
    return tree


def undone_in(swept: SweptJob, entries: Mapping[str, Entry]) -> dict[str, int | None]:
    """Return `Record.undone`. The baseline may be later than the kernel's look at the files."""
    undone = {}
    changed = []
    for leftover in swept.option.get("leftovers", ()):
        name = os.fsdecode(leftover["name"])
        state, size_bytes = leftover["state"], leftover["size_bytes"]
        entry = entries.get(name)
        if entry is None:
            continue
        # A host's copy of the same content may have another time.
        is_copy = state.startswith(f"{entry.size_bytes} ")
        is_same = entry.state == state or (entry.is_file and is_copy)
        if (is_same and entry.is_file) or (size_bytes is None and (is_same or is_vacant(entry.state))):
            undone[name] = size_bytes
        else:
            changed.append(name)
    hidden = {name for name in undone if undone[name] is None}
    changed += [name for name in entries.keys() - hidden if name.rpartition("/")[0] in hidden]
    if changed:
        swept.note(
            f"{some(sorted(set(changed)))} differs from the notebook's version, so the job starts with the "
            "files that its repeated statements wrote in the notebook, as a second Run All would"
        )
    return {} if changed else undone


def _lacking(taken: Baseline, project: Path, sent: Iterable[str]) -> dict[str, Entry]:
    """Return what only this job was sent, as when the swept value is the name of a file."""
    entries: dict[str, Entry] = {}
    inside = f"{project}{os.sep}"
    for name in sorted(path.removeprefix(inside) for path in sent if path.startswith(inside)):
        known = taken.entries.get(name)
        state = state_of(inside + name)
        if known is not None and (
            known.kind in ("folder", "shared", "large") or state == known.state or is_vacant(state)
        ):
            continue
        above = name.rpartition("/")[0]
        parent = entries.get(above) or taken.entries.get(above)
        if not above or (parent is not None and parent.kind == "folder"):
            with contextlib.suppress(FileNotFoundError):
                entries[name] = Entry.of(inside + name)
    return entries


@contextlib.contextmanager
def own_folder(swept: SweptJob, tree: Tree) -> Iterator[None]:
    """Run the block in a job's tree. Afterwards, keep the job's changes and show them in the project."""
    job = tree.job
    failure = job.path / "failure"
    sharing = Sharing(tree, cell_only_inserts=swept.option.get("only_inserts", False))
    writes = Writes(tree, failure)
    current.set(OwnFolder(tree, writes))
    own_move.set(tree.move)
    has_succeeded = False
    try:
        os.chdir(job.own)
        with (
            patched(SWEEP_PATCHES),
            accesses.watching_events(sharing.on_event),
            accesses.watching(sharing.on_access),
            accesses.watching_events(writes.on_event),
            accesses.watching(writes.on_access),
        ):
            yield
        has_succeeded = True
    finally:
        if not swept.is_forked():
            with accesses.unobserved(), _explained("keep its files"):
                os.chdir(job.project)
                _finish(swept, tree, failure, has_succeeded=has_succeeded)


def _finish(swept: SweptJob, tree: Tree, failure: Path, *, has_succeeded: bool) -> None:
    if failure.exists():  # the file is gone from the tree, which must not count as the job's work
        discard(tree.job.path)
        raise OSError("a file could not be copied before the job changed it")
    tree.finish(has_succeeded=has_succeeded)
    for why, names in names_by_reason(publish(tree)).items():
        swept.note(f"could not put {some(names)} into {tree.job.project} ({why}). It is in {tree.job.kept}")
    if has_succeeded:
        tree.appends.clean_up()
    for note in tree.job.record.notes:
        swept.note(note)


@contextlib.contextmanager
def _explained(action: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise TransportError(
            f"a job of the sweep could not {action}: {error}. Check that the disk has space, and that the "
            "worker may write there."
        ) from error
