"""Import the user's modules afresh for each cell job; on another machine, from source sent with the job."""

from __future__ import annotations

import contextlib
import importlib
import importlib.abc
import importlib.util
import sys
from collections.abc import Iterable, Iterator, Mapping
from importlib.machinery import FileFinder, ModuleSpec
from pathlib import Path
from typing import Any

from lakeshore.cells.picklers import is_own

_known: dict[str, tuple[object, bool]] = {}


def loaded() -> list[str]:
    """Return the names of the user's own modules that this process has imported."""
    names = []
    for name, module in list(sys.modules.items()):
        known = _known.get(name)
        if known is None or known[0] is not module:
            known = _known[name] = (
                module,
                type(module) is type(sys) and module.__name__ == name and is_own(module),
            )
        if known[1]:
            names.append(name)
    return names


def texts(names: Iterable[str] | None = None) -> dict[str, list[Any]]:
    """Return the path and source of the user's modules (default: all), or None and b"" for a namespace."""
    found: dict[str, list[Any]] = {}
    for name in loaded() if names is None else names:
        file = getattr(sys.modules[name], "__file__", None)
        if file is None or file.endswith(".py"):
            with contextlib.suppress(OSError):  # it was removed since, and the job reports the missing module
                found[name] = [file, b"" if file is None else Path(file).read_bytes()]
    return found


class _Carried(importlib.abc.MetaPathFinder, importlib.abc.SourceLoader):  # type: ignore[misc]
    """An importer for the modules whose source was sent with a job."""

    def __init__(self, modules: Mapping[str, list[Any]]) -> None:
        self._modules = modules
        self._sources = {self.get_filename(name): source for name, (_, source) in modules.items()}

    def find_spec(self, fullname: str, path: Any, target: Any = None) -> ModuleSpec | None:
        return importlib.util.spec_from_loader(fullname, self) if fullname in self._modules else None

    def get_filename(self, name: str) -> str:
        return str(self._modules[name][0] or Path(*name.split("."), "__init__.py"))

    def get_data(self, path: str) -> bytes:
        if path not in self._sources:
            raise FileNotFoundError(path)
        return bytes(self._sources[path])


@contextlib.contextmanager
def importing(path: list[str], carried: Mapping[str, list[Any]]) -> Iterator[None]:
    """Import from the `carried` sources and from `path` first, and unload the user's modules afterwards."""
    path_before, modules_before, finder = list(sys.path), set(loaded()), _Carried(carried)
    sys.path[:] = dict.fromkeys([*path, *sys.path])
    sys.meta_path.insert(0, finder)
    for entry in ["", *path]:  # a module may be new, and the working directory may have changed
        cached = sys.path_importer_cache.get(entry or str(Path.cwd()))
        if isinstance(cached, FileFinder) and not entry.startswith((sys.prefix, sys.base_prefix)):
            cached.invalidate_caches()
    try:
        yield
    finally:
        for name in set(loaded()) - modules_before:
            file = getattr(sys.modules.get(name), "__file__", None)
            if file is None or file.endswith(".py"):  # an extension module cannot be imported twice
                sys.modules.pop(name, None)
        sys.meta_path.remove(finder)
        sys.path[:] = path_before
