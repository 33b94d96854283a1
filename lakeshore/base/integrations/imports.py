"""The import hook, which patches a library's modules as soon as they are imported."""

from __future__ import annotations

import contextlib
import importlib
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

from lakeshore.base.integrations import registry
from lakeshore.base.integrations.features import Feature
from lakeshore.base.patching import Patches, tolerating

Patch = Callable[[Patches, ModuleType], object]
Source = Feature[Patch] | Mapping[str, Patch]
"""The patches of integrations, or those of other modules, such as IPython's, by the module's name."""


class Watch:
    """Patches each module once it is loaded, either at `start` or at a later import."""

    def __init__(self, patches: Patches, *sources: Source) -> None:
        self._patches = patches
        self._features = [source for source in sources if isinstance(source, Feature)]
        self._tables = [source for source in sources if not isinstance(source, Feature)]
        self._modules = dict.fromkeys(name for table in self._tables for name in table)
        self._packages = registry.packages()

    def start(self) -> None:
        """Patch the modules that are already loaded, and watch for imports of the others."""
        _hook.add(self)
        for package in registry.imported():
            self.prepare(package)
        for name in list(self._modules):
            if sys.modules.get(name) is not None:  # None blocks the import of a module
                with tolerating(f"patch {name}"):
                    self.apply(name, importlib.import_module(name))  # waits for an import in another thread

    def stop(self) -> None:
        """Stop watching for imports. The patches stay."""
        _hook.remove(self)

    def wants(self, name: str) -> bool:
        """Return whether a module has patches, or is a package whose integration may have some."""
        return name in self._modules or name in self._packages

    def prepare(self, package: str) -> None:
        """Find out which modules of a package have patches, before the package imports them."""
        for feature in self._features:
            with tolerating(f"find the patches of {package}"):
                self._modules.update(dict.fromkeys(feature.modules(package)))

    def apply(self, name: str, module: ModuleType) -> None:
        """Patch a module."""
        if name not in self._modules:
            return
        found = [table[name] for table in self._tables if name in table]
        found += [patch for feature in self._features for patch in feature.for_module(name)]
        for patch in found:
            with tolerating(f"patch {name}"):
                patch(self._patches, module)


class Notice(Watch):
    """Calls a listener with the name of each module that is about to be imported. It may raise an error."""

    def __init__(self, listener: Callable[[str], object]) -> None:
        super().__init__(Patches())
        self._listener = listener

    def wants(self, name: str) -> bool:
        """Call the listener."""
        self._listener(name)
        return False


@contextlib.contextmanager
def patched(*sources: Source) -> Iterator[None]:
    """Apply patches while the block runs, also to the modules that it imports."""
    patches = Patches()
    watch = Watch(patches, *sources)
    try:
        watch.start()
        yield
    finally:
        watch.stop()
        patches.restore()


class ImportHook(MetaPathFinder):
    """The finder that serves all watches. It is in `sys.meta_path` while there are any."""

    def __init__(self) -> None:
        self.watches: list[Watch] = []
        self._searches: set[tuple[int, str]] = set()  # the thread and module of each running `find_spec`

    def add(self, watch: Watch) -> None:
        """Serve a watch, ahead of any finder that other code has installed meanwhile."""
        self.watches.append(watch)
        sys.meta_path[:] = [self, *(finder for finder in sys.meta_path if finder is not self)]

    def remove(self, watch: Watch) -> None:
        """Stop serving a watch."""
        with contextlib.suppress(ValueError):
            self.watches.remove(watch)
            if not self.watches:
                sys.meta_path.remove(self)

    def find_spec(self, fullname: str, path: Any, target: ModuleType | None = None) -> ModuleSpec | None:
        """Find the module with the other finders, and wrap its loader to report when it is loaded."""
        if not [watch for watch in self.watches if watch.wants(fullname)]:  # it asks each `Notice` too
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
            spec.loader = _ReportingLoader(spec.loader, fullname)
        return spec


_hook: Final = ImportHook()


def _spec_of_any_finder(name: str, path: Any, target: ModuleType | None) -> ModuleSpec | None:
    for finder in list(sys.meta_path):
        if hasattr(finder, "find_spec"):  # older finders have only `find_module`
            spec = finder.find_spec(name, path, target)
            if spec is not None:
                return spec
    return None


class _ReportingLoader(Loader):
    """Loads a module with the wrapped loader, which the module keeps, and then patches it."""

    def __init__(self, loader: Any, name: str) -> None:
        self._loader = loader
        self._name = name

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec)  # type: ignore[no-any-return]

    def exec_module(self, module: ModuleType) -> None:
        with contextlib.suppress(AttributeError):  # a loader may create any kind of object
            module.__loader__ = self._loader
            if module.__spec__ is not None:
                module.__spec__.loader = self._loader
        for watch in list(_hook.watches):  # not in `find_spec`, which holds the global import lock
            watch.prepare(self._name)
        self._loader.exec_module(module)
        for watch in list(_hook.watches):
            watch.apply(self._name, module)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)
