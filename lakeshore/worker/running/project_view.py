"""Give an attempt its view of the project's files. See `lakeshore.job_files` for the rules."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from lakeshore import settings
from lakeshore.analysis.modules import loaded_own_modules, location_of
from lakeshore.base import own_copy
from lakeshore.base.integrations.registry import FILE_OPENERS, LISTS_RUNS
from lakeshore.base.patching import tolerating
from lakeshore.base.posix import read_file
from lakeshore.errors import LakeshoreError
from lakeshore.ids import time_of
from lakeshore.job_files import kept, patches, programs
from lakeshore.job_files.journal import FOLDER, TICK_SECONDS
from lakeshore.job_files.view import SUFFIXES, Job, View, is_same, status_of
from lakeshore.operations.members import Members
from lakeshore.operations.stored import WorkspaceReport, workspace_frames
from lakeshore.tracking import accesses
from lakeshore.tracking.stamps import FileUse
from lakeshore.worker import job_folder
from lakeshore.worker.running.state import RunState

if TYPE_CHECKING:
    from lakeshore.tracking.reads import Reads

_MOST_ENTRIES: Final = 25_000
"""The effort of the search for files that a job's programs and compiled libraries have written."""


class _View(View):
    """The view of the job's own process, which also knows the job's code."""

    def __init__(self, job: Job, state: RunState, is_key: Callable[[Path], bool]) -> None:
        super().__init__(job)
        self._state, self._is_key = state, is_key
        self._announced: set[str] = set()
        self._at_start: set[str] | None = None

    @functools.cached_property
    def _code(self) -> str:
        """The sources and the arguments."""
        envelope = self._state.envelope
        texts = [each[-1] for each in envelope.fn.get("sources") or ()]
        packed = [envelope.args, envelope.kwargs, *envelope.cfg.get("shown", ())]
        packed += [
            read_file(location_of(sys.modules[name]).file or "") or b"" for name in loaded_own_modules()
        ]
        return "\n".join([*texts, *(bytes(each[: 1 << 20]).decode(errors="replace") for each in packed)])

    def is_key(self, path: str) -> bool:
        """Return whether a path has come from `run.write`."""
        return self._is_key(Path(path))

    def is_output(self, path: str) -> bool:
        """Return whether the code has a call such as ``model.save_model("model.json")``."""
        call = rf"""(save|dump|export|write|sink)\w*\([^()\n]*["'/]{re.escape(Path(path).name)}["']"""
        return path not in self.seen and re.search(call, self._code) is not None

    def is_shared(self, path: str) -> bool:
        """Return whether the running code adds a result to the file, or numbers its run."""
        from lakeshore.shipping.own_folders import appends, intentions  # only sweeps need them

        if path.endswith((".csv", ".tsv", ".jsonl", ".ndjson")) and self.siblings:
            self.shared.add(path)
        is_numbered = path[-1].isdigit() or Path(path).stem[-1:].isdigit() or Path(path).is_dir()
        for caller in () if path in self.shared else intentions.callers():
            site = caller.site if caller.is_users else None
            collects = site and path.endswith(appends.RESULTS) and intentions.collects(site)
            counts = (
                site
                and self.siblings
                and is_numbered
                and (intentions.probes(site) or intentions.counts(site))
            )
            if collects or counts or str(caller.namespace.get("__name__")).startswith(LISTS_RUNS):
                self.shared.add(path)
        return path in self.shared

    def for_reuse(self, uses: Mapping[str, FileUse], reads: Reads) -> dict[str, FileUse]:
        """Return how a job of a grid depends on the project, without the files of the grid's jobs."""

        def own(path: str, use: FileUse) -> FileUse:
            entries = self.journal.of_path.get(path, ())
            if not reads.is_output(path, use) and not any(each.job in self.siblings for each in entries):
                return use
            is_input = path not in self.shared and not any(each.kind == "append" for each in entries)
            stamp = reads.first_stamp(path) if is_input else None
            return FileUse("read", stamp) if stamp and not stamp.is_folder else FileUse("unused")

        return {path: own(path, use) for path, use in uses.items()}

    def announce(self, path: str) -> None:
        """Name a file that the job reads in an earlier version."""
        if path not in self._announced and not self._state.is_forked():
            self._announced.add(path)
            name = os.path.relpath(path, self.job.roots[0])
            self._state.note(
                f"{name} has changed since this job was submitted. The job keeps its earlier version"
            )

    def begin(self) -> None:
        """Remember which files there are, so that siblings can be kept from those that a program creates."""
        if self.job.is_alone:
            self.running  # noqa: B018 - it creates the job's folder
            self._at_start = {entry.path for entry in self._files(is_all=True)}

    def _files(self, *, is_all: bool) -> Iterator[os.DirEntry[str]]:
        """Yield the files of the directory, nearest first, or only below the names that the code has."""
        folders, room = [self.job.roots[0]], _MOST_ENTRIES
        for folder in folders:
            with contextlib.suppress(OSError), os.scandir(folder) as entries:
                for entry in entries:
                    if (room := room - 1) < 0:
                        return
                    is_named = is_all or folder is not folders[0] or self._names(entry.name)
                    if not is_named or entry.name.endswith(".ipynb") or self.key(entry.path) is None:
                        continue
                    if not entry.is_dir(follow_symlinks=False):
                        yield entry
                    elif not os.path.exists(f"{entry.path}/pyvenv.cfg"):  # noqa: PTH110 - faster
                        folders.append(entry.path)

    def _names(self, name: str) -> bool:
        return name in self._code or f"{re.split(r'[0-9]', name)[0] or name}{{" in self._code

    def _find_unseen(self) -> None:
        """Record the files that have changed meanwhile, if a program or compiled code may have done that."""
        job, journal = self.job, self.journal
        own = (each for each in journal.others if each.job == job.id and each.kind == "unseen")
        times = [(float(each.before), each.at) for each in own]
        for entry in self._files(is_all=bool(times)):
            path, status = entry.path, status_of(entry.path)
            if status is None or status.st_ctime < self.began_at:
                continue
            if any(each.at >= job.started_at for each in journal.of_path.get(path, ())):
                continue
            if self.is_being_written(path, status):
                continue
            is_of_program = any(start <= status.st_ctime <= end for start, end in times)
            is_new = self._at_start is not None and path not in self._at_start
            if path not in self.recorded and not path.endswith(".py"):
                if is_of_program or self._names(os.path.relpath(path, job.roots[0]).partition(os.sep)[0]):
                    self.note_found(path, is_new=is_new)
            elif self.is_output(path):
                self.note_found(path, is_new=is_new)
            elif is_of_program or (
                path.endswith((".json", ".txt", ".xml"))
                and entry.name in self._code
                and path not in self.seen
            ):
                self.add("unseen", path, before=str(self.began_at))

    def _settle(self, path: str) -> None:
        """Leave the project with the version of the job that a plain kernel would have run last."""
        placed = [each for each in self.journal.of_path[path] if each.is_placed]
        if not placed or placed[-1].job != self.job.id or placed[-1].kind in ("mkdir", "remove"):
            return
        present, own = status_of(path), status_of(self.own(path))
        if own and not is_same(present, own) and (own.st_nlink > 1 or placed[-1].at >= self.job.started_at):
            self.note_found(path, is_new=False)  # a program has replaced or removed it
        elif path.endswith(SUFFIXES) and present and present.st_mtime > placed[-1].at + TICK_SECONDS:
            self.add("change", path, continues=True)  # for the jobs that were submitted while it was open
        if self.is_key(path):  # `lakeshore.outputs` has placed it, and may have merged the rows of jobs
            return
        last = max(placed, key=lambda each: (each.order, each.job, each.at))
        is_replaced = last.kind == "write" and not any(
            each.continues for each in placed[placed.index(last) + 1 :]
        )
        if last.job != self.job.id and is_replaced and status_of(other := self.journal.kept(last.job, path)):
            self.journal.add(last._replace(continues=False))
            self.put(other, path)

    def finish(self) -> None:
        """Complete the job's versions."""
        job, journal = self.job, self.journal
        with journal.locked():
            for program in list(self.programs):
                program.end()  # type: ignore[attr-defined]
            journal.refresh()
            self._find_unseen()
            journal.refresh()
            paths = [path for path, found in journal.of_path.items() if any(e.job == job.id for e in found)]
            for path in paths:
                self._settle(path)
        for entry in journal.others:
            if entry.kind == "earlier" and entry.job == job.id and entry.at >= job.started_at:
                self.announce(entry.path)
        if paths and not self._state.rules.rank:
            last = {path: [e for e in journal.of_path[path] if e.job == job.id][-1] for path in paths}
            kept.seal(journal, job.id, last)


def _sent_record(state: RunState, folder: Path) -> str:
    """Make a record of the files that were sent, for a worker that cannot read the user's private one."""
    from lakeshore.shipping import traces  # these would delay every child process
    from lakeshore.shipping.manifest import Manifest

    tracer, open_content = traces.current.get(), functools.cache(state.open)
    files: dict[str, list[Any]] = {}
    cfg = state.envelope.cfg
    (folder / "files").mkdir(mode=0o700, parents=True, exist_ok=True)
    for option in filter(None, (cfg.get("files"), cfg.get("argument_files"))):
        with contextlib.suppress(LakeshoreError):  # the server may have lost them
            manifest = Manifest.read(option, state.open)
            # On a host, nothing replaces a named file, and one that is no copy is an earlier job's version.
            for name in manifest.files if tracer is None else manifest.unnamed:
                file = manifest.files.get(name)
                is_sent = tracer is None or tracer.copies.is_copy(os.path.abspath(name))  # noqa: PTH100 - a string
                if file and name.endswith(SUFFIXES) and file.pieces != [] and is_sent:
                    (folder / "files" / str(len(files))).write_bytes(b"".join(file.read(open_content)))
                    files[os.path.realpath(name)] = [str(len(files)), 0, 0]
    (folder / "record").write_text(json.dumps({"files": files}))
    return str(folder / "record")


def _added_after(at: float, manifest: str) -> list[str]:
    """Return the configuration files that a record would now have too, and that are newer than a time."""
    from lakeshore.operations.records import ProjectFiles  # only a rerun needs it

    with accesses.unobserved():
        found = ProjectFiles(()).take_new((), ()).keys() - json.loads(Path(manifest).read_bytes())["files"]
        statuses = {path: status_of(path) for path in found if not path.endswith(".py")}
    return [path for path, status in statuses.items() if status and status.st_ctime > at]


def _job_of(state: RunState, undo: contextlib.ExitStack) -> Job:
    cfg, id = state.envelope.cfg, state.claimed.id
    now = time.time()
    record = cfg["record"]
    is_near = job_folder.folder_of(cfg) is not None or job_folder.submitters_folder(cfg) is not None
    roots, file = [os.getcwd()], record["file"]  # noqa: PTH109 - a string
    home = settings.home()
    if is_near and os.access(file, os.R_OK) and os.access(Path(file).parents[1], os.W_OK):
        home = Path(file).parents[1]  # the submitter's, where `fetch` looks
        roots += [record["root"]] if "root" in record else []
    elif cfg.get("origin", {}).get("folder") == roots[0] and not is_near and os.access(file, os.R_OK):
        pass  # the notebook is on the cluster itself, so no file was sent
    elif "files" in cfg and (state.claimed.owner is not None or not is_near):
        import tempfile

        file = _sent_record(state, Path(undo.enter_context(tempfile.TemporaryDirectory())))
    else:
        file = ""
    order = record["at"] if is_near else min(now, time_of(id) or now)  # another machine has another clock
    at, like = record.get("as_of") or (order, id)
    is_recorded_here = is_near and file == record["file"]
    members = Members.of(state.envelope) if "own_folder" in cfg else None
    siblings = [] if members is None else members.reused + members.ids()
    return Job(
        id=id,
        order=order,
        as_of=(at, "" if "own_folder" in cfg else like),
        since=min([at, *filter(None, map(time_of, siblings))]),
        siblings=siblings,
        is_alone="own_folder" in cfg or "as_of" in record,
        started_at=now,
        folder=str(home / FOLDER),
        store=state.rules.store,
        record=file,
        roots=roots,
        openers=FILE_OPENERS,
        added=_added_after(record["ended_at"], file) if "ended_at" in record and is_recorded_here else (),
    )


of_grid: Final[list[_View]] = []
"""The view of the running job, if that belongs to a grid."""


@contextlib.contextmanager
def following(state: RunState, is_key: Callable[[Path], bool]) -> Iterator[None]:
    """Apply the job's view in the block, and keep its files afterwards."""
    with contextlib.ExitStack() as undo:
        view = _View(_job_of(state, undo), state, is_key)
        description = Path(programs.description_of(view))
        for folder in (*reversed(description.parents[:3]),):
            folder.mkdir(mode=0o700, exist_ok=True)
        description.write_text(json.dumps(view.job._asdict()))
        if state.claimed.fence > 1 and not state.rules.rank:
            Path(view.journal.folder_of(view.job.id), "listing").unlink(missing_ok=True)
        if "own_folder" in state.envelope.cfg:
            state.sink.variables(workspace_frames(WorkspaceReport(area=os.fsencode(view.job.folder))))
        view.begin()
        programs.startup = str(own_copy.path_of(programs.startup))
        of_grid[:] = [view] if "own_folder" in state.envelope.cfg else []
        try:
            with contextlib.ExitStack() as patched:
                patches.install(view, patched, accesses.unobserved, accesses.is_unobserved)
                yield
        finally:
            of_grid.clear()
            if state.is_forked():
                undo.pop_all()
            else:
                with state.cancel.postponed(), accesses.unobserved(), tolerating("keep the job's files"):
                    description.unlink()
                    view.finish()
                if "running" in vars(view):
                    view.running.close()
