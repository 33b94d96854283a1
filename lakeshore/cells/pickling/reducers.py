"""How an integration changes the way that its library's objects are pickled as variables."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

from lakeshore.base.integrations.features import Feature
from lakeshore.cells.pickling.table import Table
from lakeshore.functions.completions import Sender


class Pickler(Sender, Protocol):
    """What a reducer can use of the `VariablePickler` that calls it. Most reducers need none of it."""

    table: Table
    root: Any
    files: set[str]

    def can_send(self, value: object) -> bool:
        """Return whether a value can be pickled, assuming that the models and tensors within it can."""


Reducer = Callable[[Any, Pickler], Any]

REDUCERS: Final = Feature[Reducer]("pickling")
"""The reducers of classes whose own pickles fail or lose something. They also apply to subclasses.

After ``REDUCERS.add("package:Class", reduce)``, lakeshore calls ``reduce(obj, pickler)``. It returns the same
as ``__reduce__``, or None to use the object's own pickle. The result must be equal for an unchanged object,
since changes are detected by it. A reducer that is registered with `copyreg.pickle` takes precedence.
"""

TRUSTED: Final = Feature[bool]("pickling")
"""The classes whose own pickles omit only caches, so that `structures` need not examine their instances."""

FUNCTION_REDUCERS: Final = Feature[Reducer]("pickling")
"""The reducers of the functions that a library creates at run time, by the module of their globals."""


class Models(NamedTuple):
    """A library's models, which are sent even if some attributes or hooks must be left behind.

    Attributes
    ----------
    sends_all_attributes : callable
        Returns whether the pickles of a subclass have an entry for each attribute.
    reserve_hook_id : callable
        Receives the id of each hook that is loaded, and returns it.
    """

    sends_all_attributes: Callable[[type], bool]
    reserve_hook_id: Callable[[int], int]


MODELS: Final = Feature[Models]("pickling")
"""The base classes of models. Their reducers use `lakeshore.cells.trained.left_behind`."""
