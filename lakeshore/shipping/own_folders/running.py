"""Run a job of a sweep in its own version of the working directory."""

from __future__ import annotations

import ast
import contextlib
import functools
import os
import re
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NotRequired, TypedDict

from lakeshore.base import copying
from lakeshore.base.integrations.imports import patched
from lakeshore.base.locks import RLock
from lakeshore.base.text import some
from lakeshore.base.threads import in_background
from lakeshore.errors import TransportError
from lakeshore.operations.members import Members
from lakeshore.operations.stored import WorkspaceReport
from lakeshore.shipping.kernel_guard import is_placeholder
from lakeshore.shipping.own_folders import baseline, intentions
from lakeshore.shipping.own_folders.appends import RESULTS, Use
from lakeshore.shipping.own_folders.baseline import Baseline, Entry, is_private, is_users_name
from lakeshore.shipping.own_folders.intentions import callers, if_found, with_functions
from lakeshore.shipping.own_folders.layout import Area, JobFolder, Record, discard
from lakeshore.shipping.own_folders.paths import SWEEP_PATCHES, own_move
from lakeshore.shipping.own_folders.publishing import is_vacant, publish, publish_live
from lakeshore.shipping.own_folders.tree import Tree
from lakeshore.shipping.returned import names_by_reason, state_of
from lakeshore.tracking import accesses
from lakeshore.tracking.accesses import Access, absolute
from lakeshore.tracking.reads import Reads
from lakeshore.tracking.stamps import ABSENCES, FileUse, stamp_of

_LIVE_SECONDS: Final = 1.0
_LIVE_SHARE: Final = 0.02
"""The part of a job's time that may go into showing its files while it runs."""
NAMED_BYTES: Final = 256 * 1024 * 1024
"""The total size of the linked files that are copied because the cell or a command names them."""
_LARGEST_NAMED_BYTES: Final = 32 * 1024 * 1024
_MOST_LINKS: Final = 40
_SHELL_TEST: Final = re.compile(r"""(?:\[|\btest) (?:! )?-[efs] ["']?([^\s"';]+)""")
_DATABASES: Final = (".db", ".sqlite", ".sqlite3")
_EMPTY_BYTES: Final = 1024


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


class Writes:
    """The listeners for one attempt. They create the file `failure` if a copy fails."""

    def __init__(self, tree: Tree, failure: Path) -> None:
        self._tree = tree
        self._failure = failure
        self._room_bytes = NAMED_BYTES
        self._linked = {entry.state for entry in tree.entries.values() if entry.kind == "link"}
        self._lock = RLock()

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle an audit event. This is the listener for `accesses.watching_events`."""
        if event == "open" and not arguments[2] & accesses.WRITING:
            return
        with accesses.unobserved():
            if event == "open" and not arguments[2] & (os.O_TRUNC | os.O_APPEND):  # it would keep any rows
                self._note("look", absolute(arguments[0]))
            if event in accesses.COMMANDS:
                self.expect(accesses.texts_of(arguments[accesses.COMMANDS[event]]))
            elif event in ("open", "os.truncate", "os.utime", "os.chmod"):
                self._detach(os.fsdecode(arguments[0]))
            elif event == "sqlite3.connect":
                path, options = accesses.database_of(arguments[0])
                for suffix in () if "mode=ro" in options else ("", "-wal", "-shm"):
                    self._detach(path + suffix)
            elif event in ("os.remove", "shutil.rmtree") and arguments[-1] in (-1, None):
                self._remove(absolute(arguments[0]), is_tree=event == "shutil.rmtree")

    def on_access(self, access: Access, path: str) -> None:
        """Record a use of a file. This is the listener for `accesses.watching`."""
        if access in ("append", "write", "remove") or (access == "read" and path.endswith(RESULTS)):
            self._note(access, path)
        elif access == "look" and accesses.is_in_background():  # a program has reported it
            self._note("look", path)
        elif access in ("look", "read") and not os.path.lexists(path):
            with accesses.unobserved():
                caller = next(callers(), None)
                if caller is not None and caller.is_users:
                    self._note("look", path)
                    self._note(if_found(caller.site), path)

    def _note(self, use: Use, path: str) -> None:
        if path.startswith(self._tree.move.tree):
            with accesses.unobserved():
                self._tree.appends.note(use, os.path.relpath(path, self._tree.job.own))

    def expect(self, texts: Iterable[str]) -> None:
        """Prepare for a command, or for a cell with these strings."""
        texts = [self._tree.move.to_host(text) for text in texts]
        for word in _SHELL_TEST.findall(" ".join(texts)):
            self._note("look", absolute(word))
        for word, is_appended in accesses.redirections_in(texts):
            self._note("append" if is_appended else "write", absolute(word))
            self._detach(word)
        for path in sorted(accesses.named_in(texts), key=os.path.getsize):
            name = self._tree.name_of(path) or ""
            entry = self._tree.entries.get(name)
            if entry is None or not self._tree.is_linked(name) or is_private(name, entry):
                continue
            if entry.size_bytes <= min(self._room_bytes, _LARGEST_NAMED_BYTES):
                self._room_bytes -= entry.size_bytes
                self._detach(path)

    def _detach(self, given: str) -> None:
        path = Path(given).absolute()
        for _ in range(_MOST_LINKS):
            path = path.parent.resolve() / path.name
            name = self._tree.name_of(str(path))
            if name is None:
                return
            with self._lock:
                if is_placeholder(str(path)):
                    return
                if self._is_shared(name, path):
                    self._copy(path)
            if not path.is_symlink():
                return
            path = path.parent / path.readlink()

    def _is_shared(self, name: str, path: Path) -> bool:
        """Tell a link to the baseline, which the job may have renamed, from one that the job has made."""
        if not self._tree.is_linked(name):
            return False
        return name in self._tree.entries or path.is_symlink() or state_of(path) in self._linked

    def _copy(self, path: Path) -> None:
        try:
            copying.detach(path)
        except OSError:
            self._failure.touch()

    def _remove(self, path: str, *, is_tree: bool) -> None:
        """Remove the real counterpart of a path that all jobs share, such as ``../out``."""
        self._note("remove", path)
        real = self._tree.move.to_submitter(path)
        if state_of(path) != real or self._tree.name_of(path) is not None:
            return
        if is_tree:
            shutil.rmtree(real)
            Path(path).unlink()
            Path(path).mkdir()  # for the call, which refuses a link
        else:
            Path(real).unlink()


class Sharing:
    """The listeners that replace a path of a job with a link to the project's, just before it is used."""

    def __init__(self, tree: Tree, *, cell_only_inserts: bool) -> None:
        self._cell_only_inserts = cell_only_inserts
        self._tree = tree
        self._job = tree.job
        self._numbered: set[Path] = set()
        self._reserved: set[str] = set()
        self._lock = RLock()

    def _name_of(self, path: Any) -> str | None:
        """Return the name of one of the job's paths, which is empty for its directory."""
        name = self._tree.name_of(accesses.absolute(path) + os.sep)
        return name and name.removesuffix(os.sep)

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle an audit event. This is a listener for `accesses.watching_events`."""
        if event == "open":
            return
        with accesses.unobserved():
            if event == "sqlite3.connect":
                self._connect(accesses.database_of(arguments[0])[0])
            elif event in ("os.listdir", "os.scandir"):
                self._show_runs(self._name_of(arguments[0] or "."))
            elif event in accesses.GLOBS:
                self._show_runs(self._name_of(accesses.glob_of(event, arguments)[0]))
            elif event in ("os.rename", "os.remove") and arguments[-1] in (-1, None):
                self._move(arguments[0], self._name_of(arguments[1]) if event == "os.rename" else None)

    def on_access(self, access: accesses.Access, path: str) -> None:
        """Handle a use of a file. This is a listener for `accesses.watching`."""
        name = self._tree.name_of(path)
        if name is None:
            return
        with accesses.unobserved():
            is_results = access in ("look", "read", "name") and name.endswith(RESULTS) and _collects()
            if is_results or (
                access == "look" and name.endswith(_DATABASES) and self._only_inserts(if_exists=True)
            ):
                self._share(name)
            elif (
                access in ("write", "append")
                and "share" in self._tree.appends.uses_of(name)
                and not os.path.lexists(path)
            ):
                self._tree.link_to_project(name, "share")  # the job has moved the old version away
            elif access in ("look", "mkdir") and name not in self._reserved and not os.path.lexists(path):
                self._show_taken(name)
                if access == "mkdir" and Path(name).parent in self._numbered and self._may_link(name):
                    self._reserved.add(name)  # before another job takes the number
                    (self._job.project / name).mkdir(parents=True, exist_ok=True)

    def _connect(self, path: str) -> None:
        own = self._tree.move.to_host(path)
        name = self._name_of(own)
        # Code that has found no database expects an empty one.
        if not name or path == ":memory:" or self._tree.appends.uses_of(name) & {"look", "write"}:
            return
        # A tracker opens the project's file directly. An earlier connection may have changed the job's own.
        if own != path or (not self._tree.change_of(name) and self._only_inserts(if_exists=False)):
            self._share(name)

    def _only_inserts(self, *, if_exists: bool) -> bool:
        users = [caller for caller in callers() if caller.is_users and caller.site.statements]
        if not users:  # a connection of an earlier cell is being opened again
            return self._cell_only_inserts
        scopes = tuple(scope for each in users for scope in with_functions(each.site.scope, each.namespace))
        return intentions.if_found(users[0].site) != "remove" and intentions.only_inserts(
            scopes, if_exists=if_exists
        )

    def _may_link(self, name: str) -> bool:
        """Return False if the job has cleared a path, must start without it, or reaches it through a link."""
        own = self._job.own / name
        is_cleared = self._tree.appends.was_removed(name) or name in self._job.record.undone
        return not is_cleared and own.parent.resolve() == own.parent and not is_placeholder(str(own))

    def _share(self, name: str) -> None:
        tree = self._tree
        with self._lock:
            uses = tree.appends.uses_of(name)
            entry = tree.entries.get(name)
            if tree.is_shared(name) or not self._may_link(name) or (entry is not None and not entry.is_file):
                return
            # A job that finds no file may begin with an empty one. Any other write has made it its own.
            own = self._job.own / name
            is_begun = (
                entry is None and "look" in uses and own.exists() and own.stat().st_size <= _EMPTY_BYTES
            )
            if "append" in uses or ("write" in uses and not is_begun):
                return
            real = self._job.project / name
            if own.parent.exists():
                real.parent.mkdir(parents=True, exist_ok=True)
            if own.exists() and not real.exists():
                shutil.copy2(own, real)
            if real.parent.exists():
                tree.link_to_project(name, "share")
            else:  # the link is made when the job writes the file
                tree.appends.note("share", name)

    def _move(self, source: Any, target: str | None) -> None:
        """Make the coming rename or removal act on a shared file, and not only on the link to it."""
        name = self._name_of(source)
        if name and self._tree.is_shared(name) and Path(source).exists():
            Path(source).unlink()
            shutil.move(self._job.project / name, source)
        if target and "share" in self._tree.appends.uses_of(target):
            self._tree.link_to_project(target, "share")
            shutil.move(source, self._job.project / target)
            Path(source).symlink_to(self._job.project / target)

    def _show_taken(self, name: str) -> None:
        """Show a path of another job to code that is searching for a free name."""
        caller = next(callers(), None)
        if caller is not None and intentions.probes(caller.site):
            self._numbered.add(Path(name).parent)
            self._show(name)
        else:  # as in `len(os.listdir(runs)) if os.path.isdir(runs) else 0`
            self._show_runs(name)

    def _show_runs(self, folder: str | None) -> None:
        """Show the numbered entries of other jobs to code that is counting them."""
        caller = None if folder is None else next(callers(), None)
        if folder is None or caller is None or not caller.is_users or not intentions.counts(caller.site):
            return
        self._numbered.add(Path(folder))
        written = map(Path, self._tree.appends.names("write"))
        if folder and any(each.match(f"{folder}/*[0-9]*") for each in written):  # it counts its own files
            return
        code = ast.unparse(caller.site.scope)
        for path in (self._job.project / folder).glob("*[0-9]*"):
            stem = re.split(r"\d", path.name)[0]
            if folder or re.search(rf"""['"/]{re.escape(stem)}[{{%*'"]""", code):
                self._show(str(Path(folder, path.name)))

    def _show(self, name: str) -> None:
        if (
            not os.path.lexists(self._job.own / name)
            and (self._job.project / name).exists()
            and self._may_link(name)
        ):
            self._tree.link_to_project(name, "see")


def _collects() -> bool:
    return any(intentions.collects(caller.site) for caller in callers() if caller.is_users)
