"""Replace attributes of other libraries reversibly, and do so as soon as a library is imported."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Mapping
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final, TypeVar

T = TypeVar("T")

_MARK: Final = "_lakeshore_patch"
_MISSING: Final = object()


class Patches:
    """A set of replaced attributes of other libraries' modules and objects, which can all be restored."""

    def __init__(self) -> None:
        self._sites: list[tuple[Callable[[], Any], str, Callable[[Any], Any], bool]] = []
        self._replaced: list[tuple[Any, str]] = []

    def add(
        self,
        owner: Callable[[], Any],
        name: str,
        replace: Callable[[Any], Any],
        *,
        create: bool = False,
    ) -> None:
        """Replace an attribute immediately, and again at each `renew`.

        Parameters
        ----------
        owner : callable
            Returns the object that has the attribute.
        replace : callable
            Receives the current value and returns its replacement, or the same value to leave it unchanged.
        create : bool
            Set the attribute only if it does not exist, instead of only if it does.
        """
        self._sites.append((owner, name, replace, create))
        self._apply(owner, name, replace, create)

    def renew(self) -> None:
        """Replace attributes again that other code has overwritten, as a kernel does for each cell."""
        for site in self._sites:
            self._apply(*site)

    def _apply(
        self, find_owner: Callable[[], Any], name: str, replace: Callable[[Any], Any], create: bool
    ) -> None:
        owner = find_owner()
        found = getattr(owner, name, _MISSING)
        if (found is _MISSING) is not create or owner is None or _is_replacement(found):
            return
        replacement = replace(found)
        if replacement is not found:
            # The mark includes the id, because wrappers of a replacement copy or forward its attributes.
            vars(replacement)[_MARK] = id(replacement), found
            self._replaced.append((owner, name))
            setattr(owner, name, replacement)

    def restore(self) -> None:
        """Restore the original of each replacement that is still in place, and forget all patches."""
        sites = self._replaced + [(owner(), name) for owner, name, _, _ in self._sites]
        for owner, name in sites:
            value = original = getattr(owner, name, _MISSING)
            while _is_replacement(original):
                original = vars(original)[_MARK][1]
            if original is value:
                continue
            if original is _MISSING or (isinstance(original, MethodType) and original.__self__ is owner):
                delattr(owner, name)  # this uncovers the method of its class, if there is one
            else:
                setattr(owner, name, original)
        self._sites, self._replaced = [], []


def _is_replacement(value: object) -> bool:
    mark = getattr(value, "__dict__", {}).get(_MARK)
    return mark is not None and mark[0] == id(value)


def keep_pickle_name(obj: T) -> T:
    """Make pickles refer to a function, or to a class and its methods, in `lakeshore.worker.patches`.

    A job can capture a replacement, and workers of earlier releases look for it in that module.
    """
    for member in (obj, *vars(obj).values()):
        if isinstance(member, (FunctionType, type)):
            member.__module__ = "lakeshore.worker.patches"
    return obj


class ImportHook(MetaPathFinder):
    """Calls a function with a module once the module is loaded, either at `start` or at a later import.

    Parameters
    ----------
    actions : mapping
        The function to call for each module name.
    """

    def __init__(self, actions: Mapping[str, Callable[[ModuleType], None]]) -> None:
        self._actions = actions
        self._on = False

    def start(self) -> None:
        """Call the functions of the modules that are already loaded, and watch for imports of the others."""
        self._on = True
        sys.meta_path.insert(0, self)
        for name in self._actions:
            if name in sys.modules:
                self.loaded(importlib.import_module(name))  # waits if another thread is importing it

    def stop(self) -> None:
        """Stop watching for imports."""
        self._on = False
        if self in sys.meta_path:
            sys.meta_path.remove(self)

    def loaded(self, module: ModuleType) -> None:
        """Call the module's function."""
        if self._on:
            self._actions[module.__name__](module)

    def find_spec(self, fullname: str, path: Any, target: ModuleType | None = None) -> ModuleSpec | None:
        """Find the module with the other finders, and wrap its loader to report when it is loaded."""
        if fullname not in self._actions:
            return None
        for finder in sys.meta_path:
            spec = None if finder is self else finder.find_spec(fullname, path, target)
            if spec is not None and spec.loader is not None:
                spec.loader = _ReportingLoader(spec.loader, self)
                return spec
        return None


class _ReportingLoader(Loader):
    """Loads a module with the wrapped loader, which the module keeps, and then notifies the hook."""

    def __init__(self, loader: Any, hook: ImportHook) -> None:
        self._loader, self._hook = loader, hook

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec)  # type: ignore[no-any-return]

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = self._loader
        if module.__spec__ is not None:
            module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._hook.loaded(module)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)
