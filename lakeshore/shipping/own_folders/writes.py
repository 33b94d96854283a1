"""`Writes`: give a job its own copy of a file before Python changes it, and record how it is changed."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from lakeshore.base import copying
from lakeshore.base.locks import RLock
from lakeshore.shipping.kernel_guard import is_placeholder
from lakeshore.shipping.own_folders.appends import RESULTS, Use
from lakeshore.shipping.own_folders.baseline import is_private
from lakeshore.shipping.own_folders.callers import callers
from lakeshore.shipping.own_folders.intentions import if_found
from lakeshore.shipping.own_folders.tree import Tree
from lakeshore.shipping.returned import state_of
from lakeshore.tracking import accesses
from lakeshore.tracking.accesses import Access, absolute

NAMED_BYTES: Final = 256 * 1024 * 1024
"""The total size of the linked files that are copied because the cell or a command names them."""
_LARGEST_NAMED_BYTES: Final = 32 * 1024 * 1024
_MOST_LINKS: Final = 40
_SHELL_TEST: Final = re.compile(r"""(?:\[|\btest) (?:! )?-[efs] ["']?([^\s"';]+)""")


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
