"""Run a job on the host of an agent with the modules and files that were sent, and record what it writes."""

from __future__ import annotations

import contextlib
import functools
import glob
import os
import tempfile
from collections import defaultdict
from collections.abc import Callable, Container, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from lakeshore.base import homes
from lakeshore.base.file_names import is_usable_path
from lakeshore.base.text import some
from lakeshore.job_files import kept
from lakeshore.job_files.view import has_content
from lakeshore.operations.stored import WorkspaceReport
from lakeshore.planes.place import short_id
from lakeshore.shipping import traces
from lakeshore.shipping.cluster_sharing import STATE
from lakeshore.shipping.hidden import how_to_send
from lakeshore.shipping.host_copies import Copies
from lakeshore.shipping.job_imports import importing, show_source
from lakeshore.shipping.manifest import (
    HIDDEN,
    FileOptions,
    LeftFile,
    Manifest,
    OpenContent,
    SentModule,
)
from lakeshore.shipping.moved_paths import Move, moved
from lakeshore.shipping.moved_values import MoveCall, move_call
from lakeshore.shipping.outside_files import OutsideLookups
from lakeshore.shipping.own_folders.layout import JobFolder
from lakeshore.shipping.own_folders.paths import shared_path
from lakeshore.shipping.own_folders.running import SweptJob, own_folder, tree_for
from lakeshore.shipping.respelled_calls import Spellings, respell
from lakeshore.shipping.traces import JobPaths, Tracer
from lakeshore.shipping.unsent_files import Stopped, UnsentFiles
from lakeshore.shipping.written_files import Snapshot, is_reported, store_all
from lakeshore.tracking.accesses import Access, unobserved, watching, watching_events
from lakeshore.tracking.patches import reporting_looks
from lakeshore.tracking.reads import MOST_FILES

if TYPE_CHECKING:
    from lakeshore.shipping.git_trees.mount import Mount

_COPY_IT: Final = "copy the data to the host, and pass its directory to `connect --cd`"
_NAME_IT: Final = "write its relative path as a string in the job's code"
_FOLDER: Final = "_LAKESHORE_JOB_FOLDER"
_STAND_IN: Final = """\
def __run__(file, source):
    import importlib.util, linecache, os
    names = globals()
    del names["__run__"]
    file = os.path.abspath(os.path.join(os.environ.get({folder!a}, ""), file))
    names["__file__"] = __spec__.origin = __spec__.loader.path = file
    names.get("__path__", []).append(os.path.dirname(file))
    linecache.cache[file] = (len(source), None, importlib.util.decode_source(source).splitlines(True), file)
    exec(compile(source, file, "exec"), names)
__run__({file!a}, {source!a})
"""
"""A module for the job's programs. The file at its own place may be the version of another running job."""


@dataclass(frozen=True, slots=True)
class HostedJob:
    """What a workspace needs from the worker that runs a job. The job's directory is the current one.

    Attributes
    ----------
    submitted_from : str
        The directory on the submitter's machine.
    is_in_users_folder : bool
        Whether the job runs in the directory of ``--cd``, in which nothing may be replaced.
    root, notebook_folders : Path
        The worker's root directory, and the directory with the counterparts of all submitters' directories.
    mount : Mount or None
        The git tree that was sent with the job.
    note : callable
        Writes a sentence to the job's log.
    report : callable
        Writes facts to the job's journal.
    store : callable
        Stores a file under a key of the job, and returns whether that succeeded.
    is_forked : callable
        Returns whether this is a process that the job has forked.
    remember, remembered : callable
        Store a value for the job's later attempts, and return those of the earlier ones.
    swept : SweptJob or None
        A job of a sweep gets its own version of the directory, once its files are in place.
    id, rank : str or None, int or None
        The job's id, and which of its ranks this process is. Rank 0 reports the files of all.
    move : type
        Translates the job's absolute paths.
    stores_all : bool
        Whether to store large files and those of calls too, because no agent serves the directory.
    advice : str
        How the user can provide data that is not sent.
    copies : callable
        Creates the job's `Copies`.
    """

    options: FileOptions
    submitted_from: str
    is_in_users_folder: bool
    root: Path
    notebook_folders: Path
    mount: Mount | None
    open_content: OpenContent
    note: Callable[[str], None]
    report: Callable[[WorkspaceReport], None]
    store: Callable[[Path, str], bool]
    is_forked: Callable[[], bool]
    remember: Callable[[Any], None]
    remembered: Callable[[], list[Any]]
    swept: SweptJob | None = None
    id: str | None = None
    rank: int | None = None
    move: type[Move] = Move
    stores_all: bool = False
    advice: str = _COPY_IT
    copies: Callable[..., Copies] = Copies


def workspace(job: HostedJob) -> contextlib.AbstractContextManager[MoveCall]:
    """Return `Workspace.provided` for a job that runs in the working directory."""
    return Workspace(job).provided()


class Workspace:
    """One attempt of a job in a directory that other jobs use too.

    Attributes
    ----------
    prefix : str
        What precedes each path of the directory, if the files are provided in a tree instead.
    will_continue : bool
        Set it in the block if a job that raises no exception may still get another attempt.
    """

    def __init__(self, job: HostedJob) -> None:
        self.job = job
        self.folder = Path.cwd()
        self.prefix = ""
        self.will_continue = False
        self.manifest, self._import_owner = _read(job)
        self._adapt_manifest()
        self._state = job.root / STATE
        self._state.mkdir(exist_ok=True)
        changed = traces.changed_copies(job.remembered())
        self.copies = job.copies(
            self._state,
            self.folder,
            self.manifest,
            is_users=job.is_in_users_folder,
            changed=changed,
            job=job.id,
        )
        self._own: JobFolder | None = None
        self._tracer: Tracer | None = None

    def _adapt_manifest(self) -> None:
        """Remove the entries that `copies` must not provide."""

    @contextlib.contextmanager
    def provided(self) -> Iterator[MoveCall]:
        """Provide the job's files and modules. Yield a function that adjusts the paths in the job's call.

        Raises
        ------
        TransportError
            If the job lacks a file of the project, or would read an outdated version.
        """
        job, manifest = self.job, self.manifest
        with self._placed():
            old = job.submitted_from or str(self.folder)
            new = f"{self.prefix}{self.folder}"
            self._move = job.move(old, new, manifest.root, job.is_in_users_folder, manifest.links)
            moved.set(self._move)  # each job has its own context
            owner = None if self._import_owner is None else (new, self._import_owner)
            with _importing(manifest, Path(new), job.mount, owner):
                self._watch_in(self.prefix)
                _fail_if_lacking(job, self._unsent)
                self.accesses = _Accesses(self.copies, self.folder, manifest, skips_rewritten=job.stores_all)
                with self._explaining(self._watch()):
                    yield functools.partial(move_call, modules=manifest.modules, move=self._move)
                _fail_if_lacking(job, self._unsent)

    @contextlib.contextmanager
    def _placed(self) -> Iterator[None]:
        """Keep the job's files in place during the block."""
        with self.copies.placed(self.job.open_content, self.job.note):
            self._note_left()
            yield

    def _note_left(self) -> None:
        _note_left(self.manifest.left, self.copies, self.job)

    def _watch_in(self, prefix: str) -> None:
        """Create the listeners for what the job lacks, if its paths begin with a prefix."""
        move = self._move._replace(new=str(self.folder))
        self._unsent = UnsentFiles(self.copies, self.manifest, move, prefix.__add__)
        counterparts = f"{prefix}{self.job.notebook_folders.resolve()}"
        self._outside = OutsideLookups(Path(f"{prefix}{self.folder}"), Path(counterparts))

    def _watch(self) -> contextlib.AbstractContextManager[None]:
        """Prepare to find what the job writes. Return the context in which the job must run."""
        job, copies = self.job, self.copies
        context: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        if job.swept is not None:
            tree = tree_for(job.swept, self._state, filter(copies.has_created, copies.paths()))
            self._own = tree.job
            self.accesses.visible = tree.entries
            context = own_folder(job.swept, tree)
            self._watch_in(tree.move.tree)
        # Many calls run in one directory at once, and each would store the files of all the others.
        if job.stores_all or not job.options.get("is_call"):
            self._report_start()
            near = (f"{self.folder}{os.sep}", f"{job.notebook_folders.resolve()}{os.sep}")
            self._tracer = Tracer(Snapshot(self.folder), near, copies, self.accesses.paths, job.remember)
        traces.current.set(self._tracer if self._own is None else None)  # its own files outlast an attempt
        return context

    def _report_start(self) -> None:
        report = WorkspaceReport(folder=os.fsencode(self.folder))
        if ignored := self.copies.ignored_contents():  # the job may be fetched before it ends, or be killed
            report["sent"] = ignored
        self.job.report(report)

    @contextlib.contextmanager
    def _explaining(self, context: contextlib.AbstractContextManager[None]) -> Iterator[None]:
        """Run the block in a context. Afterwards, say what the job has lacked, and report its files."""
        job, unsent, outside = self.job, self._unsent, self._outside
        try:
            top = self.folder if job.is_in_users_folder else job.notebook_folders.resolve()
            respell(Spellings(str(top), job.note) if self.manifest.ignores_case else None)
            with (
                context,
                reporting_looks(),
                watching(self.accesses.note),
                watching(unsent.note),
                watching_events(unsent.note_event),
                watching(outside.note),
                watching_events(outside.note_event),
            ):
                yield
            absent = outside.absent()
            if absent and not job.is_forked():
                job.note(
                    f"the job looked for {some(absent)}, which the host does not have. If it is on your own "
                    f"machine, {_NAME_IT}"
                )
        except Stopped:
            pass  # it becomes an ordinary error afterwards
        except Exception as error:
            unsent.note_error(error)
            if unsent.error() is None and _is_missing_file(error):
                place = "on another machine" if job.move is Move else "in another directory"
                job.note(
                    f"the job ran {place}. If the missing file is on your own machine, "
                    f"{_NAME_IT}, so that the file is sent with the job. Alternatively, {job.advice}"
                )
            if unsent.error() is None:
                raise
        finally:
            respell(None)
            if not job.is_forked():
                self.copies.adopt_written()
                self.accesses.explain(
                    job.note, job.advice, is_in_place=job.submitted_from == str(self.folder)
                )
                for text in unsent.notes():
                    job.note(text)
                self._finish(outside.sought)

    def _lacks_files(self) -> bool:
        return self._unsent.error() is not None

    def _finish(self, sought: dict[str, int]) -> None:
        """Store and report what the job has used and written."""
        if self._tracer is not None:
            self._report_found(self._tracer.found(), sought)
            _store_written(self.job, self.copies, self._tracer, self._own)

    def _report_found(self, found: Iterable[str], sought: dict[str, int]) -> None:
        """Report the files that the job used and that an earlier job has left, and what it `sought`."""
        names = [os.path.relpath(path, self.folder) for path in sorted(found)]
        if (names or sought) and not self.copies.is_users:
            self.job.report(WorkspaceReport(found=list(filter(is_usable_path, names)), sought=sought))


def _fail_if_lacking(job: HostedJob, unsent: UnsentFiles) -> None:
    error = unsent.error()
    if error is not None:
        if not job.options.get("is_call"):
            job.report(WorkspaceReport(missing=sorted(filter(is_usable_path, unsent.missing))))
        raise error


def _read(job: HostedJob) -> tuple[Manifest, Hashable]:
    """Return the job's whole manifest, and the owner of its imports."""
    files = job.options["files"]
    manifest = Manifest.read(files, job.open_content)
    if not job.options.get("is_call"):
        return manifest, None
    # Calls share their modules only while the files are the same, since an import may read a file.
    owner = [files]
    if "argument_files" in job.options:
        of_arguments = Manifest.read(job.options["argument_files"], job.open_content)
        manifest = manifest.joined(of_arguments)
        if of_arguments.modules:
            owner.append(job.options["argument_files"])
    return manifest, tuple(owner)


def _store_written(job: HostedJob, copies: Copies, tracer: Tracer, own: JobFolder | None) -> None:
    """Store and report the files that the job wrote in or near its directory."""
    if job.rank == 0:  # outside its directory, a process finds only the files that it has opened itself
        tracer.add_written(copies.written_by_other_ranks())
    versions = OwnVersions(job.id, tracer.before) if job.id and not job.rank and own is None else None
    written = tracer.written()
    copies.note_written(written)
    if job.rank:
        copies.tell_first_rank(written)
        return
    if own is not None:
        opened = {path: found for path, found in written.items() if path in tracer.paths.opened}
        job.report(_own_report(job, own, opened, copies.sent_contents()))
        return
    sources = {} if versions is None else versions.among(written, tracer.before.folder)
    if versions is not None:
        written = {
            path: written[path] if each == path else Path(each).stat() for path, each in sources.items()
        }
    report = tracer.before.report(
        written, copies.sent_contents(), job.store, is_only_way=job.stores_all, sources=sources
    )
    report["is_shared"] = copies.is_shared and any(sources.get(path, path) == path for path in written)
    job.report(report)


def _own_report(
    job: HostedJob, own: JobFolder, shared: dict[str, os.stat_result], sent: dict[str, str]
) -> WorkspaceReport:
    """Store the files of a sweep's job: its own, and those that it has written together with the others."""
    changes = {name: change.kind for name, change in own.record.changes.items() if is_reported(name)}
    kept = {}
    for name, kind in changes.items():
        with contextlib.suppress(OSError):  # it has been removed
            if kind == "appended":
                shared[str(own.project / name)] = (own.project / name).stat()
            elif kind == "written" and (own.kept / name).is_file():
                shared.pop(str(own.project / name), None)
                kept[str(own.kept / name)] = (own.kept / name).stat()
    files = store_all(own.kept, kept, job.store, is_only_way=job.stores_all)
    files += store_all(own.project, shared, job.store, is_only_way=job.stores_all)
    touched = {*changes, *(file.name for file in files)}
    return WorkspaceReport(
        written=list(map(list, files)),
        removed=[name for name, kind in changes.items() if kind == "removed"],
        created=[name for name, kind in changes.items() if kind == "folder"],
        sent={name: content for name, content in sent.items() if name in touched},
        is_shared=False,
    )


class _Accesses:
    """The paths that a job uses, and those among them that may not be what the user expects."""

    def __init__(self, copies: Copies, folder: Path, manifest: Manifest, *, skips_rewritten: bool) -> None:
        sent = {os.path.normpath(folder / name) for name in manifest.files}
        self.paths = JobPaths(sent, opened=set(sent), unsent=set())
        self.visible: Container[str] | None = None  # the names that a job of a sweep starts with
        self._copies = copies
        self._folder = folder
        self._partial = {os.path.normpath(folder / name) for name in manifest.partial}
        if copies.is_users:  # a directory that the user has put there need not match the local one
            self._partial = set(filter(copies.has_created, self._partial))
        self._listed: set[str] = set()
        self._foreign: set[str] = set()
        self._skips_rewritten = skips_rewritten
        self._rewritten: set[str] = set()  # a job that reads these finds nothing of an earlier job

    def note(self, access: Access, path: str) -> None:
        sent, opened, unsent = self.paths
        path = shared_path(path)
        if access == "write" and self._skips_rewritten and len(self._rewritten) < MOST_FILES:
            self._rewritten.add(path)
        is_use = access in ("read", "argument", "look", "append") and path not in self._rewritten
        if is_use and path not in sent and len(unsent) < MOST_FILES and self._is_visible(path):
            unsent.add(path)
        if access == "read" and path in self._partial:
            self._listed.add(os.path.relpath(path, self._folder))
        if access in ("read", "argument", "name", "write", "append") and path not in opened:
            if len(opened) < MOST_FILES:
                opened.add(path)
            with unobserved():  # the ledger is no input of the job
                if access != "write" and self._copies.is_foreign(path):
                    self._foreign.add(os.path.relpath(path, self._folder))

    def _is_visible(self, path: str) -> bool:
        return self.visible is None or path.removeprefix(f"{self._folder}{os.sep}") in self.visible

    def explain(self, note: Callable[[str], None], advice: str, *, is_in_place: bool) -> None:
        if self._listed:
            note(
                f"the job listed the directory {some([repr(name) for name in sorted(self._listed)])}, but "
                "only some of its files were sent. To send the files, write a pattern such as 'data/*.csv' "
                f"in the job's code. Alternatively, {advice}"
            )
        if self._foreign and not is_in_place:  # there, the kernel reads the very same files
            note(
                f"the job read {some(sorted(self._foreign))}, which was sent with another running job or "
                f"to a kernel, and may differ from your version. To send a file with this job, {_NAME_IT}"
            )


def _note_left(left: Mapping[str, LeftFile], copies: Copies, job: HostedJob) -> None:
    """Name the paths that were not sent, unless the host has them."""
    by_text = defaultdict[str, list[str]](list)
    for name, file in left.items():
        path = Path(os.path.abspath(os.path.expanduser(name)))  # noqa: PTH100, PTH111 - they raise no error
        if not _is_on_host(str(path), copies):
            fix = f"If the job needs it, {job.advice}"
            if file.reason == HIDDEN:
                fix = how_to_send("the directory that you submit from")
            by_text[f"was not sent, because {file.reason}. {fix}"].append(name)
        elif file.size_bytes is not None and path.is_file() and path.stat().st_size != file.size_bytes:
            text = f"on the host differs from your version. Your version was not sent, because {file.reason}"
            by_text[text].append(name)
    for text, names in by_text.items():
        job.note(f"{some(names)} {text}")


def _is_on_host(pattern: str, copies: Copies) -> bool:
    """Return whether a path or pattern matches anything other than what was created for a job."""
    if os.path.exists(pattern):  # noqa: PTH110 - it raises no error
        return not copies.has_created(pattern)
    matches = glob.iglob(pattern, recursive=True)  # noqa: PTH207 - the pattern is absolute
    return not all(map(copies.has_created, matches))


def _is_missing_file(error: BaseException) -> bool:
    if any(isinstance(each, FileNotFoundError) for each in (error, error.__cause__, error.__context__)):
        return True
    # The error of a notebook's kernel or of a C library only describes its cause.
    description = f"{getattr(error, 'type', '')} {error.args[:2]}"
    return "FileNotFoundError" in description or "No such file or directory" in description


def _importing(
    manifest: Manifest, folder: Path, mount: Mount | None, owner: Hashable
) -> contextlib.AbstractContextManager[None]:
    """Import the modules that were sent as if they were in `folder`, which other jobs share."""
    modules = manifest.modules
    path = [""]
    if mount is not None:
        # The job's function must come from its git tree, so nothing may hide the packages of that tree.
        mounted = {name.partition(".")[0] for name in modules if mount.brings(name)}
        modules = {name: each for name, each in modules.items() if name.partition(".")[0] not in mounted}
        path = []
    in_folder = {}
    for name, module in modules.items():
        if module.file is not None:
            file = os.path.normpath(folder / module.file)
            show_source(file, module.source, is_final=True)
            module = SentModule(file, module.source)
        in_folder[name] = module
    if modules:  # for the programs that the job starts; the worker restores its environment after each job
        unpacked = str(_unpacked(modules))
        os.environ[_FOLDER] = str(folder)
        path.insert(0, unpacked)
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [unpacked, os.environ.get("PYTHONPATH")]))
    return importing(path, in_folder, owner=owner)


def _unpacked(modules: Mapping[str, SentModule]) -> Path:
    """Return a directory from which other processes import these versions, as if from the modules' places."""
    version = short_id(Manifest(modules=dict(modules)).packed().hex(), _STAND_IN)
    target = homes.private("modules") / version
    if target.is_dir():
        return target
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
        top = Path(scratch, "modules")
        top.mkdir()
        for name, module in modules.items():
            if module.file is not None:
                place = top / module.import_path(name)
                place.parent.mkdir(parents=True, exist_ok=True)
                place.write_text(
                    _STAND_IN.format(folder=_FOLDER, file=module.file, source=bytes(module.source))
                )
        with contextlib.suppress(OSError):  # another job has just done the same
            top.rename(target)
    return target


class OwnVersions:
    """What the view of a job has kept. Create it after the job, and before its directory is scanned."""

    def __init__(self, job: str, before: Snapshot) -> None:
        self._job, self._before = job, before
        self._journal = journal = kept.journal_here(before.at)
        journal.refresh()
        self._sources: dict[str, str] = {}
        for path, state in kept.versions_of(journal, job).items():
            if source := kept.version_of(journal, job, path, state):
                self._sources[path] = source
                if any(each.job != job for each in journal.of_path.get(path, ())):
                    with contextlib.suppress(OSError):
                        self._stamp(path, source, state[1])

    def _stamp(self, path: str, source: str, modified_ns: int) -> None:
        """Give a version its own time. `fetch` knows it by that, and two jobs may write within one tick."""
        modified_ns += 1 + int(short_id(self._job), 16) % 10**6
        with self._journal.locked():
            for each in (source, path) if has_content(path, source) else (source,):
                os.utime(each, ns=(modified_ns, modified_ns))

    def among(self, changed: Mapping[str, object], folder: Path) -> dict[str, str]:
        """Return the file with the job's version of each path, given the paths that have `changed`."""
        found = {}
        others = dict(self._sources)
        for path in changed:
            real = os.path.realpath(path)
            writers = {each.job for each in self._journal.of_path.get(real, ())}
            if not writers or self._job in writers:
                found[path] = others.pop(real, path)
        # The directory no longer shows these, as another job has removed or replaced them.
        inside = {path: source for path, source in others.items() if Path(path).is_relative_to(folder)}
        return found | {path: each for path, each in inside.items() if not self._before.had(path, each)}
