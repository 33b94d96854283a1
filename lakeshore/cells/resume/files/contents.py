"""`FileContents`: give a resumed cell its files as they were at the snapshot."""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import os
import re
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NotRequired, TypedDict

from lakeshore.analysis import bytecode
from lakeshore.analysis.modules import is_users_definition
from lakeshore.base import posix
from lakeshore.base.patching import Patches, Wrapper
from lakeshore.cells.lookups import infer_inputs
from lakeshore.cells.opened.written import versions_at
from lakeshore.cells.pickling import passes
from lakeshore.cells.request import Cell
from lakeshore.cells.resume.aspects import Aspect, Rebuild, Session
from lakeshore.cells.resume.databases import modified_ns, open_databases
from lakeshore.cells.resume.files import paths, set_aside
from lakeshore.cells.resume.files.events import Observer
from lakeshore.cells.resume.files.memory_maps import MemoryMaps
from lakeshore.cells.resume.files.remains import Remains, StoredRemains
from lakeshore.cells.resume.files.restart import FirstLog, LostAttempt, Restart
from lakeshore.cells.resume.files.rollback import Output, Rollback, sample_of
from lakeshore.cells.resume.files.set_aside import SetAside
from lakeshore.cells.resume.files.undo_log import Change, UndoLog
from lakeshore.cells.resume.obstacles import CannotResume
from lakeshore.cells.resume.process.user_code import UserCode
from lakeshore.cells.settings import loggers
from lakeshore.context import run
from lakeshore.shipping import traces
from lakeshore.tracking import accesses, native, stamps
from lakeshore.tracking.places import Listing, walk
from lakeshore.worker.os_process import process_token

_FIRST_LOG: Final = "first log of files"
_USES: Final = ("read", "look", "database")
_MOST_SYNCED: Final = 100
"""The number of files for which a snapshot waits until they are on the disk."""
_WRITING_CALLS: Final = frozenset({"commit", "to_sql", "write_database", "insert_one", "insert_many"})
_WRITING_SQL: Final = re.compile(r"(?i)\s*(insert\s+(\w+\s+){0,2}into|update\s+\S+\s+set|delete\s+from)\s")
_SEARCH_SECONDS: Final = 10.0
_WITHOUT_DATA: Final = (".py", "-shm")
"""Users edit their modules while a cell runs, and merely reading a database changes its shared memory."""
_Handlers = dict[str, list[logging.FileHandler]]


class _Facts(TypedDict):
    """What a snapshot knows about files. It is stored as JSON, which also takes names that are not Unicode.

    Attributes
    ----------
    tag : str
        The key of the values that are remembered after this snapshot.
    outputs : dict
        The fields of each `Output`, by path.
    mapped : list of str
        The files that are mapped for writing.
    samples : dict
        The `sample_of` each file that the job has authored, if other jobs may write to the same paths.
    """

    tag: str
    outputs: dict[str, tuple[Any, ...]]
    mapped: list[str]
    remains: StoredRemains
    samples: NotRequired[dict[str, str]]


class _Remembered(TypedDict, total=False):
    """The fields of a `Change`, or what was left when an attempt had undone all changes before."""

    change: tuple[Any, ...]
    undone: StoredRemains


class FileContents(Aspect):
    """The files that the cell writes. The package describes how they are restored."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._remains = Remains(session)
        self._observer = Observer(self._remains)
        self._exits = contextlib.ExitStack()
        self._started_ns = time.time_ns()
        self._n_tags = 0
        self._tag = ""
        self._synced: dict[str, Output] = {}
        self._samples: dict[str, str] = {}
        self._maps = MemoryMaps(self._started_ns)
        self._mapped: list[str] = []
        self._undecided: set[str] = set()
        self._kept: set[str] = set()  # the recorded changes that were not undone
        self._settled: set[str] = set()  # the recent files that need no note, or get another one

    @property
    def _attempt(self) -> int:
        """A number that grows with each attempt. It is only 1 in the first."""
        return run.fence

    @property
    def _backups(self) -> Path:
        return set_aside.backup_folder_of(self.session.job or "unnamed")

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Follow the cell's changes to files."""
        observer = self._observer
        with self._exits, accesses.watching_events(observer.on_event):
            accesses.skip_reads(observer.on_event)
            if self.session.shares_files:
                self._exits.enter_context(native.reporting_completions(observer.on_completion))
            try:
                yield
            finally:
                may_be_undone = bool(self._tag) or self.session.cell["may_retry"]
                if may_be_undone and self.session.sink.process == process_token():
                    observer.writers.flush()  # if the cell has failed, a retry has to undo this data too
                    self._remains.explain(self._started_ns)
                observer.writers.release()
                observer.log = None  # a file that stays open may still report its writes
                observer.forget_names()

    def start(self) -> None:
        """Undo the earlier attempts, and record what a later one has to undo."""
        observer = self._observer
        with accesses.unobserved():
            if self._attempt > 1 and not self.session.sink.has_own_checkpoints:
                self._undo_lost_attempts()
            folder = self._backups / f"{self._attempt}-first"
            observer.writers.adopt_open(each.stream for found in file_handlers().values() for each in found)
        self._use_log(FirstLog(folder, functools.partial(self._announce, folder)))
        self._exits.enter_context(accesses.watching(self._on_early_access))
        self._allow_leftovers()

    def _use_log(self, log: UndoLog) -> None:
        log.shares_files = self.session.shares_files
        self._observer.log = log

    def _announce(self, folder: Path) -> None:
        self.session.sink.remember({_FIRST_LOG: os.fsencode(folder), "started_ns": self._started_ns})

    def _undo_lost_attempts(self) -> None:
        logs = [each for each in self.session.sink.remembered() if type(each) is dict and _FIRST_LOG in each]
        if not logs:
            return
        attempts = [LostAttempt(Path(os.fsdecode(log[_FIRST_LOG])), log["started_ns"]) for log in logs]
        with SetAside(self.session) as aside:
            restart = Restart(attempts, aside, shares_files=self.session.shares_files)
            restart.run()
        self._kept = restart.kept()
        self._undecided = restart.undecided
        self._remains.leftovers |= restart.leftovers()
        for note in restart.notes:
            self.session.note(note)

    def name_unrestored(self, since: float) -> set[str]:
        """Warn of the changes after a Unix time that are still there. Return those that have no record."""
        session = self.session
        unrecorded = changed_since(since, session.cell, session.namespace) - self._settled - self._kept
        if unrecorded or self._kept:
            note = (
                f"the interrupted attempt may have changed {paths.shown(unrecorded | self._kept)}. That was "
                "not undone, so the lines, rows and other changes that the cell repeats may be there twice"
            )
            if session.shares_files and not self._kept:
                note += ". Files that only other jobs write are not affected"
            session.note(note)
        elif not self._tag and may_write_database(UserCode.of_cell(session)):  # it may be on a server
            session.note("rows that the interrupted attempt has committed to a database may be there twice")
        return unrecorded

    def _on_early_access(self, access: accesses.Access, path: str) -> None:
        log = self._observer.log
        if access not in _USES and not self._undecided:
            return
        if not isinstance(log, FirstLog) or accesses.is_in_background():
            return
        with self._observer.handling():
            if access in _USES:
                log.note_access(access, path)
            if not self._undecided or paths.target_of(path) not in self._undecided:
                return
            if access == "read":
                self._undecided.clear()
            elif access == "append":  # it is no checkpoint, so the next attempt undoes this one too
                log.add_use("ignored", path)
                self.session.sink.leave()

    def reduce(self, obj: Any) -> Rebuild | None:
        """Rebuild a writable memory map."""
        return self._maps.reduce(obj)

    def facts(self) -> str:
        """Flush all files, and return the versions of those that the job has written."""
        self._mapped = self._maps.take(self.session.inputs)
        self._observer.catch_up()
        self._observer.writers.flush()
        self._add_named()
        outputs = self._outputs()
        if self.session.shares_files:
            self._take_samples(outputs)
        self._sync(outputs)
        self._n_tags += 1
        self._tag = f"files-{self._attempt}-{self._n_tags}"
        remains = self._remains.to_stored()
        facts = _Facts(
            tag=self._tag, outputs=dict(outputs), mapped=self._mapped, remains=remains, samples=self._samples
        )
        return json.dumps(facts)

    def _take_samples(self, outputs: dict[str, Output]) -> None:
        earlier = self._samples
        self._samples = {}
        for path in self._observer.authored.intersection(outputs):
            output = outputs[path]
            sample = earlier.get(path) if output == self._synced.get(path) else None
            if output.size_bytes and (sample := sample or sample_of(path, output.size_bytes)):
                self._samples[path] = sample

    def _add_named(self) -> None:
        """Add the files that the cell names and that have changed, since C code writes without an event."""
        for named in accesses.named_in(self.session.cell["texts"]):
            path = paths.target_of(named)
            version = paths.version_of(path)
            if version is not None and version.modified_ns > self._started_ns:
                self._observer.written.setdefault(path, False)

    def _outputs(self) -> dict[str, Output]:
        written = self._observer.written
        outputs = {}
        databases = open_databases()  # they are never restored, and `_sync` would release their locks
        with self._observer.lock:
            for path, is_appended in list(written.items()):
                version = paths.version_of(path)
                if version is None:
                    del written[path]
                    self._observer.authored.discard(path)
                elif path not in databases:
                    outputs[path] = Output(version.size_bytes, version.modified_ns, is_appended)
        return outputs

    def _sync(self, outputs: dict[str, Output]) -> None:
        """Put new data on the disk, so that a crash of the machine does not make the snapshot useless."""
        new = [path for path, output in outputs.items() if output != self._synced.get(path)]
        self._synced = outputs
        for path in [path for path in new if outputs[path].size_bytes][:_MOST_SYNCED]:
            with (
                contextlib.suppress(OSError),  # a resuming job checks the size
                posix.opened(path, os.O_RDONLY | os.O_NONBLOCK) as descriptor,
            ):
                os.fsync(descriptor)

    def stored(self) -> None:
        """Start a new undo log."""
        remember = functools.partial(self._remember_change, self._tag)
        with self._observer.lock, accesses.unobserved():
            shutil.rmtree(self._backups, ignore_errors=True)
            # The backups of an attempt that has lost its claim must not mix with those of the next.
            folder = self._backups / f"{self._attempt}-{self._tag}"
            self._use_log(UndoLog(folder, remember))
            self._observer.forget_names()
        for path in self._mapped:
            self._observer.before_mapping(path)

    def _remember_change(self, tag: str, change: Change) -> None:
        self.session.sink.remember({tag: json.dumps(_Remembered(change=change))})

    def prepare(self, facts: str) -> None:
        """Undo what the lost part did to the files."""
        saved: _Facts = json.loads(facts)
        self._tag = saved["tag"]
        outputs = {path: Output(*fields) for path, fields in saved["outputs"].items()}
        samples = saved.get("samples", {})
        self._remains.inherit(saved["remains"])
        changes = self._lost_changes()
        with accesses.unobserved(), SetAside(self.session) as aside:
            rollback = Rollback(self._remains, aside, shares_files=self.session.shares_files)
            rollback.undo(changes)
            rollback.find_replaced(outputs, samples)
            rollback.check(outputs)
        self._kept = rollback.exposed
        self._settled = {path for path, output in outputs.items() if modified_ns(path) == output.modified_ns}
        if self.session.shares_files:  # `rollback.notes` names them
            self._settled |= rollback.shared | rollback.replaced
        spoiled = self._remains.spoiled.intersection(saved["mapped"])
        if spoiled:
            raise CannotResume(f"it had mapped {paths.shown(spoiled)}, which has changed since")
        # The cell repeats what the lost part did, so its writers go on with what is left of that.
        repeated = {change.path for change in changes} | self._remains.leftovers | self._remains.spoiled
        (passes.current() or passes.Pass()).accepted |= versions_at(
            repeated - rollback.shared - rollback.replaced, hashed_bytes=-1
        )
        for note in rollback.notes():
            self.session.note(note)
        self.session.sink.remember({self._tag: json.dumps(_Remembered(undone=self._remains.to_stored()))})
        self._observer.written |= {path: output.is_appended for path, output in outputs.items()}
        self._observer.authored.update(samples)
        tracer = traces.current.get()
        if tracer is not None:
            tracer.add_written(self._remains.leftovers)
        self._synced = outputs
        self._mapped = saved["mapped"]

    def _lost_changes(self) -> list[Change]:
        """Return the changes after the snapshot that no attempt has undone yet."""
        changes = []
        for value in self.session.sink.remembered():
            if type(value) is not dict or self._tag not in value:
                continue
            remembered: _Remembered = json.loads(value[self._tag])
            if "change" in remembered:
                changes.append(Change(*remembered["change"]))
            else:
                changes.clear()
                self._remains.inherit(remembered["undone"])
        return changes

    def restore(self, objects: Any) -> None:
        """Follow the files that have been opened again, and what the cell does with the remains."""
        observer = self._observer
        self.stored()
        self._settled |= open_databases() | self._remains.leftovers
        observer.writers.search()
        if self._remains.replaced:
            for descriptor in stamps.open_files().values():
                with contextlib.suppress(OSError):  # it is not a file
                    self._remains.continue_in(paths.path_of(descriptor))
        if self._remains:
            self._exits.enter_context(accesses.watching(observer.on_access))
        self._allow_leftovers()

    def _allow_leftovers(self) -> None:
        if self._remains.leftovers:
            patches = self._exits.enter_context(Patches())
            patches.add(lambda: os, "mkdir", functools.partial(_MakeFolder, self._observer))


class _MakeFolder(Wrapper):
    """A wrapper for `os.mkdir` that succeeds once for each directory which the lost part has created."""

    def __init__(self, observer: Observer, mkdir: Callable[..., None]) -> None:
        super().__init__(mkdir, "os:mkdir")
        self._observer = observer

    def __call__(self, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        if not self._observer.has_made_folder(path, dir_fd):
            self.__wrapped__(path, mode, dir_fd=dir_fd)


# Find the files that a lost attempt may have changed, including those of C code and other programs. Only
# their times are compared, after the crash. This costs a healthy cell nothing, but it also finds the changes
# of other processes. It is therefore a reason to stop or to warn, and never one to undo anything.


@accesses.unobserved()
def changed_since(since: float, cell: Cell, namespace: dict[str, Any]) -> set[str]:
    """Search the project, the open files, and the places that the cell and the variables name.

    The result includes the directories that could not be searched in time.
    """
    inferred = infer_inputs(cell, namespace)
    places = inferred.places
    named = places.files | accesses.named_in(inferred.texts)
    for descriptor in stamps.open_files().values():
        with contextlib.suppress(OSError):  # it is not a file
            named.add(paths.path_of(descriptor))
    with_logs = (path + suffix for path in named for suffix in ("", "-wal", ".wal"))
    changed = {path for path in with_logs if _has_new_data(path, since)}

    def visit(folder: str, listing: Listing) -> None:
        files = (f"{folder}{os.sep}{name}" for name in listing.files)
        changed.update(path for path in files if _has_new_data(path, since))

    skipped = walk([places.project, *sorted(places.folders)], places, visit, seconds=_SEARCH_SECONDS)
    found = filter(places.includes, changed.union(skipped))
    return {paths.target_of(path.removesuffix("-wal").removesuffix(".wal")) for path in found}


def may_write_database(code: UserCode) -> bool:
    """Return whether code has a call or an SQL statement that changes a database, which may have no file."""
    texts = (text for each in code.codes for text in bytecode.string_literals(each.code))
    return bool(code.identifiers & _WRITING_CALLS) or any(map(_WRITING_SQL.match, texts))


def _has_new_data(path: str, since: float) -> bool:
    try:
        found = os.stat(path)  # noqa: PTH116 - a data set may have millions of files
    except OSError:
        return False
    # A file that was sent from another machine has the modification time of that machine's clock.
    is_new = min(found.st_mtime_ns, found.st_ctime_ns) > since * 1e9 - paths.CLOCK_NS
    return is_new and found.st_size > 0 and not path.endswith(_WITHOUT_DATA)


# `LogHandlers`: carry over the handlers of `logging` that write to files, or whose classes are the user's.
# The settings of a cell describe only a plain `logging.FileHandler`, and create a new one. A rotating handler
# would be lost, and a variable would no longer be the handler of its logger.


class LogHandlers(Aspect):
    """Those handlers of each logger. They are pickled with their open files."""

    def objects(self) -> dict[str, list[logging.Handler]]:
        """Return the handlers by the name of their logger."""
        return _carried()

    def restore(self, objects: dict[str, list[logging.Handler]]) -> None:
        """Replace the handlers that the notebook's settings have created."""
        for name, handlers in _carried().items():
            for handler in handlers:
                logging.getLogger(name).removeHandler(handler)
        for name, handlers in objects.items():
            for handler in handlers:
                logging.getLogger(name).addHandler(handler)


def _carried() -> dict[str, list[logging.Handler]]:
    of_files = file_handlers()
    found: dict[str, list[logging.Handler]] = {}
    for name, logger in loggers.by_name().items():
        others = (each for each in logger.handlers if not isinstance(each, logging.FileHandler))
        handlers = [*of_files.get(name, ()), *(each for each in others if is_users_definition(type(each)))]
        if handlers:
            found[name] = handlers
    return found


def file_handlers() -> _Handlers:
    """Return the user's handlers that write to files, by the name of their logger."""
    found = {}
    for name, logger in loggers.by_name().items():
        of_files = [each for each in logger.handlers if isinstance(each, logging.FileHandler)]
        handlers = list(filter(_is_carried, of_files))
        if handlers:
            found[name] = handlers
    return found


def _is_carried(handler: logging.FileHandler) -> bool:
    """Return whether a handler is not a library's own, and has not lost its file."""
    kind = type(handler)
    if kind.__module__ not in ("logging", "logging.handlers") and not is_users_definition(kind):
        return False
    if handler.stream is None:
        return True
    try:
        return os.path.samestat(os.fstat(handler.stream.fileno()), Path(handler.baseFilename).stat())
    except (OSError, ValueError):
        return False
