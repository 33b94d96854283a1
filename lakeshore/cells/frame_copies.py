"""Decide which objects `lakeshore.cells.frames` can pickle at a small cost, and without a credential.

A library's own pickling code may save a whole model, or use a connection, before any limit can stop it.
Unless an integration vouches for that code, it only runs for an object whose parts are visible and small.
"""

from __future__ import annotations

import contextlib
import math
import socket
import sys
from collections.abc import Callable, Iterable
from itertools import islice
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis.modules import is_users_definition
from lakeshore.analysis.parts import instance_dict, is_of_the_process, slots_of
from lakeshore.analysis.search import Search
from lakeshore.base.credentials import has_credential_form, is_possible_credential, suggests_credential
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role, Trait
from lakeshore.base.integrations.features import HEAP_TYPE, Feature
from lakeshore.cells.clients.kinds import CLIENTS

COPIES: Final = Feature[Callable[[Any], Any]]("frames")
"""The reducers of classes whose own pickles would mislead in a debugger. None selects the own pickle."""
SIZES: Final = Feature[Callable[[Any], int]]("frames")
"""The functions that estimate the bytes of objects which keep their data in compiled code."""

MOST_ITEMS: Final = 50_000
"""An array, a container or a string with more items than this is summarized."""
LARGE: Final = "it is too large"
CREDENTIAL: Final = "it may contain a credential"
_OPAQUE: Final = "it cannot be copied"
_MOST_SEARCHED: Final = 2000
_MOST_EXAMINED: Final = 1000
_MOST_COLUMNS: Final = 1000
_WITHOUT_TEXT: Final = tuple("biufcmM")
"""The values of ``dtype.kind`` for numbers and times."""
_HOOKS: Final = ("__reduce__", "__reduce_ex__", "__getstate__")
_POINTERS: Final = ("ctypes", "_ctypes", "mmap")
_NOT_INSTANTIABLE: Final = 1 << 7


def facts_of(value: Any) -> dict[str, Any]:
    """Return the ``shape``, ``ndim``, ``dtype`` and ``device`` of an array or a table, if it has them."""
    facts: dict[str, Any] = {}
    if registry.has_trait(getattr(type(value), "__module__", ""), Trait.HAS_SHAPES):
        with contextlib.suppress(Exception):  # most objects lack some of these attributes
            facts["shape"] = tuple(map(int, value.shape))
            facts["ndim"] = len(facts["shape"])
            facts["dtype"] = str(value.dtype)
            facts["device"] = str(value.device)
    return facts


class Examiner:
    """Examines the objects within one value, whose pickle may have `limit_bytes`."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._n_examined = 0

    def objection_to(self, obj: Any) -> str | None:
        """Return why an object must not be pickled, or None. Its parts are examined when they are pickled."""
        kind = type(obj)
        if issubclass(kind, (type, FunctionType)):  # it is pickled by name
            return _OPAQUE if "<" in obj.__qualname__ else None
        if issubclass(kind, ModuleType):
            return _OPAQUE
        if CLIENTS.for_class(kind) is not None:
            return "it is a client or a connection"
        if _items_in(obj) > MOST_ITEMS:
            return LARGE
        if registry.has_role(kind, Role.TABLE):
            return self._examine_columns((name, obj[name]) for name in obj.columns)
        if registry.has_role(kind, Role.COLUMN):
            return self._examine_columns([(obj.name, obj)])
        owners = [base for base in kind.__mro__ if not vars(base).keys().isdisjoint(_HOOKS)]
        unknown = [base for base in owners if not _is_known(base) and not is_users_definition(base)]
        if not unknown or _is_compiled_function(kind):
            return None
        return _OPAQUE if any(map(_is_of_service, unknown)) else self._examine(obj)

    def _examine_columns(self, columns: Iterable[tuple[object, Any]]) -> str | None:
        """Look for credentials in a table, whose pickle has the texts of a column joined, and unnamed."""
        n_characters = 0
        for name, column in islice(columns, _MOST_COLUMNS):
            if getattr(getattr(column, "dtype", None), "kind", None) in _WITHOUT_TEXT:
                continue
            texts = [cell for cell in column if type(cell) is str]
            n_characters += sum(map(len, texts))
            if n_characters > self.limit_bytes:
                return LARGE
            is_suspect = type(name) is str and suggests_credential(name)
            if is_suspect and is_possible_credential("", {name: texts}):
                return CREDENTIAL
            if has_credential_form("\n".join(texts)):
                return CREDENTIAL
        return None

    def _examine(self, obj: object) -> str | None:
        self._n_examined += 1
        if self._n_examined > _MOST_EXAMINED:  # the other variables need time too
            return LARGE
        # The library's code may store these without their names, or in an encoding.
        if is_possible_credential("", instance_dict(obj) | slots_of(obj)) or is_possible_credential("", obj):
            return CREDENTIAL
        search = Search(_MOST_SEARCHED, skips=_is_not_entered)
        n_items = n_bytes = 0
        for part in search.through([obj]):
            size_of = SIZES.for_class(type(part))
            if size_of is not None:
                n_bytes += size_of(part)
            elif _hides_state(type(part)):
                return _OPAQUE
            n_items += _items_in(part)
        is_small = search.is_complete and n_items <= MOST_ITEMS and n_bytes <= self.limit_bytes
        return None if is_small else LARGE


def _items_in(obj: object) -> int:
    shape = facts_of(obj).get("shape")
    return 0 if shape is None else int(math.prod(shape))


def _is_known(kind: type) -> bool:
    """Return whether the pickling code of a class is known to be cheap, once its shape is small."""
    package = registry.package_of(getattr(kind, "__module__", ""))
    traits = registry.facts_of(package).traits
    return package in sys.stdlib_module_names or Trait.HAS_SHAPES in traits or Trait.PICKLES_CHEAPLY in traits


def _is_of_service(kind: type) -> bool:
    """Return whether a class is of a library that calls a service. Even its responses have credentials."""
    package = registry.package_of(getattr(kind, "__module__", ""))
    return bool(CLIENTS.modules(package)) or registry.has_trait(package, Trait.TRACKS_RUNS)


def _is_compiled_function(kind: type) -> bool:
    """Return whether instances are functions of an extension module, which are pickled by name."""
    names = vars(kind)
    return "__get__" in names and "__code__" in names and "__call__" in names


def _is_not_entered(kind: type) -> bool:
    return is_of_the_process(kind) or _is_compiled_function(kind) or SIZES.for_class(kind) is not None


def _hides_state(kind: type) -> bool:
    """Return whether instances may stand for a connection, or for any amount of memory in compiled code."""
    if issubclass(kind, type) or _is_compiled_function(kind):
        return False
    if issubclass(kind, socket.socket) or CLIENTS.for_class(kind) is not None:
        return True
    for base in kind.__mro__[:-1]:
        package = registry.package_of(getattr(base, "__module__", ""))
        has_own_new = type(vars(base).get("__new__")) is BuiltinFunctionType
        is_compiled = has_own_new or base.__flags__ & _NOT_INSTANTIABLE
        # An extension class that declares no module claims to be built in.
        is_homeless = package == "builtins" and base.__flags__ & HEAP_TYPE
        if package in _POINTERS or (is_compiled and (is_homeless or not _is_known(base))):
            return True
    return False
