"""`Training`: one call of a framework's training method, and the tools that all frameworks need for it."""

from __future__ import annotations

import abc
import contextlib
import inspect
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, NamedTuple

from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations import libraries, registry
from lakeshore.base.integrations.facts import Role
from lakeshore.base.patching import Patches
from lakeshore.cells import arrays, generators
from lakeshore.cells.resume.aspects import Session
from lakeshore.cells.resume.features import intercept
from lakeshore.functions.source import signature_of


class Invocation(NamedTuple):
    """A call of a method. `function` is not bound."""

    function: Callable[..., Any]
    owner: Any
    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    def __call__(self) -> Any:
        """Make the call."""
        __tracebackhide__ = True
        return self.function(self.owner, *self.args, **self.kwargs)

    def bind(self) -> inspect.BoundArguments:
        """Return the arguments by the names of the parameters."""
        return signature_of(self.function).bind(self.owner, *self.args, **self.kwargs)


class Saved(NamedTuple):
    """A training between two steps.

    Attributes
    ----------
    progress : object
        What the framework's loop keeps outside its objects.
    iterators : list or None
        The iterators over the data, if they were saved in the middle of an epoch.
    checkpoint : object or None
        The state of the framework's objects, if the snapshot does not have the objects themselves.
    """

    progress: Any
    random_states: dict[str, Any]
    iterators: list[Any] | None = None
    checkpoint: Any = None

    def restore_random_states(self) -> None:
        """Undo the draws that the framework has made on its way back to the saved step."""
        generators.restore(self.random_states)


class Listener(NamedTuple):
    """What a training reports to.

    Attributes
    ----------
    number : int
        The number of training calls that the cell has made before.
    between_epochs, between_steps : callable
        Save the training if that is due and possible.
    """

    session: Session
    number: int
    between_epochs: Callable[[], None]
    between_steps: Callable[[], None]


class Training(abc.ABC):
    """A running call. A subclass knows one framework.

    Attributes
    ----------
    CLASS, METHOD : str
        The names of the class and of its training method.
    CAN_SKIP_BATCHES : bool
        Whether the framework can continue in the middle of an epoch without the iterators over its data.
    saved : Saved or None
        The state from which the call continues, until the loop has arrived there.
    """

    CLASS: ClassVar[str]
    METHOD: ClassVar[str]
    CAN_SKIP_BATCHES: ClassVar[bool] = False

    def __init__(self, call: Invocation, listener: Listener) -> None:
        self.call = call
        self.listener = listener
        self.saved: Saved | None = None
        self._patches = Patches()

    @abc.abstractmethod
    def obstacle(self) -> str | None:
        """Return why the call cannot be saved at all, or None."""

    def can_be_pickled(self) -> bool:
        """Return whether the framework's objects can be saved with the variables."""
        return True

    def has_one_epoch(self) -> bool:
        """Return whether all steps are in one epoch. Only asked if `CAN_SKIP_BATCHES` is set."""
        raise NotImplementedError

    @abc.abstractmethod
    def weights(self) -> list[Any]:
        """Return the model's tensors or arrays."""

    @abc.abstractmethod
    def inputs(self) -> Any:
        """Return the data and the arguments, which must be the same for a checkpoint to be used."""

    @abc.abstractmethod
    def progress(self) -> Any:
        """Return `Saved.progress`."""

    def iterators(self) -> list[Any]:
        """Return `Saved.iterators`."""
        raise NotImplementedError

    @abc.abstractmethod
    def checkpoint(self) -> Any:
        """Return `Saved.checkpoint`."""

    def picklable(self) -> contextlib.AbstractContextManager[object]:
        """Return a context in which the objects lack the parts that a resumed call makes anew."""
        return contextlib.nullcontext()

    @abc.abstractmethod
    def run(self) -> Any:
        """Make the call, continuing from `saved` if that is set, and return its result."""

    def intercept(self, kind: Any, name: str, handler: Callable[..., Any]) -> None:
        """Until `release`, replace a method by `handler`, which gets the original as its first argument."""
        intercept(self._patches, kind, name, handler)

    def release(self) -> None:
        """Restore the intercepted methods."""
        self._patches.restore()


def do_nothing(*args: Any, **kwargs: Any) -> None:
    """Stand in for a method whose work the earlier attempt has done."""


def library_class(obj: object, package: str) -> Any:
    """Return the most specific class of an object that a package defines, or `object`."""
    own = (kind for kind in type(obj).__mro__ if kind.__module__.startswith(package))
    return next(own, object)


def plain_attributes(obj: object) -> dict[str, Any]:
    """Return the attributes that are only data, such as the counters and the lists of a callback."""
    return {name: value for name, value in libraries.attributes_of(obj).items() if _is_data(value)}


def _is_data(value: Any, levels: int = 4) -> bool:
    kind = type(value)
    if kind in (list, tuple, dict):
        items = [*value, *value.values()] if kind is dict else value
        return levels > 0 and all(_is_data(item, levels - 1) for item in items)
    is_number = kind in ATOMS or registry.has_role(kind, Role.SCALAR)
    return is_number or arrays.is_array(value)


def set_plain_attributes(obj: object, values: Mapping[str, Any]) -> None:
    """Apply a result of `plain_attributes`. Containers are filled in place, as variables may share them."""
    for name, value in values.items():
        current = vars(obj).get(name)
        if type(current) is type(value) is list:
            current[:] = value
        elif type(current) is type(value) is dict:
            current.clear()
            current.update(value)
        else:
            vars(obj)[name] = value
