"""`Observer`: work out what each audit event and each write does to the files, and tell those who need it."""

from __future__ import annotations

import contextlib
import functools
import io
import os
import stat
import threading
from collections.abc import Callable, Iterator
from typing import Any

from lakeshore.base.locks import RLock
from lakeshore.cells.resume.files import paths, undo_log
from lakeshore.cells.resume.files.remains import Remains
from lakeshore.cells.resume.files.undo_log import LoggedFile, UndoLog
from lakeshore.cells.resume.files.writers import Writers, descriptor_of
from lakeshore.job_files.patches import in_project
from lakeshore.tracking import accesses
from lakeshore.tracking.accesses import WRITING, Access
from lakeshore.tracking.reads import MOST_FILES


class Observer:
    """Follows the changes to the user's files.

    Attributes
    ----------
    written : dict
        For each file and directory that the job has written, whether it was appended to.
    authored : set of str
        Those files that it has written from their start, or appended to. That excludes a shared database.
    log : UndoLog or None
        None while a snapshot is being restored, and if no later attempt could undo the changes.
    before_change : callable
        Receives each path that may be about to change, whether or not there is a log.
    """

    def __init__(self, remains: Remains) -> None:
        self.written: dict[str, bool] = {}
        self.authored: set[str] = set()
        self.log: UndoLog | None = None
        self.before_change: Callable[[str], object] = lambda path: None
        self.writers = Writers(self._before_write, self._before_escape)
        self.lock = RLock()
        self._remains = remains
        self._redirected: set[str] = set()  # the files to which a running command appends
        self._resolved: dict[tuple[str, str], str] = {}  # by the working directory and a directory's name
        self._names: set[object] = set()  # of the files that have been opened since the snapshot
        self._unexamined: set[tuple[str, Any]] = set()  # further ones, each after the working directory
        self._is_saturated = False
        self._process = os.getpid()
        self._handler: int | None = None  # the thread that holds the lock to handle an event
        self._handlers: dict[str, Callable[..., None]] = {
            "os.remove": self._remove,
            "os.rmdir": functools.partial(self._remove, is_of_folder=True),
            "os.mkdir": self._make_folder,
            "os.rename": self._rename,
            "os.link": self._link,
            "os.symlink": self._symlink,
            "os.truncate": self._truncate,
            "sqlite3.connect": self._connect,
            accesses.COMMAND_ENDED: self._end_command,
        }

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle an audit event. This is the listener for `accesses.watching_events`."""
        if event == "open":
            self._on_open(*arguments)
        elif (event in accesses.COMMANDS or event in self._handlers) and _is_observed():
            with self.handling():
                if event != "os.mkdir":
                    self.forget_names()
                if event in accesses.COMMANDS:
                    self._command(arguments[accesses.COMMANDS[event]])
                else:
                    self._handlers[event](*arguments)

    def forget_names(self) -> None:
        """Examine each file anew, because there is a new log, or because names may lead to other files."""
        self._resolved.clear()
        accesses.shortcuts.clear()
        self.writers.counted.clear()

    def catch_up(self) -> None:
        """Complete `written` with the files that were only listed, because no log had room for them."""
        self._is_saturated = False
        self._names.clear()
        while self._unexamined:
            folder, given = self._unexamined.pop()
            if not isinstance(given, int):
                path, kind = self._resolve(os.path.join(folder, os.fsdecode(given)))  # noqa: PTH118 - faster
                if kind == stat.S_IFREG and accesses.is_users_file(path) and path not in self.written:
                    self._add_written(path, is_appended=False)

    def _on_open(self, given: Any, mode: str | None, flags: int) -> None:
        """Do as little as possible, since a loop may write thousands of files."""
        is_further = self._is_saturated and flags & os.O_TRUNC and given not in self._names
        if is_further and len(self._unexamined) < MOST_FILES:
            self._unexamined.add((os.getcwd(), given))  # noqa: PTH109 - faster
            return
        if not flags & (WRITING | os.O_CREAT) or accesses.is_in_background():
            return
        log = self.log
        self.writers.counted.pop(given, None)
        if isinstance(given, int):  # the file was handled when the descriptor was opened
            self._adopt(mode, is_logged=log is not None)
            return
        path, kind = self._resolve(os.fsdecode(given))
        is_followed = kind in (0, stat.S_IFREG) and accesses.is_users_file(path)
        is_logged = log is not None and (not log.is_full or path in log.files)
        self._adopt(mode, is_logged=is_followed and is_logged)
        if not is_followed:
            return
        self._names.add(given)
        self._is_saturated = not (is_logged or self._remains) and len(self._names) > undo_log.MOST_FILES
        was_appended = kind and self.written.get(path)
        if is_logged or self._remains:
            with self.handling():
                self._open(path, mode, flags)
                if log is not None and flags & os.O_CREAT and path not in self._remains.first_lines:
                    self.writers.counted[given] = log.files.get(path)
        else:
            is_in_place = not flags & (os.O_APPEND | os.O_TRUNC)
            self._add_written(path, is_appended=bool(flags & os.O_APPEND), is_in_place=is_in_place)
        if not flags & os.O_APPEND:
            accesses.shortcuts.clear()
        elif was_appended and mode is not None:
            ignore = functools.partial(self._adopt, mode, is_logged=False)
            accesses.add_shortcut((given, mode, flags), self.writers.count_opening if is_logged else ignore)

    def _adopt(self, mode: str | None, *, is_logged: bool) -> None:
        if not is_logged:
            self.writers.is_complete = False
        elif mode is not None:  # `os.open` has no mode, and no object
            self.writers.adopt_opening()

    def _resolve(self, given: str) -> tuple[str, int]:
        """Return the result of `paths.target_of`, and the type of that file or 0."""
        folder, separator, name = given.rpartition(os.sep)
        key = "" if given.startswith(os.sep) else os.getcwd(), folder + separator  # noqa: PTH109 - faster
        resolved = self._resolved.get(key)
        if resolved is None:
            resolved = self._resolved[key] = paths.target_of(folder + separator).rstrip(os.sep)
        path = f"{resolved}{os.sep}{name}"
        mode = paths.mode_of(path)
        if stat.S_ISLNK(mode):
            path = paths.target_of(path)
            mode = paths.mode_of(path)
        return path, stat.S_IFMT(mode)

    def on_access(self, access: Access, path: str) -> None:
        """Handle a use of a file. This is the listener for `accesses.watching`."""
        if access not in ("read", "argument", "look") or not self._remains or not _is_observed():
            return
        with self.handling():
            if access != "look":
                self._remains.before_read(paths.target_of(path))
            else:
                self._remains.before_look(paths.target_of(path))

    def has_made_folder(self, given: Any, folder_descriptor: int | None) -> bool:
        """Return whether `os.mkdir` has nothing to do, because the lost part has created the directory."""
        if self._remains.leftovers and _is_observed():
            with self.handling():
                path = paths.entry_of(given, folder_descriptor)
                if paths.is_folder(path) and self._remains.may_create(path):
                    self._create(path)
                    return True
        return False

    def before_mapping(self, path: str) -> None:
        """Keep a file that can be changed through memory at any time."""
        with self.handling():
            self._modify(path)
            self._stop_counting(path)

    @contextlib.contextmanager
    def handling(self) -> Iterator[None]:
        """Let the block handle an event, without being observed itself."""
        # An error would be raised by the user's call. A resuming job notices a change that has no record.
        with self.lock, accesses.unobserved(), contextlib.suppress(Exception):
            outer = self._handler
            self._handler = threading.get_ident()
            try:
                yield
            finally:
                self._handler = outer

    def _is_handling_here(self) -> bool:
        return self._handler == threading.get_ident()

    def _open(self, path: str, mode: str | None, flags: int) -> None:
        if flags & os.O_EXCL:
            self._remains.make_room(path)
        exists = os.access(path, os.F_OK)
        if (exists and flags & os.O_EXCL) or not (exists or flags & os.O_CREAT):  # the call will fail
            return
        if flags & os.O_APPEND:
            self._append(path)
        elif flags & os.O_TRUNC or not exists:
            self._overwrite(path, exists=exists)
        else:
            if flags & os.O_RDWR:
                self._remains.before_read(path)
            self._modify(path)
        if mode is None and not flags & os.O_APPEND:
            self._stop_counting(path)

    def _append(self, path: str) -> None:
        self._remains.before_append(path)
        self._add_written(path, is_appended=True)
        if self.log is not None:
            if paths.version_of(path) is None or path in self._remains.first_lines:
                self.log.record_if_first("created", path)
            self.log.before_append(path)

    def _overwrite(self, path: str, *, exists: bool) -> None:
        if not exists or path in self._remains.leftovers:
            self._create(path)
        self._remains.forget(path)
        self._remains.first_lines.pop(path, None)
        self._add_written(path, is_appended=False)
        if self.log is not None and exists:
            self.log.before_replace(path, "truncate")

    def _modify(self, path: str) -> None:
        self._add_written(path, is_appended=False, is_in_place=True)
        if self.log is not None:
            self.log.before_replace(path, "modify")

    def _create(self, path: str) -> None:
        self._remains.forget(path)
        self._add_written(path, is_appended=False)
        if self.log is not None:
            self.log.record_if_first("created", path)

    def _stop_counting(self, path: str) -> None:
        if self.log is not None:
            self.log.stop_counting(path)

    def _add_written(self, path: str, *, is_appended: bool, is_in_place: bool = False) -> None:
        self.before_change(path)
        if len(self.written) < MOST_FILES or path in self.written:
            self.written[path] = is_appended
            if not is_in_place:
                self.authored.add(path)

    def _remove(self, given: Any, folder_descriptor: int, *, is_of_folder: bool = False) -> None:
        path = paths.entry_of(given, folder_descriptor)
        if _is_followed(path):
            self._remains.before_removal(path, is_of_folder=is_of_folder)
            self._unlink(path)

    def _unlink(self, path: str) -> None:
        self.before_change(path)
        if self.log is not None and paths.version_of(path) is not None:
            self.log.before_replace(path, "unlink")

    def _make_folder(self, given: Any, mode: int, folder_descriptor: int) -> None:
        path = paths.entry_of(given, folder_descriptor)
        if _is_followed(path) and paths.version_of(path) is None:
            self._create(path)

    def _rename(self, old: Any, new: Any, old_descriptor: int, new_descriptor: int) -> None:
        source = paths.entry_of(old, old_descriptor)
        target = paths.entry_of(new, new_descriptor)
        remains = self._remains
        if source in remains.spoiled or source in remains.absent or source in remains.replaced:
            remains.before_read(source)
        if source == target or paths.version_of(source) is None:
            return
        moved = [source]
        if paths.is_folder(source):
            moved = [*paths.entries_under(source), source]
            self._remains.make_room(target)  # only an empty directory can be replaced
        if _is_followed(source):
            for path in moved:
                self._remains.forget(path)
                self._unlink(path)
        if not _is_followed(target):
            return
        if paths.version_of(target) is None or target in self._remains.leftovers:
            self._create(target)
        self._unlink(target)
        self._stop_counting(target)
        if self.log is not None:
            self.log.note_written(target, source)
        for path in moved:
            renamed = target + path.removeprefix(source)
            self._remains.forget(renamed)
            self._add_written(renamed, is_appended=False)

    def _link(self, old: Any, new: Any, old_descriptor: int, new_descriptor: int) -> None:
        self._symlink(old, new, new_descriptor)

    def _symlink(self, old: Any, new: Any, folder_descriptor: int) -> None:
        path = paths.entry_of(new, folder_descriptor)
        if _is_followed(path):
            self._remains.make_room(path)
            if paths.version_of(path) is None:
                self._create(path)
                self._stop_counting(path)

    def _truncate(self, given: Any, length: int) -> None:
        path = paths.target_of(given)
        if _is_followed(path) and paths.version_of(path) is not None:
            self._modify(path)
            if length > os.lstat(path).st_size:
                self._stop_counting(path)

    def _connect(self, database: Any) -> None:
        name, _ = accesses.database_of(database)
        if name in ("", ":memory:"):
            return
        path = paths.target_of(name)
        if not _is_followed(path):
            return
        if paths.version_of(path) is None:
            self._create(path)
            self.authored.discard(path)
        else:  # other jobs may have committed too, so a database is never restored
            self._expose(path)

    def _expose(self, path: str) -> None:
        self.before_change(path)
        if self.log is not None:
            self.log.record_if_first("exposed", path)

    def _command(self, command: Any) -> None:
        texts = accesses.texts_of(command)
        for word, is_appended in accesses.redirections_in(texts):
            path = paths.target_of(word)
            if not _is_followed(path) or paths.is_folder(path):
                continue
            if is_appended:
                self._append(path)
                self._redirected.add(path)
            elif self.log is None or paths.version_of(path) is None or path in self._remains.leftovers:
                self._create(path)
            else:  # the sign may be quoted, so the file must stay as it is
                self._remains.forget(path)
                self._modify(path)
            self._stop_counting(path)
        for path in accesses.named_in(texts):
            self._expose(paths.target_of(path))

    def _end_command(self) -> None:
        while self._redirected:
            path = self._redirected.pop()
            if self.log is not None:
                self.log.resume_counting(path)
                self.log.note_written(path, path)

    def on_completion(self, given: str) -> None:
        """Record the version in which native code has left a file."""
        with self.handling():
            if self.log is not None:
                self.log.note_written(paths.target_of(in_project(given)), paths.target_of(given))

    def _before_write(self, file: io.FileIO, data: Any) -> LoggedFile | None:
        # A snapshot is not observed, but the data that it flushes is the cell's.
        if self._is_handling_here() or os.getpid() != self._process or accesses.is_in_background():
            return None
        with self.handling():
            path = _followed_path(file)
            if path is None:
                return None
            is_appended = "a" in file.mode
            self._add_written(path, is_appended=is_appended)
            if self.log is None:
                return None
            if is_appended:
                self.log.before_append(path)
            else:
                self.log.before_write(path, file.tell())
            record = self.log.files.get(path)
            if is_appended and path in self._remains.first_lines:
                header = self._remains.missing_header(path, bytes(data))
                if record is not None:
                    record.count(len(header))
                io.FileIO.write(file, header)
            return record
        return None

    def _before_escape(self, file: io.FileIO) -> None:
        """Handle a request for a descriptor, through which NumPy, `shutil` and other programs write."""
        if self.log is None or not _is_observed():
            return
        with self.handling():
            path = _followed_path(file)
            if path is not None and "a" not in file.mode:
                self.log.before_write(path, file.tell())
                self.log.stop_counting(path)


def _is_observed() -> bool:
    return accesses.is_watched() and not accesses.is_in_background()


def _is_followed(path: str) -> bool:
    return accesses.is_users_file(path) and not paths.is_special(path)


def _followed_path(file: io.FileIO) -> str | None:
    """Return the path of an open file, or None if it has none or is not the user's."""
    path = paths.path_of(descriptor_of(file))
    if paths.version_of(path) is None or not _is_followed(path):
        return None
    return path
