"""`Frameworks`: notice the training calls of a cell, and give a resumed one its saved state."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from types import MethodType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.imports import Patch, patched
from lakeshore.base.patching import Patches
from lakeshore.cells.resume.aspects import Aspect, Session
from lakeshore.cells.resume.bodies import Point
from lakeshore.cells.resume.features import intercept
from lakeshore.cells.resume.frameworks.saver import Saver
from lakeshore.cells.resume.frameworks.training import Invocation, Saved, Training

TRAININGS: Final = Feature[Patch]("resume")
"""The patches of training methods, which last for one cell. Integrations add them with `add_training`."""

_watching: list[Frameworks] = []


def add_training(module: str, kind: type[Training]) -> None:
    """Save the calls of the training method of a class in this module."""
    TRAININGS.add(module, lambda patches, loaded: _watching[-1].patch(kind, patches, loaded))


class _Statement(NamedTuple):
    """A statement that calls a training method, or a library's override of it."""

    point: Point
    call: Invocation


class Unfinished(NamedTuple):
    """The call that a snapshot was taken in."""

    call: Invocation
    saved: Saved


class Frameworks(Aspect):
    """The training calls of a cell. Its fact is the number of those that have ended."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._thread = threading.get_ident()
        self._classes: dict[str, list[type]] = {}  # by the name of their training method
        self._n_ended = 0
        self._statement: _Statement | None = None
        self._saver: Saver | None = None
        self._unfinished: Unfinished | None = None

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Replace the training method of each framework once it is imported."""
        _watching.append(self)
        try:
            with patched(TRAININGS):
                yield
        finally:
            _watching.remove(self)

    def patch(self, kind: type[Training], patches: Patches, module: ModuleType) -> None:
        """Replace the training method of one framework."""

        def train(original: Callable[..., Any], owner: Any, /, *args: Any, **kwargs: Any) -> Any:
            __tracebackhide__ = True
            return self._train(kind, Invocation(original, owner, args, kwargs))

        trainer = getattr(module, kind.CLASS)
        self._classes.setdefault(kind.METHOD, []).append(trainer)
        defining = next(base for base in trainer.__mro__ if kind.METHOD in vars(base))
        intercept(patches, defining, kind.METHOD, train)

    def _is_training_method(self, method: MethodType) -> bool:
        classes = self._classes.get(getattr(method.__func__, "__name__", ""), ())
        return issubclass(type(method.__self__), tuple(classes))

    def callee(self, point: Point, function: Any) -> Any:
        """Return a wrapper of a training method that records which statement calls it."""
        if type(function) is not MethodType or not self._is_training_method(function):
            return function
        return functools.partial(self._call_from, point, function.__func__, function.__self__)

    def _call_from(
        self, point: Point, function: Callable[..., Any], owner: Any, /, *args: Any, **kwargs: Any
    ) -> Any:
        __tracebackhide__ = True
        call = Invocation(function, owner, args, kwargs)
        self._statement = _Statement(point, call)
        try:
            return call()
        finally:
            self._statement = None

    def resumed_callee(self, point: Point) -> Callable[[], Any]:
        """Return a function that continues the saved call."""
        assert self._unfinished is not None
        function, owner, args, kwargs = self._unfinished.call
        if not hasattr(function, "__wrapped__"):
            self.session.note(f"`{function.__qualname__}` ran again up to the start of the training loop")
        return functools.partial(self._call_from, point, function, owner, *args, **kwargs)

    def _train(self, kind: type[Training], call: Invocation) -> Any:
        __tracebackhide__ = True
        if self._saver is not None or threading.get_ident() != self._thread:  # such as a call in a callback
            return call()
        statement = self._statement
        if statement is not None and statement.call.owner is not call.owner:
            statement = None
        saver = Saver(self.session, kind, call, self._n_ended, statement and statement.point)
        if self._unfinished is not None and self._unfinished.call.owner is call.owner:
            saver.training.saved = self._unfinished.saved
            self._unfinished = None
        self._saver = saver
        try:
            return saver.run()
        finally:
            self._saver = None
            self._statement = None  # another call by the same override cannot be continued by itself
            self._n_ended += 1

    def objects(self) -> Unfinished | None:
        """Return the running call, if the snapshot is taken by its loop."""
        if self._saver is None or self._saver.saving is None:
            return None
        assert self._statement is not None
        return Unfinished(self._statement.call, self._saver.saving)

    def facts(self) -> int:
        """Return the number of calls that have ended."""
        return self._n_ended

    def prepare(self, facts: int) -> None:
        """Continue to count the calls."""
        self._n_ended = facts

    def restore(self, objects: Unfinished | None) -> None:
        """Keep the saved call until the cell arrives at its statement."""
        self._unfinished = objects
