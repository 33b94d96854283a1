"""Replace attributes of other libraries reversibly, and do so as soon as a library is imported.

A patch is a convenience, and the objects that it touches belong to other code, which may have changed or
replaced them. A patch that fails is therefore reported and skipped. It never stops a worker, a kernel, a
job or an import.
"""

from __future__ import annotations

import contextlib
import importlib
import logging
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, TypeVar

T = TypeVar("T")

_MARK: Final = "_lakeshore_patch"
_MISSING: Final = object()

_log = logging.getLogger("lakeshore")
_reported: set[str] = set()


@contextlib.contextmanager
def tolerating(action: str) -> Iterator[None]:
    """Log an error in the block as the warning "could not `action`", and continue after the block."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - another library's object may raise anything
        _report(action, error)


def _report(action: str, error: Exception) -> None:
    """Log a failure once per process, since the same action is tried again for every job."""
    if action not in _reported:
        _reported.add(action)
        _log.warning("lakeshore could not %s, and continues without: %r", action, error)


class _Site(NamedTuple):
    """An attribute to replace. The fields are the arguments of `Patches.add`."""

    owner: Callable[[], Any]
    name: str
    replace: Callable[[Any], Any]
    create: bool
    on_top: bool


class _Mark(NamedTuple):
    """What a replacement records about itself."""

    id: int  # wrappers of a replacement copy or forward its attributes, but have another id
    original: Any


class Patches:
    """A set of replaced attributes of other libraries' modules and objects, which can all be restored."""

    def __init__(self) -> None:
        self._sites: list[_Site] = []
        self._replaced: dict[tuple[int, str], Any] = {}  # the owners, by their id and the attribute's name

    def add(
        self,
        owner: Callable[[], Any],
        name: str,
        replace: Callable[[Any], Any],
        *,
        create: bool = False,
        on_top: bool = False,
    ) -> None:
        """Replace an attribute immediately, and again at each `renew`.

        Parameters
        ----------
        owner : callable
            Returns the object that has the attribute, or None if there is none.
        replace : callable
            Receives the current value and returns its replacement, or the same value to leave it unchanged.
        create : bool
            Set the attribute only if it does not exist, instead of only if it does.
        on_top : bool
            Replace the attribute even if another set has replaced it. Restoring either set restores both.
        """
        site = _Site(owner, name, replace, create, on_top)
        self._sites.append(site)
        self._try(site)

    def renew(self) -> None:
        """Replace attributes again that other code has overwritten, as a kernel does for each cell."""
        for site in self._sites:
            self._try(site)

    def _try(self, site: _Site) -> None:
        try:  # not `tolerating`, which is too slow for every site of every job
            self._apply(site)
        except Exception as error:  # noqa: BLE001 - as there
            _report(f"patch `{site.name}`", error)

    def _apply(self, site: _Site) -> None:
        owner = site.owner()
        found = getattr(owner, site.name, _MISSING)
        is_missing = found is _MISSING
        if owner is None or is_missing != site.create:
            return
        may_wrap_ours = site.on_top and (id(owner), site.name) not in self._replaced
        if _mark_of(found) is not None and not may_wrap_ours:
            return
        replacement = site.replace(found)
        if replacement is found:
            return
        vars(replacement)[_MARK] = _Mark(id(replacement), found)
        self._replaced[id(owner), site.name] = owner
        setattr(owner, site.name, replacement)

    def restore(self) -> None:
        """Restore the original of each replacement that is still in place, and forget all patches.

        A replacement that other code has wrapped stays inside that wrapper.
        """
        for (_, name), owner in list(self._replaced.items()):
            with tolerating(f"restore `{name}`"):
                _restore(owner, name)
        for site in self._sites:  # other code may have copied a replacement, as a kernel does with `input`
            with contextlib.suppress(Exception):  # it was reported when the patch was applied, or above
                _restore(site.owner(), site.name)
        self._sites = []
        self._replaced = {}


def _restore(owner: Any, name: str) -> None:
    value = getattr(owner, name, _MISSING)
    original = value
    while (mark := _mark_of(original)) is not None:
        original = mark.original
    if original is value:
        return
    is_of_class = type(original) is MethodType and original.__self__ is owner
    if original is _MISSING or is_of_class:
        delattr(owner, name)  # this uncovers the method of its class, if there is one
    else:
        setattr(owner, name, original)


def _mark_of(value: object) -> _Mark | None:
    """Return the mark of a replacement, or None for any other object."""
    try:
        mark = value.__dict__.get(_MARK)
    except Exception:  # noqa: BLE001 - a proxy may raise anything, and no replacement does
        return None
    if type(mark) is _Mark and mark.id == id(value):
        return mark
    return None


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
        self._is_on = False
        self._searches: set[tuple[int, str]] = set()  # the thread and module of each running `find_spec`

    def start(self) -> None:
        """Call the functions of the modules that are already loaded, and watch for imports of the others."""
        self._is_on = True
        sys.meta_path.insert(0, self)
        for name in self._actions:
            if sys.modules.get(name) is not None:  # None blocks the import of a module
                with tolerating(f"patch {name}"):
                    self.loaded(name, importlib.import_module(name))  # waits for an import in another thread

    def stop(self) -> None:
        """Stop watching for imports."""
        self._is_on = False
        if self in sys.meta_path:
            sys.meta_path.remove(self)

    def loaded(self, name: str, module: ModuleType) -> None:
        """Call the module's function."""
        if self._is_on:
            with tolerating(f"patch {name}"):
                self._actions[name](module)

    def find_spec(self, fullname: str, path: Any, target: ModuleType | None = None) -> ModuleSpec | None:
        """Find the module with the other finders, and wrap its loader to report when it is loaded."""
        if fullname not in self._actions:
            return None
        search = threading.get_ident(), fullname
        if search in self._searches:  # another hook that asks all finders has come back to this one
            return None
        self._searches.add(search)
        try:
            spec = _spec_of_any_finder(fullname, path, target)
        finally:
            self._searches.discard(search)
        if spec is not None and hasattr(spec.loader, "exec_module"):
            spec.loader = _ReportingLoader(spec.loader, fullname, self)
        return spec


def _spec_of_any_finder(name: str, path: Any, target: ModuleType | None) -> ModuleSpec | None:
    for finder in list(sys.meta_path):
        if hasattr(finder, "find_spec"):  # older finders have only `find_module`
            spec = finder.find_spec(name, path, target)
            if spec is not None:
                return spec
    return None


class _ReportingLoader(Loader):
    """Loads a module with the wrapped loader, which the module keeps, and then notifies the hook."""

    def __init__(self, loader: Any, name: str, hook: ImportHook) -> None:
        self._loader = loader
        self._name = name
        self._hook = hook

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec)  # type: ignore[no-any-return]

    def exec_module(self, module: ModuleType) -> None:
        with contextlib.suppress(AttributeError):  # a loader may create any kind of object
            module.__loader__ = self._loader
            if module.__spec__ is not None:
                module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._hook.loaded(self._name, module)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)
