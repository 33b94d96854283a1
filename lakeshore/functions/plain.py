"""Tells a *plain call* from one that is sent as a parcel. See `lakeshore.calls` for those.

A plain call needs only its own closure and installed code. It travels as msgpack values with a reference or
an ordinary pickle, and runs in the worker's own process. Whatever may need more raises `NeedsParcel`.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Collection, Iterable
from types import CodeType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import bytecode, dynamic, named_in_text
from lakeshore.analysis.editable import is_editable
from lakeshore.analysis.imports import all_imports
from lakeshore.analysis.modules import is_own, is_standard_or_ours
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.source_scan import sets_up
from lakeshore.base import hooks
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.functions import capture, markers, submitter
from lakeshore.functions.pickler import Pickler
from lakeshore.functions.project.import_path import has_entry
from lakeshore.functions.project.mentions import IMPORTS_BY_NAME, READS_PACKAGE_DATA, parts_of, strings_among
from lakeshore.functions.project.module_versions import source_of

_FIND_BY_NAME: Final = frozenset(
    {"concurrent", "importlib", "joblib", "multiprocessing", "pickle", "pkgutil", "pydoc", "runpy", "shelve"}
)
"""These look definitions up by name, so they need the submitter's modules, including ``__main__``."""
_INSPECTS: Final = frozenset({"__subclasses__", "get_type_hints", "getmodule", "getsource", "reload"})
_OF_SYS: Final = frozenset({"argv", "modules", "path"})
_HAVE_SETTINGS: Final = frozenset({"decimal", "logging", "warnings"})
_IGNORE_VARIABLES: Final = frozenset(
    {"", "__main__", "builtins", "cloudpickle", "functools", "lakeshore", "math", "types"}
)
_CONTAINERS: Final = (dict, list, tuple)


class NeedsParcel(Exception):
    """The call may depend on more of the submitter's process than an ordinary pickle has."""


class Uses(NamedTuple):
    """The packages that a call refers to, and whether a library among them `needs_modules` of the user's.

    One may look a class up by its name, as ``torch.save`` does, or depend on what a module has registered.
    """

    packages: frozenset[str] = frozenset()
    needs_modules: bool = False

    def check(self, more: Collection[str] = ()) -> None:
        """Raise `NeedsParcel` if these packages and some `more` have state here that a worker lacks."""
        packages = self.packages.union(more) if more else self.packages
        has_library = not all(map(_is_standard, packages))
        if has_library and self.needs_modules:
            raise NeedsParcel
        may_be_set_up = not packages <= _IGNORE_VARIABLES and submitter.is_in_notebook()
        if may_be_set_up and (has_library or packages & _HAVE_SETTINGS or hooks.has_variables()):
            raise NeedsParcel
        if (has_library or "random" in packages) and hooks.is_seeded(has_library):
            raise NeedsParcel


@functools.cache
def _is_standard(package: str) -> bool:
    return package in _IGNORE_VARIABLES or is_standard_or_ours(package)


class PlainPickler(Pickler):
    """Stops at the first object that an ordinary pickle would not copy faithfully."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._has_classes = False
        self._memories: dict[int, object] = {}

    def reducer_override(self, obj: Any) -> Any:
        """Return the reduction of `obj`."""
        kind = type(obj)
        if issubclass(kind, ModuleType):
            if is_own(obj):
                raise NeedsParcel
        elif issubclass(kind, type):
            self._has_classes |= getattr(obj, "__module__", "") != "builtins" and capture.travels(obj)
        elif (role := _role_of(kind)) is Role.ARRAY:
            if self._memories.setdefault(id(_memory_of(obj)), obj) is not obj:
                raise NeedsParcel
        elif role is not None or obj is os.environ:
            raise NeedsParcel
        return super().reducer_override(obj)

    def uses(self) -> Uses:
        """Return what the pickle uses, or raise `NeedsParcel`."""
        packages = set()
        needs_modules = self._has_classes
        for name in self.used:
            module = sys.modules.get(name)
            if not is_own(module):
                packages.add(registry.package_of(name))
            elif is_editable(name):
                raise NeedsParcel
            else:
                needs_modules = needs_modules or _sets_up(source_of(module) or b"")
        for function in self.functions:
            packages |= _imports_of(function.__code__)
            check_texts(bytecode.string_literals(function.__code__), function.__globals__)
        if not packages.isdisjoint(_FIND_BY_NAME) or any(map(_is_users, packages)):
            raise NeedsParcel
        if any(registry.package_of(module) in packages for module, _ in markers.places_of_texts()):
            raise NeedsParcel
        return Uses(frozenset(packages), needs_modules)


_sets_up: Final = functools.lru_cache(maxsize=256)(sets_up)


def _is_users(package: str) -> bool:
    return not _is_standard(package) and (has_entry(package) or is_editable(package))


def _find_role(kind: type) -> object:
    """Return whether a class is that of arrays, of tensors or of random generators."""
    if getattr(kind, "__module__", "") in ("builtins", "types"):
        return None
    role = next((each for each in (Role.ARRAY, Role.TENSOR) if registry.has_role(kind, each)), None)
    return role or ("generator" if hooks.is_generator(kind) else None)


_role_of: Final[Callable[[type], object]] = functools.lru_cache(maxsize=1024)(_find_role)


def _memory_of(array: Any) -> object:
    while type(base := getattr(array, "base", None)) is type(array):
        array = base
    return array


@functools.lru_cache(maxsize=4096)
def _imports_of(code: CodeType) -> frozenset[str]:
    """Return the packages that code imports. Raise `NeedsParcel` if it looks anything up by a name."""
    words = bytecode.identifiers(code)
    imports = all_imports(code)
    if (
        not words.isdisjoint(_INSPECTS | IMPORTS_BY_NAME | READS_PACKAGE_DATA)
        or dynamic.reads_any_global(code)
        or dynamic.reaches_notebook(code)
        or dynamic.may_unpickle(code)
        or ("sys" in words and not words.isdisjoint(_OF_SYS))
        or any(each.is_relative for each in imports)
    ):
        raise NeedsParcel
    return frozenset(registry.package_of(each.module) for each in imports)


def check_texts(texts: Collection[str], names: Collection[str] = ()) -> None:
    """Raise `NeedsParcel` if a library may take a string for one of the user's modules, or for a global."""
    if names and named_in_text.evaluated_in((text for text in texts if "@" in text or "~" in text), names):
        raise NeedsParcel
    dotted = [text.replace(":", ".") for text in strings_among(texts) if "." in text or ":" in text]
    if any(has_entry(text.partition(".")[0]) for text in dotted):
        from lakeshore.functions.project.sources import named_by  # few calls get this far

        if named_by(dotted):
            raise NeedsParcel


class Arguments(NamedTuple):
    """What the wire format would make of some arguments.

    Attributes
    ----------
    mutable : set of int
        The `id` of each container and of each array's memory.
    is_faithful : bool
        Whether it keeps all that they share, the order of arrays and the gradients of tensors.
    has_device : bool
        Whether a tensor is on a GPU.
    """

    mutable: set[int]
    texts: list[str]
    is_faithful: bool = True
    has_device: bool = False

    @classmethod
    def of(cls, values: Iterable[Any]) -> Arguments:
        """Examine the arguments of a call."""
        mutable: set[int] = set()
        texts: list[str] = []
        tensors = []
        n_arrays = 0
        is_faithful = True
        left = list(values)
        while left:
            kind = type(each := left.pop())
            if kind is str:
                texts.append(each)
            elif kind not in ATOMS:
                role = None if kind in _CONTAINERS else _role_of(kind)
                n_arrays += role is not None
                if role is Role.TENSOR:
                    tensors.append(each)
                elif role is Role.ARRAY and each.flags.fnc:
                    is_faithful = False
                key = id(_memory_of(each) if role is Role.ARRAY else each)
                if key in mutable:
                    is_faithful = False
                    continue
                if kind.__hash__ is None:
                    mutable.add(key)
                items = each.values() if kind is dict else each if kind in _CONTAINERS else ()
                if len(items) < 100 or not ATOMS.issuperset(map(type, items)):
                    left += items
        has_device = any(not each.is_cpu for each in tensors)
        if tensors and (n_arrays > 1 or has_device or tensors[0].requires_grad):
            is_faithful = False
        return cls(mutable, texts, is_faithful, has_device)

    def share_with(self, objects: Iterable[object]) -> bool:
        """Return whether one of these objects is an argument, a part of one, or a view of the same memory."""
        ids = (id(_memory_of(each) if _role_of(type(each)) is Role.ARRAY else each) for each in objects)
        return not self.mutable.isdisjoint(ids)


def captured_parts(fn: Any) -> list[object]:
    """Return the first objects in the closure and in the globals of a function."""
    parts = parts_of(each.value for each in capture.captured(fn, (), {}))
    return [each for each in parts if type(each) not in ATOMS]


def is_changed(module: str) -> bool:
    """Return whether a module of the user's, or one that it imports, differs from a new import."""
    from lakeshore.functions.project import module_origins, sources  # only a git tree needs them

    for name in sources.bundle_for(sources.Wanted(frozenset([module]))).needed:
        if is_own(sys.modules.get(name)):
            origin = module_origins.current_origin(name)
            if origin.has_changed() or origin.source != (source_of(sys.modules[name]) or b""):
                return True
    return False


def finds_files(module: str) -> bool:
    """Return whether a module of the user's, or one that it imports, may find files through ``__file__``."""
    from lakeshore.functions.project import sources  # as above

    bundle = sources.bundle_for(sources.Wanted(frozenset([module])))
    return any(b"__file__" in each.source for each in bundle.modules.values())
