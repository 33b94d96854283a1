"""`Frameworks`: notice the training calls of a cell, and give a resumed one its saved state."""

from __future__ import annotations

import contextlib
import functools
import threading
import time
from collections.abc import Callable, Iterator
from types import MethodType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.imports import Patch, patched
from lakeshore.base.patching import Patches
from lakeshore.cells import arrays, generators
from lakeshore.cells.pickling.picklers import digest_of
from lakeshore.cells.resume.aspects import Aspect, Session
from lakeshore.cells.resume.bodies import Point
from lakeshore.cells.resume.features import intercept
from lakeshore.cells.resume.frameworks.training import Invocation, Listener, Saved, Training
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.places import MOST_DEPTH

TRAININGS: Final = Feature[Patch]("resume")
"""The patches of training methods, which last for one cell. Integrations add them with `add_training`."""
_watching: list[Frameworks] = []
_LONG_EPOCH_SECONDS: Final = 600.0
"""After this long without an exact snapshot, one for which the framework must read its data again will do."""
_SAMPLE: Final = 16
"""How many numbers of each weight are compared. Reading a whole model would delay every short training."""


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


class Saver:
    """Runs a training, and saves it when its loop offers that.

    Parameters
    ----------
    number : int
        The number of training calls that the cell has made before.
    point : Point or None
        The statement that makes the call, or None if other code does.

    Attributes
    ----------
    saving : Saved or None
        The state of the training while a snapshot with the variables is taken.
    """

    def __init__(
        self, session: Session, kind: type[Training], call: Invocation, number: int, point: Point | None
    ) -> None:
        between_epochs = functools.partial(self._offer, is_in_epoch=False)
        between_steps = functools.partial(self._offer, is_in_epoch=True)
        self.training = kind(call, Listener(session, number, between_epochs, between_steps))
        self.saving: Saved | None = None
        self._session = session
        self._number = number
        self._name = f"`{kind.CLASS}.{kind.METHOD}`"
        self._point = point if self.training.can_be_pickled() else None
        self._depth = 0 if point is None else point.place.depth
        self._fingerprint: Fingerprint | None = None
        self._saved_at = time.monotonic()
        self._has_saved = False

    def run(self) -> Any:
        """Make the call, and return its result."""
        __tracebackhide__ = True
        training = self.training
        obstacle = self._obstacle()
        if obstacle is not None:
            if training.saved is not None:  # the call would train the restored model from the first step
                self._session.start_again(obstacle)
            self._session.expect_obstacle(obstacle)
            return training.call()
        if training.saved is None:
            self._fingerprint = Fingerprint(
                training, self._number, self._session.namespace, is_needed=self._point is None
            )
            self._take_checkpoint(self._fingerprint)
        try:
            return training.run()
        finally:
            training.release()
            self._drop_checkpoint()

    def _obstacle(self) -> str | None:
        try:
            return self.training.obstacle()
        except Exception:  # noqa: BLE001 - the call itself must still work, or raise its own error
            return f"{self._name} cannot be saved with this version of the library. Use its own checkpoints"

    def _drop_checkpoint(self) -> None:
        """Leave this call's checkpoint out of the next snapshot."""
        stored = self._session.checkpoint
        if stored is not None and stored["number"] <= self._number:
            self._session.checkpoint = None

    def _take_checkpoint(self, fingerprint: Fingerprint) -> None:
        """Continue from the checkpoint of an earlier attempt, if that was taken in this very call."""
        stored = self._session.checkpoint
        if stored is None or stored["number"] > self._number:
            return
        saved = None
        if stored["fingerprint"] == fingerprint.value:
            saved = self._session.load_checkpoint()
        if saved is None:
            self._drop_checkpoint()
            # The next attempt could not use a checkpoint either, and the job might never end.
            self._fingerprint = None
            self._session.note(
                f"{self._name} started from its first step, because its initial weights, data or arguments "
                "differ from those of the earlier attempt. Set the random seeds before the model is created"
            )
            return
        self.training.saved = saved
        self._session.note(
            f"{self._name} continued from a checkpoint without the cell's variables, so code before it "
            "may have run again. Whatever its callbacks, data or model had changed outside that checkpoint "
            "may differ from an uninterrupted run"
        )

    def _offer(self, *, is_in_epoch: bool) -> None:
        """Save the training if that is due. The end of a short epoch is due earlier than its steps."""
        depth = min(self._depth + (2 if is_in_epoch else 1), MOST_DEPTH)
        if self._session.is_due(depth):
            save = functools.partial(self._save, depth, is_in_epoch=is_in_epoch)
            if self._session.try_to_save(save, depth):
                self._saved_at = time.monotonic()
                self._has_saved = True

    def _save(self, depth: int, *, is_in_epoch: bool) -> bool:
        """Save the training in the most exact form that is possible."""
        training = self.training
        saved = Saved(training.progress(), generators.states())
        if self._point is None:
            return self._save_checkpoint(saved, is_in_epoch=is_in_epoch)
        if is_in_epoch:
            try:
                return self._save_variables(saved._replace(iterators=training.iterators()), depth)
            except Obstacle:
                if not self._may_skip_batches():
                    raise
        try:
            return self._save_variables(saved, depth)
        except Obstacle as obstacle:
            try:
                is_stored = self._save_checkpoint(saved, is_in_epoch=is_in_epoch)
            except Obstacle:
                raise obstacle from None
        self._point = None  # the variables would be refused again
        return is_stored

    def _may_skip_batches(self) -> bool:
        """Return whether to give up waiting for the end of the epoch, at which a snapshot would be exact."""
        if not self.training.CAN_SKIP_BATCHES:
            return False
        is_last_chance = self._session.is_stopping() and not self._has_saved
        is_late = time.monotonic() > self._saved_at + _LONG_EPOCH_SECONDS
        return is_last_chance or is_late or self.training.has_one_epoch()

    def _save_variables(self, saved: Saved, depth: int) -> bool:
        assert self._point is not None
        self.saving = saved
        try:
            with self.training.picklable():
                is_stored = self._session.save_at(self._point, depth, is_in_call=True)
        finally:
            self.saving = None
        if is_stored:  # a later attempt continues from here, and never sees the call's initial inputs
            self._fingerprint = None
        return is_stored

    def _save_checkpoint(self, saved: Saved, *, is_in_epoch: bool) -> bool:
        if is_in_epoch and not self.training.CAN_SKIP_BATCHES:
            raise Obstacle(f"{self._name} can only be saved between epochs here. Use shorter epochs")
        if self._fingerprint is None or self._fingerprint.value is None:
            raise Obstacle(
                f"{self._name} cannot be saved, because its data cannot be pickled or differs between "
                "attempts. Pass data that can be pickled, and make the call in a statement of the cell"
            )
        saved = saved._replace(checkpoint=self.training.checkpoint())
        return self._session.save_checkpoint(saved, self._number, self._fingerprint.value)


class Fingerprint:
    """The identity of a call that is about to start.

    Parameters
    ----------
    is_needed : bool
        Whether the call can only be saved as a checkpoint. If not, its data is not read until that happens.
    """

    def __init__(
        self, training: Training, number: int, namespace: dict[str, Any], *, is_needed: bool
    ) -> None:
        self._namespace = namespace
        self._training = training
        self._number = number
        self._weights: list[Any] | None = None
        with contextlib.suppress(Exception):  # a weight may be of any class, and may have no data yet
            self._weights = [_sample_of(weight) for weight in training.weights()]
        if is_needed:
            self.value  # noqa: B018 - before the training changes its inputs

    @functools.cached_property
    def value(self) -> bytes | None:
        """A digest of the call's number, initial weights, data and arguments, or None if they are unknown."""
        if self._weights is None:
            return None
        try:
            inputs = self._training.inputs()
        except Exception:  # noqa: BLE001 - the objects are the user's, and may raise anything
            return None
        return digest_of((self._number, self._weights, inputs), self._namespace)


def _sample_of(weight: Any) -> Any:
    if not arrays.is_tensor(weight) and not arrays.is_array(weight):  # the extra state of a module
        return None
    numbers = weight.reshape(-1)
    stride = len(numbers) // _SAMPLE | 1
    return tuple(weight.shape), numbers[::stride].tolist()
