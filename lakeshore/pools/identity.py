"""Identifies a study task by a digest of everything that it sends to the worker.

The digest is based on the one for a cell's variables (`Probe`). It differs because a task is serialized
differently: a function captures its globals, and the user's own modules are sent by value.
"""

from __future__ import annotations

import dis
import functools
import importlib
import importlib.util
import os
import sys
import warnings
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from lakeshore.cells import arrays, environment, rebuild
from lakeshore.cells.picklers import Probe, globals_read, is_own
from lakeshore.cells.table import Table
from lakeshore.functions import capture
from lakeshore.functions.pickler import Pickler
from lakeshore.functions.reference import goes_by_value, is_among_packages, is_installed
from lakeshore.functions.source import annotations_of, extra_globals, nested_codes
from lakeshore.pools.mapped import writes_to_file
from lakeshore.shipping import own_modules
from lakeshore.text import first_line
from lakeshore.tracking import accesses

_MOST_TEXTS: Final = 1000
"""The maximum number of a task's strings that are checked as names of files or environment variables."""
_LONGEST_TEXT: Final = 1024
_RUNS_TEXT: Final = frozenset({"eval", "exec"})
_IMPORTS_BY_TEXT: Final = frozenset({"__import__", "import_module", "run_module", "run_path"})
_FIXED: Final = (
    "<frozen ",
    *(f"{folder}{os.sep}" for folder in (Path(os.__file__).parent, Path(__file__).parents[1])),
)
_NOT_CONTENT: Final = frozenset(
    {"__builtins__", "__loader__", "__spec__", "__cached__", "__warningregistry__"}
)


class Unidentified(Exception):
    """A task depends on something whose content cannot be determined. The message says what."""


class Identity:
    """The digest and the dependencies of one task.

    Parameters
    ----------
    packages : dict
        A cache of package digests, shared by the tasks of one call of `Parallel`.

    Attributes
    ----------
    digest : str
        The same in every process for tasks with the same content.
    files : list of str
        The existing files that the task's strings name.
    variables : dict
        The environment variables that the task's strings name, as returned by `variables_named`.
    modules : dict
        The sources of the user's modules, from `own_modules.texts`, if the task imports one at run time.

    Raises
    ------
    Unidentified
        If the task's result cannot be reused.
    """

    def __init__(self, task: object, packages: dict[str, object]) -> None:
        found = _Found()
        probe = _TaskProbe(found)
        try:
            with warnings.catch_warnings(action="ignore"):
                probe.dump(task)
        except Unidentified:
            raise
        except Exception as error:  # a user's object, or the import of a module, may raise anything
            raise Unidentified(first_line(f"{type(error).__name__}: {error}", 200)) from error
        texts = own_modules.texts(sorted(found.modules)) if found.imports else {}
        for name in found.packages - packages.keys():
            packages[name] = _package(name)
        self.variables = variables_named(found.texts)
        probe.dump(
            (
                [(name, source) for name, (_, source) in texts.items()],
                repr([(name, packages[name]) for name in sorted(found.packages)]),
                sorted(self.variables.items()),
            )
        )
        self.digest, self.modules = probe.digest.hex(), texts
        self.files = sorted(accesses.named_in(found.texts))


def variables_named(texts: Iterable[str]) -> environment.Changes:
    """Return the environment variables that the strings name, with possible credentials hashed."""
    stored, private = environment.split(environment.named_in(texts))
    return stored | {
        name: environment.slow_digest(name, value or "").hex() for name, value in private.items()
    }


def is_fixed(path: str) -> bool:
    """Return whether a path is in the standard library, in lakeshore, or in a non-editable package."""
    if path.startswith(_FIXED):
        return True
    return not {"site-packages", "dist-packages"}.isdisjoint(Path(path).parts) and is_among_packages(path)


def _package(name: str) -> object:
    """Return an installed package's version and, if it is editable, a digest of each source file."""
    names = vars(sys.modules[name])
    version, file = names.get("__version__"), names.get("__file__")
    places = [Path(place) for place in names.get("__path__", [file]) if place and not is_fixed(place)]
    sources = sorted(
        each for place in places for each in (place.rglob("*.py") if place.is_dir() else [place])
    )
    stamps = [accesses.stamp(str(source), float("inf"))[2:] for source in sources]
    return version if isinstance(version, str) else None, stamps


class _Found:
    """The strings, modules and packages found while probing one task."""

    def __init__(self) -> None:
        self.texts: set[str] = set()
        self.modules: set[str] = set()  # the user's own
        self.packages: set[str] = set()
        self.imports = False  # whether the task imports one of `modules` at run time

    def module(self, name: object) -> None:
        while isinstance(name, str) and is_own(sys.modules.get(name)):
            self.modules.add(name)
            name = name.rpartition(".")[0]
        top = name.partition(".")[0] if isinstance(name, str) else ""
        package = None if top == "lakeshore" or top in sys.stdlib_module_names else sys.modules.get(top)
        if package is not None and is_installed(package):
            self.packages.add(top)


class _TaskProbe(Probe):
    """Computes the digest of a task, following the rules of `lakeshore.functions.pickler`."""

    def __init__(self, found: _Found) -> None:
        super().__init__(Table({}, shares_files=False), arrays.Anchors())
        self._found = found

    def persistent_id(self, obj: Any) -> object:
        kind = type(obj)
        if kind is str:
            self._note(obj)
        known = super().persistent_id(obj)
        if known is None and (kind is set or kind is frozenset):
            return kind.__name__, *sorted(map(self._digest_of_item, obj))
        return known

    def _note(self, text: str) -> None:
        if len(text) < _LONGEST_TEXT and len(self._found.texts) < _MOST_TEXTS:
            self._found.texts.add(text)

    def _digest_of_item(self, item: object) -> bytes:
        """Return the digest of one set item, because the order of a set differs between processes."""
        probe = _TaskProbe(self._found)
        probe.seen = dict(self.seen)  # the item may refer to the object that contains the set
        probe.dump(item)
        return probe.digest

    def reducer_override(self, obj: Any) -> Any:
        if arrays.mapping_of(obj) is not None:
            if writes_to_file(obj):
                raise Unidentified(
                    "the task uses a writable numpy.memmap, and reusing its result would skip any writes to "
                    "the file"
                )
            return rebuild.cell, (type(obj), arrays.unmapped(obj))
        if isinstance(obj, PurePath):
            self._note(str(obj))
        return super().reducer_override(obj)

    def _is_local(self, obj: Any) -> bool:
        self._found.module(obj.__module__)
        return Pickler._is_local(self, obj)

    def _reduce_instance(self, obj: Any, kind: type) -> Any:
        # A library's own instance, such as the generator behind `random.random`, is sent with its state.
        return Pickler.reducer_override(self, obj)

    def _reduce_named_module(self, module: ModuleType) -> Any:
        self._found.module(module.__name__)
        if is_installed(module) and not goes_by_value(module.__name__):
            return rebuild.module, (module.__name__,)
        if module.__name__ == "__main__":
            raise Unidentified("the task uses the module __main__, which lakeshore cannot check for changes")
        content = sorted(item for item in vars(module).items() if item[0] not in _NOT_CONTENT)
        return rebuild.module, (module.__name__, content)

    def _reduce_function(self, function: FunctionType) -> Any:
        self._found.module(function.__module__)
        if not (capture.travels(function) or goes_by_value(function.__module__)):
            return NotImplemented
        code, names = function.__code__, function.__globals__
        used = {name: names[name] for name in globals_read(code) if name in names} | extra_globals(function)
        attributes = [getattr(function, name) for name in ("__name__", *rebuild.FUNCTION_ATTRIBUTES)]
        is_of_package = is_fixed(code.co_filename)
        return rebuild.cell, (
            code,
            sorted(used.items()),
            function.__closure__,
            attributes,
            annotations_of(function),
            vars(function),
            [] if is_of_package else list(self._imported(function)),
        )

    def _imported(self, function: FunctionType) -> Iterator[ModuleType]:
        """Import and yield the user's modules that a function imports at run time."""
        for code in (function.__code__, *nested_codes(function.__code__)):
            dynamic = _IMPORTS_BY_TEXT.intersection(code.co_names) | (_RUNS_TEXT & globals_read(code))
            if dynamic:
                raise Unidentified(f"{function.__qualname__}() calls {min(dynamic)}")
            for name, members in _imports(code):
                name = importlib.util.resolve_name(name, function.__globals__.get("__package__"))
                if _may_be_edited(name.partition(".")[0]):
                    __import__(name, fromlist=members)
                    self._found.imports = True
                    yield from (sys.modules[name.partition(".")[0]], sys.modules[name])


@functools.lru_cache(maxsize=4096)
def _imports(code: CodeType) -> list[tuple[str, tuple[str, ...]]]:
    """Return the modules that the code imports, each with the names imported from it."""
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    return [
        ("." * steps[at - 2].argval + step.argval, steps[at - 1].argval or ())
        for at, step in enumerate(steps)
        if step.opname == "IMPORT_NAME"
    ]


def _may_be_edited(top: str) -> bool:
    """Return whether a top-level module is the user's own or an editable package, without importing it."""
    if top == "__main__":
        raise Unidentified("the task imports __main__, which lakeshore cannot check for changes")
    if top == "lakeshore" or top in sys.builtin_module_names:
        return False
    if top in sys.modules and getattr(sys.modules[top], "__spec__", None) is None:
        return not is_installed(sys.modules[top])
    spec = importlib.util.find_spec(top)
    if spec is None:
        raise Unidentified(f"the task imports {top}, which is not installed here")
    places = [spec.origin] if spec.has_location else spec.submodule_search_locations or ()
    return not all(is_fixed(str(place)) for place in places)
