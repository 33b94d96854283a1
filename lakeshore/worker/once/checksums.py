"""Checksums that are equal for two jobs' copies of the user's code and data, and differ after an edit."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection, Iterable
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis import bytecode, dynamic, parts
from lakeshore.analysis.code_objects import function_content
from lakeshore.analysis.module_source import modules_imported
from lakeshore.analysis.modules import (
    is_own,
    is_standard_or_ours,
    is_users_module,
    loaded_own_modules,
    names_installed_module,
    namespace_of,
)
from lakeshore.analysis.parsing import without_warnings
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base import panics
from lakeshore.base.patching import Wrapper
from lakeshore.functions.project import sources
from lakeshore.functions.project.fingerprints import Fingerprint, Hash, Reader
from lakeshore.functions.project.mentions import IMPORTS_BY_NAME
from lakeshore.functions.submitter import of_job

_TAKES_ANY_ATTRIBUTE: Final = frozenset({"getattr", "vars", "__dict__", "attrgetter", "methodcaller", "eval"})
_OF_IPYTHON: Final = frozenset({"In", "Out", "exit", "quit", "get_ipython", "open"})
_LONGEST_NAME: Final = 200


def checksum(value: object) -> Fingerprint:
    """Return the checksum of a value, including the user's code in it and the globals which that code reads.

    This may raise any error of a library that refuses to be read.
    """
    with without_warnings(), panics.AsErrors():
        return _ContentReader(Hash(), looks_for_clients=True).read(value)


def is_users(module: object) -> bool:
    """Return whether a module name is that of the notebook, or of a module that the user may edit."""
    return is_users_module(module) or not names_installed_module(module)


def names_in_module(name: str) -> Any:
    """Return the globals of a module, without importing it."""
    return namespace_of(sys.modules.get(name))


class _ContentReader(Reader):
    """Reads the user's definitions by their content, where its base class takes their identity."""

    def persistent_id(self, obj: object) -> object:
        """Make equal strings and sets alike, whichever of them are the same object."""
        kind = type(obj)
        if kind is str:
            return _of_text(obj)  # type: ignore[arg-type]
        if (kind is set or kind is frozenset) and ATOMS.issuperset(map(type, obj)):  # type: ignore[call-overload]
            return kind.__name__, sorted(map(repr, obj))  # type: ignore[call-overload]
        return None

    def _way_for(self, obj: object) -> Callable[[Reader, Any], object]:
        kind = type(obj)
        if issubclass(kind, type):
            return lambda _, cls: _of_class(cls)
        if kind is FunctionType:
            return lambda _, function: _of_function(function)
        if kind is CodeType:
            return lambda _, code: function_content(code)
        if issubclass(kind, ModuleType):  # `_of_function` adds the attributes that are used
            return lambda _, module: namespace_of(module).get("__name__")
        if kind is parts.CACHED_FUNCTION or kind in (staticmethod, classmethod):
            return lambda _, wrapper: wrapper.__wrapped__
        if kind is property:
            return lambda _, accessors: (accessors.fget, accessors.fset)
        return super()._way_for(obj)


def _of_text(text: str) -> object:
    """Return a string, with the value of the environment variable that it may name."""
    encoded = bytearray(text.encode("utf-8", "surrogatepass"))
    if len(text) <= _LONGEST_NAME and text.isidentifier() and text in os.environ:
        encoded += b"=" + os.fsencode(os.environ.get(text, ""))
    return encoded


def _of_class(cls: type) -> object:
    if not is_users(cls.__module__):
        return cls.__module__, cls.__qualname__
    # Libraries keep records in special attributes, which differ between two copies of a class.
    members = parts.attributes_of_class(cls).items()
    kept = {name: each for name, each in members if type(each) is FunctionType or not _is_special(name)}
    return cls.__module__, cls.__qualname__, cls.__bases__, sorted(kept.items())


def _is_special(name: str) -> bool:
    return name.startswith(("__", "_abc_"))


def _of_function(function: FunctionType) -> object:
    names = function.__globals__
    code = function.__code__
    if not is_users(names.get("__name__")):
        wrapped = vars(function).get("__wrapped__")
        held = parts.closure_of(function) if wrapped is None else wrapped
        importable = _own_sources(_own_modules()) if function.__name__ in IMPORTS_BY_NAME else {}
        return function.__module__, function.__qualname__, code, held, importable
    words = bytecode.identifiers(code)
    wanted = _public_names(names) if dynamic.reads_any_global(code) else bytecode.globals_read(code)
    read = {name: _unwrapped(names[name]) for name in sorted(wanted) if name in names}
    held = [function.__defaults__, function.__kwdefaults__, parts.closure_of(function)]
    imports = [*modules_imported(code, names.get("__package__") or "")]
    imported = _own_sources(imports if words.isdisjoint(IMPORTS_BY_NAME) else [*imports, *_own_modules()])
    modules = [*read.values(), *parts.closure_of(function).values()]
    namespaces = [*map(_names_if_users, modules), *map(names_in_module, imported)]
    attributes = _attributes(namespaces, words if words.isdisjoint(_TAKES_ANY_ATTRIBUTE) else None)
    variables = [] if words.isdisjoint(("environ", "getenv")) else sorted(bytecode.string_literals(code))
    return code, read, held, imported, attributes, variables


def _unwrapped(value: Any) -> object:
    """Return what counts of a global. In a plain kernel, only some jobs have a wrapper for `open`."""
    while issubclass(type(value), Wrapper):
        value = value.__wrapped__
    original = sys.modules["_io"].open  # a global with this value would get a wrapper itself
    if type(value) is FunctionType and value.__name__ == "open" and "__wrapped__" in vars(value):
        # A job may have loaded its copy of IPython's `open` while another job had the wrapper in place.
        return "open" if _unwrapped(vars(value)["__wrapped__"]) == "open" else value
    return "open" if value is original else value  # its ``__module__`` varies too


def _public_names(names: Any) -> list[str]:
    return [name for name in list(names) if type(name) is str and name[:1] != "_" and name not in _OF_IPYTHON]


def _own_modules() -> Iterable[str]:
    """Return the user's modules that the calling code may import by a name which it computes."""
    return list(of_job.modules or loaded_own_modules())


def _names_if_users(value: object) -> Any:
    if not issubclass(type(value), ModuleType):
        return {}
    name = namespace_of(value).get("__name__")
    return names_in_module(str(name)) if is_own(value) or is_users(name) else {}


def _attributes(namespaces: list[Any], used: Collection[str] | None) -> list[object]:
    """Return the globals of the user's modules that code may use, such as ``config.MODEL``, or else all."""
    found: list[object] = []
    seen = set()
    for names in namespaces:  # the list grows in this loop
        if id(names) in seen:
            continue
        seen.add(id(names))
        wanted = sorted(map(str, list(names)) if used is None else used)
        values = {name: _unwrapped(names[name]) for name in wanted if name in names and name[:2] != "__"}
        namespaces += filter(None, map(_names_if_users, values.values()))
        found += values.items()
    return found


def _own_sources(imports: Iterable[str]) -> dict[str, bytes]:
    """Return the sources of the user's modules that some imports lead to, which may not have run yet."""
    found: dict[str, bytes] = {}
    names = sorted(imports)
    for name in names:  # the list grows in this loop
        module = None if name in found or is_standard_or_ours(name) else sources.source_of(name)
        if module is not None:
            found[name] = module.source
            names += sorted(module.imports(name))
    return found
