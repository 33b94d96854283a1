"""Report the files of a Python process that a cell has started.

A job puts this directory on the PYTHONPATH of its programs, so Python imports this module when it starts:
https://docs.python.org/3/library/site.html#module-sitecustomize. The interpreter may be that of another
environment, so this file must run on Python 3.8, without lakeshore. `lakeshore.tracking.observer` reads the
reports, and also uses `Reporter` in forked processes.
"""

# ruff: noqa: PTH100, PTH116, PTH120 - importing `pathlib` would slow down every program

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

VARIABLE = "LAKESHORE_CHILD_REPORTS"
"""The environment variable with the path of the reports. That file exists only while a cell runs."""
SCRIPT = "LAKESHORE_CHILD_SCRIPT"
"""The environment variable with a further file to run, by which a kernel on a host sends files."""
FILES = "LAKESHORE_JOB_FILES"
"""See `lakeshore.job_files.programs`."""
_LISTINGS = ("os.listdir", "os.scandir")
_FLAGS = {"sqlite3.connect": "database", "os.mkdir": "mkdir", "os.remove": "remove", "os.rmdir": "remove"}
_EVENTS = frozenset({"open", "os.rename", *_LISTINGS, *_FLAGS})


class Reporter:
    """Append each new access of this process to the reports, as a kind and a subject that end in NUL."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._libraries = os.path.dirname(os.__file__) + os.sep
        self._file = -1
        self._inode = -1
        self._reported: set[tuple[str, str]] = set()
        self._is_opening = False

    def install(self) -> None:
        """Report the accesses of this process from now on."""
        sys.addaudithook(self.on_event)
        for name in ("exists", "isfile", "isdir"):
            setattr(os.path, name, self.looking(getattr(os.path, name)))

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Report an audit event."""
        if event not in _EVENTS or self._is_opening:
            return
        try:
            caller = sys._getframe(1)
            while "_files." in caller.f_globals.get("__name__", "") and caller.f_back:  # the job's view
                caller = caller.f_back
            self._take(event, arguments, caller.f_globals.get("__name__", ""))
        except Exception:  # noqa: BLE001, S110 - the program's own call must not fail
            pass

    def _take(self, event: str, arguments: tuple[Any, ...], caller: str) -> None:
        if event == "open":
            if not isinstance(arguments[0], int):
                self.report_path(str(arguments[2]), arguments[0])
        elif event in _LISTINGS:
            if "importlib" not in caller and not caller.startswith(("pkgutil", "pkg_resources")):
                self.report_path(str(os.O_RDONLY), arguments[0] or ".")
        elif event == "sqlite3.connect":
            self.report_path("database", arguments[0])
        elif arguments[-1] in (-1, None):  # otherwise the path is relative to a descriptor
            self.report_path(_FLAGS.get(event, "remove"), arguments[0])
            if event == "os.rename":
                self.report_path(str(os.O_WRONLY), arguments[1])

    def report_path(self, kind: str, given: Any) -> None:
        """Report an access to a file. For one that is opened, the kind is the number of the flags."""
        path = os.path.abspath(os.fsdecode(given))
        # A project may be among the packages. The reader of the reports then decides about each path.
        if not self._is_installed(path) or self._is_installed(os.path.abspath(".") + os.sep):
            self.report(kind, path)

    def _is_installed(self, path: str) -> bool:
        return path.startswith(self._libraries) or "/site-packages/" in path

    def report(self, kind: str, subject: str) -> None:
        """Report an access once for each cell, since the workers of a pool may serve several."""
        inode = os.stat(self._path).st_ino
        if inode != self._inode:
            self._is_opening = True
            try:
                # The old descriptor stays open, because the program may have closed it and used its number.
                self._file = os.open(self._path, os.O_WRONLY | os.O_APPEND)
            finally:
                self._is_opening = False
            self._inode = inode
            self._reported.clear()
        if (kind, subject) not in self._reported:
            if os.fstat(self._file).st_ino != inode:
                self._inode = -1
                return
            self._reported.add((kind, subject))
            os.write(self._file, os.fsencode(f"{kind}\0{subject}\0"))

    def looking(self, original: Callable[..., bool]) -> Callable[..., bool]:
        """Wrap a function that checks whether a file exists."""

        def look(path: Any, *args: Any, **kwargs: Any) -> bool:
            exists = original(path, *args, **kwargs)
            try:  # noqa: SIM105 - importing `contextlib` would slow down every program
                self.report_path("exists" if exists else "look", path)
            except Exception:  # noqa: BLE001, S110 - as above
                pass
            return exists

        look.__name__ = original.__name__
        look.__qualname__ = original.__qualname__
        look.__module__ = "os.path"  # where a pickle finds it
        return look


def _start() -> None:
    own = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != own]
    sys.path_importer_cache.pop(own, None)
    if VARIABLE in os.environ and hasattr(sys, "addaudithook"):
        Reporter(os.environ[VARIABLE]).install()
    if SCRIPT in os.environ and hasattr(sys, "addaudithook"):
        from importlib.machinery import SourceFileLoader

        script = sys.modules["_lakeshore_script"] = type(sys)("_lakeshore_script")
        SourceFileLoader(script.__name__, os.environ[SCRIPT]).exec_module(script)
    if FILES in os.environ and sys.version_info >= (3, 8):
        package = sys.modules["_lakeshore_files"] = type(sys)("_lakeshore_files")
        package.__path__ = [os.path.join(os.path.dirname(os.path.dirname(own)), "job_files")]  # noqa: PTH118
        __import__("_lakeshore_files.patches", fromlist=["start"]).start()
    this = sys.modules.pop(__name__)
    try:
        __import__(__name__)  # the environment's own module of this name, which this one hides
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, this)


if __name__ == "sitecustomize":
    _start()
