"""Finds the packages that a job uses. `lakeshore.planes.requirements` compares them with a worker."""

from __future__ import annotations

import contextlib
import functools
import itertools
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis.imports import Import, all_imports, direct_imports
from lakeshore.analysis.modules import (
    PACKAGE_FOLDERS,
    is_importable,
    is_installed,
    is_standard_or_ours,
    location_of,
    names_installed_module,
)
from lakeshore.analysis.parsing import compile_source
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.source_scan import imports_in
from lakeshore.base.file_version import FileVersion
from lakeshore.inventory import Inventory, canonical, current_inventory, distributions_in
from lakeshore.planes.requirements import PYTHON, Package
from lakeshore.wire.registry import CODECS

_EVERYWHERE: Final = frozenset({"", "__main__", "lakeshore_widgets", "cloudpickle"})
"""Top-level names that no worker lacks, besides the standard library and lakeshore."""
_MOST_ITEMS: Final = 64
_DEPTH: Final = 4


def module_of(obj: object) -> str:
    """Return the name of the module that a pickle of this object refers to, or ""."""
    kind = type(obj)
    if kind is ModuleType:
        name = vars(obj).get("__name__")
    elif kind is FunctionType or kind is BuiltinFunctionType or issubclass(kind, type):
        is_by_value = "<" in getattr(obj, "__qualname__", "")
        name = None if is_by_value else getattr(obj, "__module__", None)
    else:
        name = getattr(kind, "__module__", None)
    return name if type(name) is str else ""


def third_party(names: Iterable[str]) -> set[str]:
    """Return the modules that not every worker has."""
    others = (name for name in names if not is_standard_or_ours(name))
    return {name for name in others if name.partition(".")[0] not in _EVERYWHERE}


def installed(names: Iterable[str]) -> set[str]:
    """Return the third-party modules that this process has imported from an installed package."""
    return {name for name in third_party(names) if names_installed_module(name)}


@functools.lru_cache(maxsize=1024)
def imports_of(code: CodeType) -> frozenset[str]:
    """Return the third-party modules that code, or a function within it, imports without a fallback."""
    return _required(all_imports(code))


def _required(imports: Iterable[Import]) -> frozenset[str]:
    names = []
    for each in imports:
        if each.is_relative or each.is_optional:
            continue
        # In a namespace package, such as `google.cloud`, only the member identifies the distribution.
        names += [f"{each.module}.{member}" for member in each.members] or [each.module]
    return frozenset(third_party(names))


def codec_modules(values: Iterable[object], depth: int = _DEPTH) -> set[str]:
    """Return the packages that decode arguments, such as numpy. Only the start of a container is examined."""
    found = set()
    level: list[Any] = [values]
    while level and depth >= 0:
        deeper: dict[int, object] = {}  # by id, since containers may refer to each other
        for container in level:
            items = container.values() if type(container) is dict else container
            for value in itertools.islice(items, _MOST_ITEMS):
                kind = type(value)
                if kind is list or kind is tuple or kind is dict:
                    deeper[id(value)] = value
                elif kind not in ATOMS:
                    top = module_of(value).partition(".")[0]
                    if CODECS.declared([top]):
                        found.add(top)
        level = list(deeper.values())
        depth -= 1
    return found


def packages_of(modules: Iterable[str], any_version: Iterable[str] = ()) -> list[list[Any]]:
    """Return the packages behind modules, as the ``uses`` of an envelope's `fn`.

    A module of the user's own stands for the modules that its top level has imported.
    """
    inventory = current_inventory()
    found = {}
    for name in any_version:
        if package := _package(inventory, name):
            found[package.name] = package._replace(is_pinned=False)
    names = sorted(third_party(modules))
    for name in names:  # the list grows in this loop
        top = name.partition(".")[0]
        loaded = sys.modules.get(top)
        if (loaded is None or is_installed(loaded)) and (package := _package(inventory, name)):
            found[package.name] = package
        elif loaded is not None:
            names += sorted(_imported_by(name).difference(names))
        elif not is_importable(top):
            found[top] = Package(top, "", "", False)
    return [list(package) for _, package in sorted(found.items())]


def versions_behind(modules: Iterable[str], own: Mapping[str, Sequence[Any]]) -> dict[str, str]:
    """Return `Record.packages`. Unlike a requirement, it has all that the `own` sources may import."""
    names = set(modules).union(*(imports_in(source, "") for _, source, *_ in own.values()))
    tops = {name.partition(".")[0] for name in own}
    found = packages_of(name for name in names if name.partition(".")[0] not in tops)
    return {PYTHON: sys.version.split()[0]} | {name: version for _, name, version, *_ in found if version}


def _imported_by(name: str) -> set[str]:
    """Return the modules that the top levels of a loaded module and of its packages have imported."""
    found: set[str] = set()
    for each in itertools.accumulate(name.split("."), "{}.{}".format):
        file = location_of(sys.modules.get(each)).file
        if file is not None and file.endswith(".py"):
            with contextlib.suppress(OSError):
                found |= _imports_in(file, FileVersion.of(Path(file).stat()))
    return {each for each in found if each.partition(".")[0] in sys.modules}


@functools.lru_cache(maxsize=1024)
def _imports_in(file: str, version: FileVersion) -> frozenset[str]:
    code = compile_source(Path(file).read_bytes())
    if code is None:
        return frozenset()
    return _required(direct_imports(code))


def _package(inventory: Inventory, module: str) -> Package | None:
    owner = _owner(inventory.paths, inventory.software, module)
    return owner and Package(owner[0], owner[1], inventory.packages.get(owner[1], "0"), True, owner[2])


@functools.lru_cache(maxsize=4096)
def _owner(paths: tuple[str, ...], software: str, module: str) -> tuple[str, str, bool] | None:
    """Return a module's top level ("" in a namespace package), its distribution, and `is_from_index`."""
    parts = module.split(".")
    for folder in paths:
        depth = 1
        while depth < len(parts) and _is_namespace(Path(folder, *parts[:depth])):
            depth += 1
        if _is_namespace(Path(folder, *parts[:depth])) and depth == 1:
            continue
        if name := _installer(folder, software, "/".join(parts[:depth])):
            place = distributions_in(folder)[name][1]
            is_direct = (place / "direct_url.json").exists() and "conda" not in _text(place / "INSTALLER")
            is_in_source = place.suffix == ".egg-info" and place.parent.name not in PACKAGE_FOLDERS
            return parts[0] if depth == 1 else "", name, not (is_direct or is_in_source)
    return None


def _is_namespace(path: Path) -> bool:
    return path.is_dir() and not (path / "__init__.py").exists()


@functools.lru_cache(maxsize=1024)
def _installer(folder: str, software: str, path: str) -> str | None:
    """Return the distribution whose metadata lists a module. `software` only invalidates the cache."""
    distributions = distributions_in(folder)
    likely = canonical(path.replace("/", "-"))
    for name in sorted(distributions, key=lambda name: name != likely):
        place = distributions[name][1]
        files = f"\n{_text(place / 'RECORD')}"
        if f"\n{path}/" in files or f"\n{path}." in files or path in _text(place / "top_level.txt").split():
            return name
    return likely if likely in distributions else None


def _text(file: Path) -> str:
    try:
        return file.read_text("utf-8", "replace")
    except OSError:
        return ""
