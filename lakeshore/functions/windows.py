"""Pickles that go between Windows and a POSIX system. All conversion happens on the Windows side.

`pickle` names the implementations behind `os`, `os.path` and `Path`: ``nt``, ``ntpath`` and ``WindowsPath``.
These are missing on the other system, or follow the wrong rules there.
"""

from __future__ import annotations

import ast
import functools
import linecache
import os
import pickle
import pkgutil
from pathlib import Path, PurePath, PurePosixPath, WindowsPath
from typing import Any, Final

from lakeshore.analysis.parsing import parse_source
from lakeshore.wire import paths
from lakeshore.wire.codecs import LoadsAs

IS_WINDOWS: Final = os.name == "nt"


@functools.cache
def _portable_names() -> dict[int, str]:
    """Return the names that mean the same on each system, by the `id` of their objects on Windows."""
    members = {
        id(value): f"{prefix}:{name}"
        for prefix, module in (("os", os), ("os.path", os.path))
        for name, value in vars(module).items()
        if name in module.__all__ and getattr(value, "__module__", None) in ("nt", "ntpath")
    }
    return members | {id(os.path): "os.path"}


def reduce(obj: Any, *, may_be_unused: bool = False) -> tuple[Any, ...] | None:
    """Return how Windows pickles an object so that it works on each system, or None for the usual way.

    Elsewhere, a path with a drive is refused when it is loaded, or if it `may_be_unused`, when it is used.
    """
    if name := _portable_names().get(id(obj)):
        return pkgutil.resolve_name, (name,)
    if obj is WindowsPath:  # as in `class Folder(type(Path()))`
        return type, (Path(),)
    kind = type(obj)
    if not issubclass(kind, Path) or kind.__reduce__ is not PurePath.__reduce__:
        return None
    text = obj.as_posix()
    if obj.drive and may_be_unused and kind is WindowsPath:
        return paths.load_unless_used, (text,)
    argument = LoadsAs(paths.load_with_drive, (text,)) if obj.drive else text
    return Path if kind is WindowsPath else kind, (argument,)


def as_imported(name: str, value: object, namespace: dict[str, Any], file: str = "") -> object:
    """Return what to pickle for a global variable, so that what was imported from `ntpath` stays that.

    On Windows, `ntpath` and `os.path` are one object. Only the import statements tell them apart.
    """
    portable = _portable_names().get(id(value), "") if IS_WINDOWS else ""
    if not portable.startswith("os.path"):
        return value
    imported = {"ntpath": True}
    for source in (*namespace.get("_ih", ()), "".join(linecache.getlines(file))):  # IPython's history
        imported |= _imports_in(source)
    of_ntpath = LoadsAs(pkgutil.resolve_name, (portable.replace("os.path", "ntpath"),))
    return of_ntpath if imported.get(name) else value


@functools.lru_cache(maxsize=1024)
def _imports_in(source: str) -> dict[str, bool]:
    """Return the names that some code imports, and for each whether it comes from `ntpath`."""
    tree = parse_source(source) if "path" in source else None
    return {
        alias.asname or alias.name: getattr(node, "module", alias.name) == "ntpath"
        for node in (ast.walk(tree) if tree else ())
        if isinstance(node, (ast.Import, ast.ImportFrom))
        for alias in node.names
    }


class PosixPathHere(WindowsPath):
    """Stands for `PosixPath`, which has no instances on Windows. Stored pickles may have it as a base."""

    def __new__(cls, *parts: Any) -> Any:
        """Return a plain path, unless this is a subclass."""
        return paths.native(PurePosixPath(*parts)) if cls is PosixPathHere else super().__new__(cls, *parts)


class Unpickler(pickle.Unpickler):
    """An unpickler that, on Windows, also loads the paths and the `os` functions of a POSIX system."""

    if IS_WINDOWS:

        def find_class(self, module: str, name: str) -> Any:
            """Resolve a name in the pickle. The unpickler calls this method."""
            if name == "PosixPath" and module.partition(".")[0] == "pathlib":
                return PosixPathHere
            return super().find_class("os" if module == "posix" else module, name)
