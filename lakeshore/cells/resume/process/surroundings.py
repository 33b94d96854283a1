"""Carry the environment, the imports and the settings of libraries to the next attempt."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any, NotRequired, TypedDict

from lakeshore.analysis import imports, lazy_imports
from lakeshore.base.integrations.registry import facts_of, packages
from lakeshore.cells.ending import variables_in
from lakeshore.cells.resume.aspects import Aspect, Session
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.cells.resume.process.user_code import UserCode
from lakeshore.cells.settings import environment, of_notebook, of_owner, process_settings


class _Source(TypedDict, total=False):
    """Where a possible credential can be found again: in the cell's text, or in another variable."""

    start: int
    end: int
    environment: str
    variable: str


class _Facts(TypedDict):
    environment: environment.Changes
    private: dict[str, _Source]
    path: list[str] | None
    folder: bytes | None
    modules: list[str]
    pending_imports: NotRequired[list[str]]


class Surroundings(Aspect):
    """What the cell has changed in its process. Snapshots contain the name of this class."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._environ = environment.current()
        self._path = list(sys.path)
        self._folder = Path.cwd()
        self._modules = set(sys.modules)
        self._private: dict[str, _Source] = {}

    def objects(self) -> Any:
        """Return the settings, which include the random states."""
        return process_settings.read()

    def facts(self) -> _Facts:
        """Return the other changes."""
        ignored = {*self.session.reads.set_by_imports, *environment.of_services()}
        changed = environment.changes(self._environ, ignored)
        public = (name for package in packages() for name in facts_of(package).public_variables)
        plain = [name for name in public if {"@", "?"}.isdisjoint(changed.get(name) or "")]
        allowed = of_owner.still_allowed(self.session.cell["environment"], changed)
        stored, private = of_notebook.split(changed, {*allowed, *plain})
        facts = _Facts(
            environment=stored,
            private={name: self._source_of(name, value or "") for name, value in private.items()},
            path=None if sys.path == self._path else list(map(str, sys.path)),
            folder=None if Path.cwd() == self._folder else bytes(Path.cwd()),
            modules=self._imported(),
        )
        if pending := lazy_imports.pending():
            facts["pending_imports"] = pending
        return facts

    def _source_of(self, name: str, value: str) -> _Source:
        start = self.session.cell["code"].find(value)
        if start >= 0:
            return _Source(start=start, end=start + len(value))
        for other, each in self._environ.items():
            if each == value:
                return _Source(environment=other)
        for other, each in variables_in(self.session.namespace).items():
            if type(each) is str and each == value:
                return _Source(variable=other)
        raise Obstacle(
            f"the cell has set the environment variable {name}, which may be a credential and is not stored. "
            "Set it in an earlier cell"
        )

    def _imported(self) -> list[str]:
        """Return the modules that are new, and those that an earlier cell had only imported first."""
        named = set()
        for each in UserCode.of_cell(self.session).codes:
            for found in imports.direct_imports(each.code):
                named |= {found.module, *(f"{found.module}.{member}" for member in found.members)}
        return [name for name in list(sys.modules) if name in named or name not in self._modules]

    def prepare(self, facts: _Facts) -> None:
        """Restore what libraries read when they are imported, and import them."""
        environment.apply(facts["environment"])
        self._private = facts["private"]
        for name, source in self._private.items():
            if "start" in source:
                os.environ[name] = self.session.cell["code"][source["start"] : source["end"]]
            elif "environment" in source:
                if source["environment"] not in self._environ:
                    raise CannotResume(f"this worker lacks the environment variable {source['environment']}")
                os.environ[name] = self._environ[source["environment"]]
        if facts["path"] is not None:
            sys.path[:] = facts["path"]
        if facts["folder"] is not None:
            os.chdir(facts["folder"])
        before = environment.current()
        process_settings.import_all(facts["modules"])
        lazy_imports.declare(facts.get("pending_imports", ()))
        # Like those of the first attempt, these changes do not return to the notebook.
        by_imports = environment.changes(before, facts["environment"])
        self.session.reads.set_by_imports.update(by_imports)
        environment.apply(facts["environment"])

    def restore(self, objects: dict[str, Any]) -> None:
        """Restore the settings, and the environment variables that come from variables."""
        for name, source in self._private.items():
            if "variable" in source:
                os.environ[name] = self.session.namespace[source["variable"]]
        for problem in process_settings.write(objects):
            raise CannotResume(problem)


class LibrarySettings(Aspect):
    """The settings that a notebook does not send to its jobs, but that the cell may have changed itself."""

    def facts(self) -> dict[str, Any]:
        """Return those of the libraries that are loaded."""
        return process_settings.read(is_sent=False)

    def prepare(self, facts: dict[str, Any]) -> None:
        """Apply them before the variables are loaded, which may depend on them."""
        for name, value in facts.items():
            try:
                process_settings.put(name, value, is_sent=False)
            except Exception as error:
                raise CannotResume(process_settings.not_applied(name, error)) from error
