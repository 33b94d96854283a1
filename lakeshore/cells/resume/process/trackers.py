"""Continue the run of an experiment tracker that the cell uses, or refuse to save the cell."""

from __future__ import annotations

import functools
import importlib
import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations import libraries, registry
from lakeshore.base.integrations.features import Feature
from lakeshore.cells import scripts
from lakeshore.cells.resume.aspects import Aspect, Rebuild, Session
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.cells.resume.process.user_code import UserCode, ignoring_errors

Run = dict[str, Any]
"""The arguments that continue a run. They contain no credentials."""


class Tracker(NamedTuple):
    """How a run is continued. Each function takes the tracker's module.

    Attributes
    ----------
    active, resume : callable
        Return the current run, or None, and continue it.
    reduce : callable
        Returns how to find an object again if it belongs to the current run, otherwise None.
    read_config, write_config : callable
        Return and set hyperparameters that `resume` does not restore. A snapshot has one set of them.
    """

    active: Callable[[Any], Run | None]
    resume: Callable[[Any, Run], object]
    reduce: Callable[[Any, Any], Rebuild | None]
    read_config: Callable[[Any], dict[str, Any]] = lambda module: {}
    write_config: Callable[[Any, dict[str, Any]], object] = lambda module, config: None


class Connection(NamedTuple):
    """A connection that needs no variable. Without a `tracker`, it prevents snapshots while it is open."""

    module: str
    is_open: Callable[[Any], object]
    tracker: Tracker | None = None


TRACKERS: Final = Feature[Connection]("resume")


class Trackers(Aspect):
    """The active runs of experiment trackers. A run that only a trainer uses is the trainer's."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._resumed: list[str] = []

    @functools.cached_property
    def _trackers(self) -> dict[str, Tracker]:
        return {each.module: each.tracker for each in TRACKERS.declared() if each.tracker}

    def objects(self) -> dict[str, Any] | None:
        """Return the configuration of the runs, from which cells read hyperparameters."""
        for name in connected():
            if name not in self._trackers:
                raise Obstacle(
                    f"the cell is connected through `{name}`, which cannot be saved. Use `run.checkpoint`"
                )
        config: dict[str, Any] = {}
        for name in self.facts():
            config |= self._trackers[name].read_config(sys.modules[name])
        return config or None

    def reduce(self, obj: Any) -> Rebuild | None:
        """Refer to the active runs, which are continued before the variables are loaded."""
        package = registry.package_of(getattr(type(obj), "__module__", ""))
        tracker = self._trackers.get(package)
        return None if tracker is None else tracker.reduce(sys.modules[package], obj)

    def facts(self) -> dict[str, Run]:
        """Return the active run of each tracker that the user's code names."""
        runs = {}
        for name, tracker in self._trackers.items():
            module = libraries.loaded(name)
            if module is None or not self._is_used(module):
                continue
            run = tracker.active(module)
            if run is not None:
                runs[name] = run
        return runs

    def _is_used(self, module: Any) -> bool:
        code = UserCode.of_cell(self.session)
        if module.__name__ in code.identifiers:
            return True
        namespaces = [self.session.namespace, *(script.names for script in scripts.running)]
        return any(names.get(name) is module for names in namespaces for name in code.identifiers)

    def prepare(self, facts: dict[str, Run]) -> None:
        """Continue the runs."""
        self._resumed = list(facts)
        for name, run in facts.items():
            try:
                self._trackers[name].resume(importlib.import_module(name), run)
            except Exception as error:
                reason = f"its run of {name} could not be continued ({type(error).__name__})"
                raise CannotResume(reason) from error
            self.session.note(f"{name} may have received the values since the last snapshot twice")

    def restore(self, objects: dict[str, Any] | None) -> None:
        """Restore the configuration, which an offline run does not get from the server."""
        if objects is not None:
            for name in self._resumed:
                self._trackers[name].write_config(sys.modules[name], objects)


def connected() -> list[str]:
    """Return the libraries that have an active run or connection."""
    names = []
    for connection in TRACKERS.active():
        with ignoring_errors():
            if connection.is_open(sys.modules[connection.module]):
                names.append(connection.module)
    return names
