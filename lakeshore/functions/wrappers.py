"""Pickles what decorators leave around a function, where its own pickle fails or loses its effect."""

from __future__ import annotations

import contextlib
import copyreg
import operator
import sys
from collections.abc import Iterator, Mapping
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis.modules import is_installed, loaded_own_modules, names_installed_module, namespace_of
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.functions import markers
from lakeshore.functions.completions import Completion, Sender
from lakeshore.functions.reference import goes_by_value, reference_of

_NEW: Final = copyreg.__newobj__  # type: ignore[attr-defined]
MANAGERS: Final = (contextlib._GeneratorContextManager, contextlib._AsyncGeneratorContextManager)


def completion_for(kind: type) -> Completion | None:
    """Return the completion of a class that no integration covers, if it may be that of a wrapper."""
    if kind.__name__ == "_patch_dict":  # of `unittest.mock` or its backport
        return _reduce_dict_patch
    has_own_pickle = type(kind.__reduce__) is FunctionType
    has_only_attributes = not any("__new__" in vars(base) for base in kind.__mro__[:-1])
    is_callable = any("__call__" in vars(base) for base in kind.__mro__)
    return _reduce_named_wrapper if has_own_pickle and has_only_attributes and is_callable else None


def reduce_to_name(wrapper: Any, sender: Sender) -> tuple[Any, ...] | None:
    """Return the reduction of a wrapper to its name, if the other process can import it."""
    reference = reference_of(wrapper)
    if reference is None:
        return None
    module, qualname = reference
    is_imported = names_installed_module(module) and not goes_by_value(module)
    if not is_imported and not getattr(sender, "is_for_variables", False):
        return None
    return operator.attrgetter(qualname), (sys.modules[module],)


def _reduce_named_wrapper(wrapper: Any, sender: Sender) -> tuple[Any, ...] | None:
    """Copy a wrapper that pickles as its name, like a function, if that name means nothing to a worker."""
    if "__wrapped__" not in attributes_of(wrapper) or reduce_to_name(wrapper, sender) is not None:
        return None
    if type(wrapper.__reduce_ex__(5)) is not str:
        return None
    return _NEW, (type(wrapper),), object.__getstate__(wrapper)


def reduce_manager(manager: Any) -> Any:
    """Reduce the result of a `contextmanager` function to its call, as a decorator repeats it on each use."""
    if "func" not in vars(manager):  # entering the manager deletes the call
        return manager.__reduce_ex__(5)
    return type(manager), (manager.func, manager.args, manager.kwds)


def library_of(function: FunctionType) -> ModuleType | None:
    """Return the module that has a function's globals, if a worker imports that module."""
    name = function.__globals__.get("__name__", "")
    home = sys.modules.get(name)
    if home is None or namespace_of(home) is not function.__globals__:
        return None
    return home if is_installed(home) and not goes_by_value(name) else None


def _mappings_in(module: str, names: Mapping[str, Any]) -> Iterator[tuple[object, markers.Place]]:
    for name, value in names.items():
        is_mapping = any(base is dict or base is Mapping for base in type(value).__mro__)
        if is_mapping and name not in markers._LAST_VALUES:
            yield value, markers.Place(module, (name,))


_MAPPINGS: Final = markers._Index(_mappings_in)


def _reduce_dict_patch(patch: Any, sender: Sender) -> tuple[Any, ...]:
    """Let ``patch.dict`` change a library's own mapping in the other process, instead of a copy."""
    state = dict(vars(patch))
    target = patch.in_dict
    place = _MAPPINGS.find(target)
    # Code that has imported the mapping by name may get a copy, and must see the patch there.
    if place is not None and (target is sys.modules or not _is_imported_by_user(target)):
        state["in_dict"] = markers.Deferred(getattr, (sys.modules[place.module], *place.steps))
    if not sender.keeps_structures:
        state["_original"] = None  # a call leaves all former items here, such as the whole environment
    return _NEW, (type(patch),), state


def _is_imported_by_user(obj: object) -> bool:
    namespaces = (namespace_of(sys.modules.get(name)) for name in ("__main__", *loaded_own_modules()))
    return any(
        value is obj and name[:1] != "_" for names in namespaces for name, value in list(names.items())
    )
