"""`Observer`: work out what each audit event and each write does to the files, and tell those who need it."""

from __future__ import annotations

import contextlib
import functools
import io
import os
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final

from lakeshore.cells.resume.files import paths
from lakeshore.cells.resume.files.remains import Remains
from lakeshore.cells.resume.files.undo_log import UndoLog
from lakeshore.cells.resume.files.writers import Writers, descriptor_of
from lakeshore.locks import RLock
from lakeshore.tracking import accesses
from lakeshore.tracking.accesses import Access
from lakeshore.tracking.reads import MOST_FILES

_WRITING: Final = os.O_WRONLY | os.O_RDWR


class Observer:
    """Follows the changes to the user's files.

    Attributes
    ----------
    written : dict
        For each file and directory that the job has written, whether it was appended to.
    log : UndoLog or None
        None while a snapshot is being restored, and if no later attempt could undo the changes.
    before_change : callable
        Receives each path that may be about to change, whether or not there is a log.
    """

    def __init__(self, remains: Remains) -> None:
        self.written: dict[str, bool] = {}
        self.log: UndoLog | None = None
        self.before_change: Callable[[str], object] = lambda path: None
        self.writers = Writers(self._before_write, self._before_escape, self._after_write)
        self.lock = RLock()
        self._remains = remains
        self._redirected: set[str] = set()  # the files to which a running command appends
        self._process = os.getpid()
        self._handler: int | None = None  # the thread that holds the lock to handle an event
        self._handlers: dict[str, Callable[..., None]] = {
            "open": self._open,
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
        is_read = event == "open" and not arguments[2] & (_WRITING | os.O_CREAT)
        if is_read or not _is_observed():
            return
        if event == "open" and arguments[1] is not None and self.log is not None:  # `os.open` has no mode
            self.writers.adopt_opening()  # first, while the object is young
        with self.handling():
            if event in accesses.COMMANDS:
                self._command(arguments[accesses.COMMANDS[event]])
            elif event in self._handlers:
                self._handlers[event](*arguments)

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

    def _open(self, given: Any, mode: str | None, flags: int) -> None:
        if isinstance(given, int):  # the file was handled when the descriptor was opened
            return
        path = paths.target_of(given)
        if not _is_followed(path) or paths.is_folder(path):
            return
        if flags & os.O_EXCL:
            self._remains.make_room(path)
        exists = paths.version_of(path) is not None
        if (exists and flags & os.O_EXCL) or not (exists or flags & os.O_CREAT):  # the call will fail
            return
        if flags & os.O_APPEND:
            self._append(path)
        elif flags & os.O_TRUNC or not exists:
            self._overwrite(path)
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
                self.log.before_create(path)
            self.log.before_append(path)

    def _overwrite(self, path: str) -> None:
        if paths.version_of(path) is None or path in self._remains.leftovers:
            self._create(path)
        self._remains.forget(path)
        self._remains.first_lines.pop(path, None)
        self._add_written(path, is_appended=False)
        if self.log is not None and paths.version_of(path) is not None:
            self.log.before_replace(path, "truncate")

    def _modify(self, path: str) -> None:
        self._add_written(path, is_appended=False)
        if self.log is not None:
            self.log.before_replace(path, "modify")

    def _create(self, path: str) -> None:
        self._remains.forget(path)
        self._add_written(path, is_appended=False)
        if self.log is not None:
            self.log.before_create(path)

    def _stop_counting(self, path: str) -> None:
        if self.log is not None:
            self.log.stop_counting(path)

    def _add_written(self, path: str, *, is_appended: bool) -> None:
        self.before_change(path)
        if len(self.written) < MOST_FILES or path in self.written:
            self.written[path] = is_appended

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
        if source in self._remains.spoiled or source in self._remains.absent:
            self._remains.before_read(source)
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
        name = os.fsdecode(database).removeprefix("file:").partition("?")[0]
        if name in ("", ":memory:"):
            return
        path = paths.target_of(name)
        if not _is_followed(path):
            return
        if paths.version_of(path) is None:
            self._create(path)
        else:  # other jobs may have committed too, so a database is never restored
            self._expose(path)

    def _expose(self, path: str) -> None:
        self.before_change(path)
        if self.log is not None:
            self.log.before_exposure(path)

    def _command(self, command: Any) -> None:
        if isinstance(command, (str, bytes, os.PathLike)):
            command = [command]
        texts = [os.fsdecode(argument) for argument in command]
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

    def _before_write(self, file: io.FileIO, data: Any) -> None:
        # A snapshot is not observed, but the data that it flushes is the cell's.
        if self._is_handling_here() or os.getpid() != self._process or accesses.is_in_background():
            return
        with self.handling():
            path = _followed_path(file)
            if path is None:
                return
            is_appended = "a" in file.mode
            self._add_written(path, is_appended=is_appended)
            if self.log is None:
                return
            self.log.note_writing(path)
            n_bytes = memoryview(data).nbytes
            if not is_appended:
                self.log.before_write(path, file.tell(), n_bytes)
                return
            header = b""
            if path in self._remains.first_lines:
                header = self._remains.missing_header(path, bytes(data))
            self.log.before_append(path, len(header) + n_bytes)
            if header:
                io.FileIO.write(file, header)

    def _after_write(self, file: io.FileIO) -> None:
        if self.log is not None and not self._is_handling_here() and os.getpid() == self._process:
            # This takes no lock, because the garbage collector may close a file at any time.
            with accesses.unobserved(), contextlib.suppress(OSError, ValueError):
                path = paths.path_of(descriptor_of(file))
                self.log.note_written(path, path)

    def _before_escape(self, file: io.FileIO) -> None:
        """Handle a request for a descriptor, through which NumPy, `shutil` and other programs write."""
        if self.log is None or not _is_observed():
            return
        with self.handling():
            path = _followed_path(file)
            if path is not None and "a" not in file.mode:
                self.log.before_write(path, file.tell(), 0)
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
