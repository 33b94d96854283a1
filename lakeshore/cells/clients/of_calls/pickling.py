"""Pickle the code of a call as usual, and its other objects like the variables of a cell."""

from __future__ import annotations

import functools
import io
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any, Final, Self

from lakeshore.analysis import lazy_imports
from lakeshore.analysis.modules import is_own, is_users_module, names_installed_module
from lakeshore.cells import arrays, rebuild
from lakeshore.cells.clients import credentials, kinds
from lakeshore.cells.pickling.picklers import VariablePickler
from lakeshore.cells.pickling.reducers import FUNCTION_REDUCERS, REDUCERS
from lakeshore.cells.pickling.reductions import Call
from lakeshore.cells.pickling.table import LONG_TEXT, Table
from lakeshore.functions import capture, named_types
from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.pickler import Culprit, Pickler, size_of

NAME: Final = "call"
"""What `credentials.Hidden` calls the pickle."""
_CODE: Final = (type, FunctionType, ModuleType, CodeType, CellType, BodyWrapper)


class CallTable(Table):
    """The table of a call, which has no objects in common with the notebook."""

    is_for_call = True

    def name_in(self, module: ModuleType, obj: object) -> str | None:
        """Return None for the user's modules, whose objects are sent with their state."""
        return None if is_own(module) else super().name_in(module, obj)


@dataclass(slots=True)
class Rules:
    """How one call is pickled.

    Attributes
    ----------
    variables : set of int
        The `id` of each argument, and of each variable of the notebook that the call reads.
    has_reducers : bool
        Whether the reducers of variables apply. Otherwise, only credentials are replaced.
    copies_modules : bool
        Whether the user's modules are copied, so that their top level does not run in the job.
    """

    table: CallTable
    variables: set[int]
    has_reducers: bool = False
    copies_modules: bool = True
    hidden: credentials.Hidden | None = None


class _OfCall(Pickler):
    """Leaves to the pickler of a call what a `VariablePickler` leaves to its base."""

    ordinary: Callable[[Any], Any]

    def reducer_override(self, obj: Any) -> Any:
        return self.ordinary(obj)


class _Reducers(VariablePickler, _OfCall):
    """Reduces objects for another pickler, and writes nothing itself."""

    def __init__(self, table: Table, ordinary: Callable[[Any], Any]) -> None:
        super().__init__(io.BytesIO(), table, arrays.Anchors(), bool)
        self.ordinary = ordinary


class ClientPickler(Pickler):
    """A base class that precedes the pickler of a call. See `with_clients`.

    Attributes
    ----------
    instances : list
        The objects in the pickle, apart from code and built-in containers.
    has_requests : bool
        As in `VariablePickler`.
    """

    keeps_containers = True  # the pickles of separate containers would bypass `persistent_id`

    def __init__(self, *args: Any, rules: Rules, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.rules = rules
        self.instances: list[Any] = []
        self.has_requests = False
        self.by_name_only = False
        self._reducers = _Reducers(rules.table, super().reducer_override)
        self._reducers.used = self.used
        self._reducers.left_behind = self.left_behind

    def fresh(self, *args: Any, **kwargs: Any) -> Self:
        """Return a new pickler with the same rules."""
        return super().fresh(*args, rules=self.rules, **kwargs)

    def persistent_id(self, obj: Any) -> object:
        """Return what loads as a text with a credential. The pickler calls this for each object."""
        hidden = self.rules.hidden
        if hidden is None or type(obj) not in (str, bytes) or len(obj) >= LONG_TEXT:
            return None
        replacement = hidden.replace(NAME, obj, has_client=True)
        return None if replacement is None else Call(credentials.resolve, (replacement,))

    def reducer_override(self, obj: Any) -> Any:
        """Return the reduction of `obj`."""
        kind = type(obj)
        if kind is Call:
            return obj.function, obj.arguments
        if kind is FunctionType and self.rules.has_reducers:
            for reduce in FUNCTION_REDUCERS.for_module(obj.__globals__.get("__name__")):
                if (reduced := reduce(obj, self._reducers)) is not None:
                    return reduced
        if _is_left_to_call(obj):
            return super().reducer_override(obj)
        self.instances.append(obj)
        self.has_requests |= REDUCERS.for_class(kind) is kinds.note_request
        if self.rules.has_reducers:
            return self._reduce_variable(obj)
        if kinds.CLIENTS.for_class(kind) is not None:
            kinds.remember(obj)
        return super().reducer_override(obj)

    def _reduce_variable(self, obj: Any) -> Any:
        self.last = obj
        self.risky = True
        if issubclass(type(obj), subprocess.Popen) and obj.returncode is None:  # a copy would report success
            raise Culprit("a running program cannot be sent to another process")
        self._reducers.root = obj if id(obj) in self.rules.variables else None
        reduced = self._reducers.reducer_override(obj)
        make = reduced[0] if type(reduced) is tuple else None
        # The copy of a module may lack what its import has done to a library's own object, such as a logger.
        if make is rebuild.module_global and self.rules.copies_modules:
            if not size_of(obj):
                raise Culprit(f"a {capture.type_name(obj)} cannot be sent to another process")
            return super().reducer_override(obj)
        if make in (rebuild.lock, rebuild.thread_local) and self._is_global_of_library(obj):
            raise Culprit(f"a {capture.type_name(obj)} of a library cannot be sent to another process")
        return reduced

    def _is_global_of_library(self, obj: object) -> bool:
        """Return whether a library's function has brought an object along, with the state that it guards."""
        namespaces = {id(each.__globals__): each.__globals__ for each in self.functions}
        for names in namespaces.values():
            home = names.get("__name__")
            is_library = names_installed_module(home) and not is_users_module(home)
            if is_library and any(value is obj for value in list(names.values())):
                return True
        return False


def _is_left_to_call(obj: object) -> bool:
    """Return whether an object is code, which a call has by value, or data that a call stores as content."""
    kind = type(obj)
    if issubclass(kind, _CODE) or kind is lazy_imports.LAZY_IMPORT:
        return True
    is_data = arrays.is_array(obj) or arrays.mapping_of(obj) is not None
    return is_data or (type(kind) is type and kind in named_types.KINDS)


@functools.cache
def with_clients(kind: type[Pickler]) -> type[ClientPickler]:
    """Return a subclass of a call's pickler that takes `rules`."""
    return type(kind.__name__, (ClientPickler, kind), {})
