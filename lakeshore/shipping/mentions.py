"""Find the strings and the local modules that code mentions, without running or importing anything."""

from __future__ import annotations

import ast
import contextlib
import dis
import functools
import importlib.util
import os
import sys
import warnings
from collections import deque
from collections.abc import Iterable, Iterator
from importlib.machinery import PathFinder
from itertools import islice
from pathlib import Path, PurePath
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from lakeshore.cells.picklers import globals_read, is_own
from lakeshore.functions.reference import is_among_packages, is_installed
from lakeshore.functions.source import nested_codes
from lakeshore.shipping import own_modules

_MOST_OBJECTS: Final = 50_000
_MOST_ITEMS: Final = 10_000
_LONGEST: Final = 1024
_TAKE_NAMES: Final = frozenset({"IMPORT_NAME", "CALL_KW"})
"""The instructions whose last operand is a constant with identifiers, rather than a value of the user's."""

Import = tuple[int, str]
"""The number of leading dots of an import, and the dotted name after them."""


class Mentions:
    """The strings and imports of some code, of the values that it uses, and of the local modules.

    Parameters
    ----------
    folder : Path
        The notebook's directory, which is searched for modules before `sys.path`.

    Attributes
    ----------
    texts : set of str
        The strings and paths that may name a file.
    modules : dict
        The local modules, as `lakeshore.shipping.own_modules.texts` returns them.
    """

    def __init__(self, folder: Path) -> None:
        self.texts: set[str] = set()
        self.modules: dict[str, list[Any]] = {}
        self._folder = folder
        self._places: dict[str, list[str]] = {}

    def add_loaded_modules(self) -> None:
        """Add the local modules that this process has imported."""
        for name in own_modules.loaded():
            self._find(name)

    def add_source(self, source: str | bytes, package: str = "") -> None:
        """Add Python source. If it is invalid, the job reports that."""
        if (code := _compiled(source)) is not None:
            self._add_code(code, package)

    def add_values(self, values: Iterable[Any]) -> None:
        """Add values and what they contain, including the code of the user's functions and classes."""
        waiting, seen = deque(values), dict[int, Any]()
        while waiting:
            value = waiting.popleft()
            if issubclass(type(value), (str, PurePath)):
                self._add_text(str(value))
            elif type(value) is CodeType:
                self._add_code(value, "")
            elif id(value) not in seen and len(seen) < _MOST_OBJECTS:
                seen[id(value)] = value
                waiting += (
                    part for part in islice(_parts(value), _MOST_ITEMS) if type(part) not in (int, float)
                )

    def _add_text(self, text: str) -> None:
        if 0 < len(text) < _LONGEST:
            self.texts.update(line for line in text.splitlines() if line.isprintable())

    def _add_code(self, code: CodeType, package: str) -> None:
        texts, imports = _read(code)
        for text in texts:
            self._add_text(text)
        for level, name in imports:
            with contextlib.suppress(ImportError):  # a relative import outside a package
                self._find(importlib.util.resolve_name("." * level + name, package))

    def _find(self, name: str) -> list[str]:
        """Add a module and its parents if they are local. Return the directories of its submodules."""
        if name not in self._places:
            parent, _, leaf = name.rpartition(".")
            places = self._find(parent) if parent else []
            if name not in self._places:  # the parent may import it
                if name in sys.modules:
                    file, inner = _loaded(name)
                else:
                    file, inner = _inside(places, leaf) if parent else self._top_level(name)
                self._places[name] = inner
                self._add_module(name, file, is_package=bool(inner))
        return self._places[name]

    def _add_module(self, name: str, file: str | None, *, is_package: bool) -> None:
        if file is None and is_package:
            self.modules[name] = [None, b""]
        elif file is not None and file.endswith(".py"):
            with contextlib.suppress(OSError):  # it was removed since, and the job reports the missing module
                self.modules[name] = [file, Path(file).read_bytes()]
                self.add_source(self.modules[name][1], name if is_package else name.rpartition(".")[0])

    def _top_level(self, name: str) -> tuple[str | None, list[str]]:
        if name in sys.stdlib_module_names or not name.isidentifier():
            return None, []
        file, inner = _inside([str(self._folder)], name)
        if file is not None:
            return file, inner
        PathFinder.invalidate_caches()
        spec = importlib.util.find_spec(name)  # this imports nothing for a top-level name
        if spec is None:
            return None, inner
        module, inner = ModuleType(name), list(spec.submodule_search_locations or ())
        file = spec.origin if spec.has_location else None
        vars(module).update(__file__=file, __path__=inner)
        return (None, []) if is_installed(module) or (file and is_among_packages(file)) else (file, inner)


def _loaded(name: str) -> tuple[str | None, list[str]]:
    if not is_own(sys.modules[name]):
        return None, []
    names = vars(sys.modules[name])
    return names.get("__file__"), list(names.get("__path__", ()))


def _inside(places: list[str], name: str) -> tuple[str | None, list[str]]:
    """Return the file of a module in one of these directories, and the directories of its submodules."""
    folders = [os.path.join(place, name) for place in places]  # noqa: PTH118 - the callers need strings
    for folder in folders:
        for file, inner in ((f"{folder}{os.sep}__init__.py", [folder]), (f"{folder}.py", [])):
            if os.path.isfile(file):  # noqa: PTH113 - it raises no error
                return file, inner
    return None, list(filter(os.path.isdir, folders))


def _is_users(value: Any) -> bool:
    return value.__module__ == "__main__" or is_own(sys.modules.get(value.__module__))


def _module_values(names: dict[str, Any], wanted: Iterable[str]) -> Iterator[Any]:
    """Yield some globals, except the absolute paths of a module, which computes its own on the host."""
    for value in (names.get(name) for name in sorted(wanted) if not name.startswith("__")):
        is_absolute = issubclass(type(value), (str, PurePath)) and str(value).startswith(os.sep)
        if not is_absolute or names.get("__name__") == "__main__":
            yield value


def _parts(value: Any) -> Iterator[Any]:
    """Yield the objects that a value refers to, without calling any of its methods."""
    kind = type(value)
    if kind is FunctionType:
        for cell in value.__closure__ or ():  # an installed decorator may wrap a function of the user's
            with contextlib.suppress(ValueError):  # it is empty
                if _is_users(value) or type(cell.cell_contents) is FunctionType:
                    yield cell.cell_contents
        if _is_users(value):
            yield from (value.__code__, value.__defaults__, value.__kwdefaults__)
            yield from _module_values(value.__globals__, globals_read(value.__code__))
    elif kind in (MethodType, staticmethod, classmethod):
        yield from (value.__func__, getattr(value, "__self__", None))
    elif kind is property:
        yield value.fget
    elif issubclass(kind, functools.partial):
        yield from (value.func, value.args, value.keywords)
    elif issubclass(kind, dict):
        yield from list(islice(dict.values(value), _MOST_ITEMS))
    elif issubclass(kind, (list, tuple, set, frozenset)):
        base: Any = next(each for each in (list, tuple, set, frozenset) if issubclass(kind, each))
        yield from base.__iter__(value)
    elif issubclass(kind, ModuleType):
        if is_own(value):
            yield from _module_values(vars(value), vars(value))
    elif issubclass(kind, type):
        if _is_users(value):
            yield from value.__bases__
            yield from (each for name, each in vars(value).items() if callable(each) or name[:2] != "__")
    elif not str(kind.__module__).startswith(("logging", "IPython", "ipykernel", "lakeshore.planes")):
        yield kind
        with contextlib.suppress(AttributeError):
            yield object.__getattribute__(value, "__dict__")


@functools.lru_cache(maxsize=512)
def _compiled(source: str | bytes) -> CodeType | None:
    with warnings.catch_warnings(action="ignore"), contextlib.suppress(SyntaxError, ValueError):
        code: CodeType = compile(
            source, "<source>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True
        )
        return code
    return None


@functools.lru_cache(maxsize=2048)
def _read(code: CodeType) -> tuple[set[str], set[Import]]:
    """Return the string constants and the imports of code and of the functions in it."""
    texts, imports = set[str](), set[Import]()
    for each in (code, *nested_codes(code)):
        steps = [step for step in dis.get_instructions(each) if step.opname != "EXTENDED_ARG"]
        for n, (step, after) in enumerate(zip(steps, [*steps[1:], steps[-1]], strict=True)):
            if step.opname == "IMPORT_NAME":
                level, names = steps[n - 2].argval, steps[n - 1].argval or ()
                imports.add((level, step.argval))
                imports.update((level, f"{step.argval}.{name}".lstrip(".")) for name in names)
            elif step.opname.endswith("_CONST") and after.opname not in _TAKE_NAMES:
                if after.opname == "STORE_NAME" and after.argval in ("__doc__", "__qualname__"):
                    continue
                values = step.argval if type(step.argval) in (tuple, frozenset) else [step.argval]
                found = [value for value in values if type(value) is str]
                texts.update(found)
                called = [other.argval for other in steps[max(0, n - 2) : n]]
                if "rglob" in called:
                    texts.update(f"**/{pattern}" for pattern in found)
                elif "import_module" in called:
                    imports.update((0, name) for name in found if name[:1].isidentifier())
    return texts, imports
