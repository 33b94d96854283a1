"""Stop a job that uses a file of the project which it did not get, or of which the host has an older version.

The job reports the path, so that the kernel can run the cell again with that file.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from lakeshore.base.text import some
from lakeshore.errors import TransportError
from lakeshore.shipping.configurations import paths_among_words
from lakeshore.shipping.hidden import how_to_send
from lakeshore.shipping.host_copies import Copies
from lakeshore.shipping.kernel_guard import is_placeholder
from lakeshore.shipping.manifest import Manifest
from lakeshore.shipping.moved_paths import Move
from lakeshore.tracking.accesses import COMMANDS, Access, unobserved

_USES: Final = frozenset({"read", "append", "remove", "look", "time", "name", "argument", "database"})
_LONGEST_ERROR: Final = 10_000


class Stopped(BaseException):
    """The job has used a file that it lacks. ``except Exception`` must not let it continue without."""


class UnsentFiles:
    """Watches the accesses of a job whose files are in place.

    `place` returns the path at which the job has one of the `copies`.

    Attributes
    ----------
    missing : set of str
        The relative paths that the job has lacked. A directory whose entries it needs ends with a slash.
    """

    def __init__(
        self, copies: Copies, manifest: Manifest, move: Move, place: Callable[[str], str] = str
    ) -> None:
        self.missing = set(copies.lacking)
        self._absent = frozenset(manifest.absent)
        self._hidden = tuple(f"{name}/" for name in manifest.hidden if name not in manifest.left)
        self._hidden_used: set[str] = set()
        self._has_programs = False
        self._scanned: set[str] = set()
        self._placeholders = set(map(place, copies.placeholders))
        self._move = move._replace(new=place(move.new))
        self._unusable = set(map(place, copies.unusable))
        self._local_paths: set[str] = set()
        self._thread = (os.getpid(), threading.get_ident())
        self._unlisted = tuple(f"{place(path)}{os.sep}" for path in copies.unlisted)
        lacking = (*self._placeholders, *self._unusable, *self._unlisted)
        self._incomplete = set(map(os.path.dirname, lacking))

    def note(self, access: Access, path: str) -> None:
        """Examine one access. This is the listener for `accesses.watching`."""
        if access == "write":
            self._note_write(path)
        elif access == "outside" and path in COMMANDS:
            self._has_programs = True
        if access not in _USES:
            return
        had_failed = bool(self.missing or self._local_paths)
        self._examine(access, path)
        # Another thread may be one of ours, which reports for a child process. The job then fails at its end.
        if not had_failed and self._thread == (os.getpid(), threading.get_ident()):
            error = self.error()
            if error is not None:
                raise Stopped(str(error))

    def note_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Notice a call of `os.scandir`, whose entries say without an event that a placeholder is no file."""
        if event != "os.scandir" or isinstance(arguments[0], int):
            return
        caller = sys._getframe(2).f_globals.get("__name__", "")  # beyond the audit hook
        if caller.partition(".")[0] not in sys.stdlib_module_names:  # `glob` and `os.walk` yield them
            self._scanned.add(os.path.abspath(os.fsdecode(arguments[0] or ".")))  # noqa: PTH100 - as given

    def _note_write(self, path: str) -> None:
        self._unusable.discard(path)
        if path in self._placeholders and is_placeholder(path):
            with unobserved():
                Path(path).unlink()

    def _examine(self, access: Access, path: str) -> None:
        inside = f"{path}{os.sep}"
        name = path.removeprefix(f"{self._move.new}{os.sep}")
        if path in self._unusable or (path in self._placeholders and is_placeholder(path)):
            self._add(path)
        elif f"{name}/".startswith(self._hidden):
            self._hidden_used.add(name)
        elif name in self._absent:
            if not os.path.lexists(path) or is_placeholder(path):  # which a kernel has left
                self._add(path)
        elif access == "name" and not f"{self._move.new}{os.sep}".startswith(inside) and self._lacks(inside):
            self._add(path)  # a library is about to read the directory in C, and may skip placeholders
        elif inside in self._unlisted:
            if access == "read":
                self._add(path, "/")
        elif path.startswith(self._unlisted):
            if not os.path.lexists(path):
                self._add(next(filter(path.startswith, self._unlisted)), "/")
                self._add(path)
        elif path.startswith((self._move.old, *self._move.links)) and not os.path.lexists(path):
            counterpart = self._move.to_host(path)
            if counterpart != path and os.path.lexists(counterpart):
                self._local_paths.add(path)

    def _lacks(self, inside: str) -> bool:
        return any(f"{folder}{os.sep}".startswith(inside) for folder in self._incomplete)

    def _add(self, path: str, ending: str = "") -> None:
        self.missing.add(os.path.relpath(path, self._move.new) + ending)

    def note_error(self, error: BaseException) -> None:
        """Examine the paths in the error of a C library or of another process, which opens files unseen."""
        for each in filter(None, (error, error.__cause__, error.__context__)):
            text = f"{each.args} {each.filename if isinstance(each, OSError) else ''}"
            for word in paths_among_words(text[:_LONGEST_ERROR]):
                self._examine("look", os.path.normpath(Path(self._move.new, word)))

    def notes(self) -> Iterator[str]:
        """Yield what the job may have lacked, although that is no reason to stop it."""
        folder = self._move.new
        hidden = sorted(name for name in self._hidden_used if not os.path.lexists(f"{folder}/{name}"))
        if hidden:
            fix = how_to_send("the directory that you submit from")
            why = "it is hidden or excluded"
            yield f"the job looked for {some(hidden)}, which was not sent, because {why}. {fix}"
        scanned = (path for path in self._placeholders if path.rpartition(os.sep)[0] in self._scanned)
        skipped = [os.path.relpath(path, folder) for path in filter(is_placeholder, scanned)]
        skipped = sorted(name for name in skipped if not name.endswith(".ipynb"))
        if skipped:
            yield (
                f"the job scanned a directory and may have skipped {some(skipped)}, which was not sent. To "
                "send it, write its path or a pattern as a string in the job's code"
            )
        differing = {os.path.relpath(path, folder) for path in self._unusable if os.path.lexists(path)}
        differing = {name for name in differing - self.missing if not name.endswith(".ipynb")}
        if differing and self._has_programs:
            yield (
                f"the job started a program, which may have read the host's version of "
                f"{some(sorted(differing))}. That version may differ from yours"
            )

    def error(self) -> TransportError | None:
        """Return the error with which the job must end, or None if it has lacked nothing."""
        if self.missing:
            return TransportError(
                f"the job used {some(sorted(self.missing))}, but your version was not sent with it. To send "
                "it, write the path of the file or its directory as a string in the job's code."
            )
        if self._local_paths:
            return TransportError(
                f"the job used {some(sorted(self._local_paths))}, which is a path on your own machine, and "
                "which lakeshore could not adjust for the host. Use a relative path instead."
            )
        return None
