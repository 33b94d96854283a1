"""`Sharing`: let the jobs of a sweep use the project's own results files, databases and run numbers."""

from __future__ import annotations

import ast
import os
import re
import shutil
from pathlib import Path
from typing import Any, Final

from lakeshore.base.locks import RLock
from lakeshore.shipping.kernel_guard import is_placeholder
from lakeshore.shipping.own_folders import intentions
from lakeshore.shipping.own_folders.appends import RESULTS
from lakeshore.shipping.own_folders.callers import callers, with_functions
from lakeshore.shipping.own_folders.tree import Tree
from lakeshore.tracking import accesses

_DATABASES: Final = (".db", ".sqlite", ".sqlite3")
_EMPTY_BYTES: Final = 1024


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
