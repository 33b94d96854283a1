"""Carry the environment, the imports and the settings of libraries to the next attempt."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any, TypedDict

from lakeshore.cells import environment, surroundings
from lakeshore.cells.resume.aspects import Aspect, Session
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle


class _Facts(TypedDict):
    environment: environment.Changes
    path: list[str] | None
    folder: bytes | None
    modules: list[str]


class Surroundings(Aspect):
    """What the cell has changed in its process."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._environ = environment.current()
        self._path = list(sys.path)
        self._folder = Path.cwd()
        self._modules = set(sys.modules)

    def objects(self) -> Any:
        """Return the settings, which include the random states."""
        return surroundings.read()

    def facts(self) -> _Facts:
        """Return the other changes."""
        changed = environment.changes(self._environ, self.session.reads.set_by_imports)
        stored, private = environment.split(changed, self.session.cell["environment"])
        if private:
            raise Obstacle(
                f"the cell has set {', '.join(private)}, which may contain credentials and are not stored. "
                "Set these environment variables in an earlier cell"
            )
        return _Facts(
            environment=stored,
            path=None if sys.path == self._path else list(map(str, sys.path)),
            folder=None if Path.cwd() == self._folder else bytes(Path.cwd()),
            modules=[name for name in list(sys.modules) if name not in self._modules],
        )

    def prepare(self, facts: _Facts) -> None:
        """Restore what libraries read when they are imported, and import them."""
        environment.apply(facts["environment"])
        if facts["path"] is not None:
            sys.path[:] = facts["path"]
        if facts["folder"] is not None:
            os.chdir(facts["folder"])
        surroundings.import_all(facts["modules"])

    def restore(self, objects: dict[str, Any]) -> None:
        """Restore the settings."""
        for problem in surroundings.write(objects):
            raise CannotResume(problem)
