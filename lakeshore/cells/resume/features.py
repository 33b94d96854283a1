"""What the ``resume`` module of an integration can provide.

See also `aspects.LIBRARY_ASPECTS`, `process.trackers.TRACKERS` and `frameworks.aspect.add_training`.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Callable, Collection, Iterable
from typing import Any, Final, Literal, NamedTuple

from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.imports import Patch
from lakeshore.base.patching import Patches

Reducer = Callable[[Any], Any]
"""Returns an `aspects.Rebuild`, or None to leave the object as it is."""


class Usage(enum.Enum):
    """What a snapshot may assume about the instances of a class."""

    MANAGER = "Its ``with`` block can be continued, since a snapshot has all that entering it changes."
    RANDOM = "A random generator, which the pickle of its owner must not omit."
    CONSTANT = "Code rarely modifies it, so a cache may compute it again."
    SETTINGS = "A container whose items are saved with the settings."


class Support(NamedTuple):
    """What snapshots need to know about a module, apart from its classes.

    Attributes
    ----------
    managers : collection of str
        The qualified names of the functions that are like a `Usage.MANAGER`. They are added for the package.
    reduce_generator : callable, optional
        Reduces one of its unfinished generators, or returns None if the frame can be copied.
    changed_globals : callable, optional
        Yields the module and the name of each global that calls have changed, and that must be saved.
    has_graph : callable, optional
        Returns whether one of some objects has a graph for computing gradients.
    open_objects : callable, optional
        Returns the objects that code can change without having a variable for them, such as figures.
    caveat : callable, optional
        Returns a note if the library now has state that no snapshot can have, and otherwise None.
    """

    managers: Collection[str] = ()
    reduce_generator: Reducer | None = None
    changed_globals: Callable[[], Iterable[tuple[str, str]]] = tuple
    has_graph: Callable[[Iterable[Any]], bool] | None = None
    caveat: Callable[[], str | None] = lambda: None
    open_objects: Callable[[], Iterable[Any]] = tuple


class Mode(NamedTuple):
    """State that ``with`` blocks set. `Modes` stores two kinds, and any other needs its own aspect."""

    kind: Literal["autograd", "threads"]
    read: Callable[[], Any]
    write: Callable[[Any], object]


CLASSES: Final = Feature[Usage]("resume")
MODES: Final = Feature[Mode]("resume")
PATCHES: Final = Feature[Patch]("resume")
"""These record, while cells run, what cannot be read at a save point."""
REDUCERS: Final = Feature[Reducer]("resume")
"""By class, how a resuming process rebuilds the objects that pickles refuse or get wrong."""
SUPPORT: Final = Feature[Support]("resume")


def intercept(patches: Patches, owner: Any, name: str, handler: Callable[..., Any]) -> None:
    """Replace a function or a method by `handler`, which gets the original as its first argument."""

    def replace(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def method(*args: Any, **kwargs: Any) -> Any:
            __tracebackhide__ = True
            return handler(original, *args, **kwargs)

        return method

    patches.add(lambda: owner, name, replace)
