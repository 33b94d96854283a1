"""Collects the strings and the user's modules that a job mentions, without running or importing anything."""

from __future__ import annotations

import os
import re
import sys
import sysconfig
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path, PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import bytecode, modules, parsing
from lakeshore.analysis.editable import is_editable
from lakeshore.analysis.imports import likely_imports
from lakeshore.analysis.literals import MOST_FIELDS, literals_of
from lakeshore.analysis.modules import Location
from lakeshore.analysis.object_graph import MOST_ITEMS, is_text, reachable, users_parts
from lakeshore.analysis.parts import CONTAINERS, first_items
from lakeshore.analysis.primitives import FROZEN_DICT
from lakeshore.base.file_names import is_usable_path
from lakeshore.shipping.configurations import read_small
from lakeshore.shipping.written_paths import Strings

_LONGEST_TEXT: Final = 1024
_MOST_SETTINGS: Final = 500
"""A dict with more entries is a collection, even if its keys are names."""
_SCRIPTS: Final = sysconfig.get_path("scripts")
_PROGRAM: Final = re.compile(r"\w[\w.:-]*")
_ENTRY_POINT: Final = re.compile(r"^from ([\w.]+) import", re.MULTILINE)


class _Place(NamedTuple):
    """Where a string stands: under a key that records share, or in the collection with a given id."""

    key: object
    is_named: bool


class Mentions:
    """The strings and imports of some code, of the values that it uses, and of the user's modules.

    Parameters
    ----------
    folder : Path
        The notebook's directory, which is searched for modules before `sys.path`.
    is_separate : bool
        Whether the code runs in a new process in `folder`. A module in that directory then takes precedence
        over one of the same name that this process has loaded.
    import_path : iterable of str
        The directories that are searched right after `folder`.
    is_provided : callable
        Returns whether the other machine gets an editable package in another way, so that it is left out.

    Attributes
    ----------
    texts : set of str
        The strings and paths that may name a file.
    strings : Strings
        Where they stand.
    parents : set of str
        See `Literals`.
    modules : dict
        The path and source of each of the user's modules, or None and b"" for a namespace package.
    """

    def __init__(
        self,
        folder: Path,
        *,
        is_separate: bool = False,
        import_path: Iterable[str] = (),
        is_provided: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self.texts: set[str] = set()
        self.strings = Strings()
        self.parents: set[str] = set()
        self.modules: dict[str, list[Any]] = {}
        self._first = [str(folder), *import_path]
        self._is_separate = is_separate
        self._is_provided = is_provided
        self._words: set[str] = set()
        self._submodule_folders: dict[str, tuple[str, ...]] = {}

    def add_modules(self, names: Iterable[str]) -> None:
        """Add those of these modules that are the user's, and whatever they mention."""
        for name in names:
            self._add_module(name)

    def add_source(self, source: str | bytes, package: str = "") -> None:
        """Add Python source. If it is invalid, the job reports that."""
        code = parsing.compile_source(source)
        if code is not None:
            self._add_code(code, package)

    def add_cell(self, source: str) -> None:
        """Add a cell of a saved notebook, which may have magics or be in another language."""
        for code in parsing.compile_cell(source):
            self._add_code(code, "")
        for text in parsing.texts_outside_python(source):
            self._add_text(text)
            self.strings.add_written(text)
            self.strings.literals.add(text)

    def add_values(self, values: Iterable[Any]) -> None:
        """Add values and what they contain, with the code and modules of the user's functions and classes."""
        values = list(values)
        for text in filter(_is_short_text, values):
            self.strings.add_setting(str(text))
        places = defaultdict[_Place, list[str]](list)
        for value in reachable(values):
            kind = type(value)
            if is_text(value):
                self._add_text(str(value))
                if issubclass(kind, PurePath):
                    self.strings.paths.add(str(value))
                continue
            for place, text in _texts_in(value):
                places[place].append(str(text))
            if kind is CodeType:
                self._add_code(value, "")
            elif kind is FunctionType or issubclass(kind, type):
                self._add_if_own(sys.modules.get(value.__module__))
            elif issubclass(kind, ModuleType):
                self._add_if_own(value)
        for place, texts in places.items():
            if place.is_named and len(set(texts)) == 1:
                self.strings.add_setting(texts[0])
            else:
                self.strings.add_column(texts)

    def add_variables_named(self) -> None:
        """Add the values of the environment variables that the code names, if they may be relative paths."""
        for name in (self.strings.literals | self.strings.unsure).intersection(os.environ):
            value = os.environ[name]
            if is_usable_path(value) and not value.startswith("/"):
                self._add_text(value)
                self.strings.add_written(value)

    def add_programs_named(self) -> None:
        """Add the editable modules that strings name, as ``python -m lab.train`` or a console script do."""
        words = {word for text in self.strings.paths for word in text.split()}
        names = set()
        for word in filter(_PROGRAM.fullmatch, words - self._words):
            names.update(_ENTRY_POINT.findall(read_small(Path(_SCRIPTS, word))))
            if "." in word or "-m" in words:
                names.add(f"{word.partition(':')[0]}.__main__")
        self._words |= words
        self.add_modules(sorted(filter(is_editable, names)))

    def _add_if_own(self, module: object) -> None:
        if modules.is_own(module):
            self._add_module(modules.namespace_of(module)["__name__"])

    def _add_text(self, text: str) -> None:
        if 0 < len(text) < _LONGEST_TEXT:
            self.texts.update(line for line in text.splitlines() if is_usable_path(line))

    def _add_code(self, code: CodeType, package: str) -> None:
        for text in bytecode.string_literals(code):
            self._add_text(text)
            self.strings.literals.add(text)
        literals = literals_of(code)
        for text in filter(_is_short_text, literals.values):
            self._add_text(text)  # it may be joined from several
            self.strings.add_written(text)
        self.parents |= literals.parents
        self.strings.appended |= literals.appended
        self.strings.literal_lists += literals.lists
        for pattern in bytecode.strings_passed_to(code, "rglob"):
            self._add_text(f"**/{pattern}")
            self.strings.paths.add(f"**/{pattern}")
        for each in likely_imports(code):
            try:
                name = each.absolute(package)
            except ImportError:  # a relative import outside a package
                continue
            self._add_module(name)
            for member in each.members:  # it may be a submodule
                self._add_module(f"{name}.{member}")

    def _add_module(self, name: str) -> None:
        """Add a module and its parents if they are the user's, and then whatever they mention."""
        parent = name.rpartition(".")[0]
        if parent:
            self._add_module(parent)
        if name in self._submodule_folders:
            return
        file, folders = self._locate(name) or Location(None)
        self._submodule_folders[name] = folders
        if file is None and folders:
            self.modules[name] = [None, b""]
        elif file is not None and file.endswith(".py"):
            try:
                source = Path(file).read_bytes()
            except OSError:  # it was removed since, and the job reports the missing module
                return
            self.modules[name] = [file, source]
            self.add_source(source, package=name if folders else parent)

    def _locate(self, name: str) -> Location | None:
        """Return where the job will find a module, or None if that is not among the user's files."""
        parent, _, leaf = name.rpartition(".")
        top = name.partition(".")[0]
        if self._is_provided(top):
            may_be_nearby = self._is_separate or top not in sys.modules
            if not (may_be_nearby and modules.find_in(self._first, top)):
                return None
        if not parent:
            return modules.find_own(name, self._first, before_loaded=self._is_separate)
        if self._is_separate or name not in sys.modules:
            return modules.find_in(self._submodule_folders[parent], leaf)
        loaded = sys.modules[name]
        return modules.location_of(loaded) if modules.is_own(loaded) else None


def _is_short_text(value: object) -> bool:
    return is_text(value) and 0 < len(str(value)) < _LONGEST_TEXT


def _texts_in(value: Any) -> Iterator[tuple[_Place, Any]]:
    """Yield the strings that are directly within a value, each with its place."""
    kind = type(value)
    if issubclass(kind, (dict, *FROZEN_DICT)):
        entries = first_items(value, MOST_ITEMS)
        is_record = len(entries) <= _MOST_SETTINGS
        # The rows of a table have the same keys, whereas the sections of a configuration do not.
        keys = frozenset(key for key, _ in entries if type(key) is str)
        for key, part in entries:
            if _is_short_text(part):
                is_named = is_record and type(key) is str and not key.isdigit()
                yield _Place((keys, key) if is_named else id(value), is_named), part
    elif issubclass(kind, CONTAINERS):
        parts = [part for _, part in first_items(value, MOST_ITEMS)]
        is_record = len(parts) <= MOST_FIELDS or hasattr(kind, "_fields")
        for index, part in enumerate(parts):
            if _is_short_text(part):
                yield _Place((kind, len(parts), index) if is_record else id(value), is_named=False), part
    elif issubclass(kind, (FunctionType, ModuleType, type)):
        parts = users_parts(value)
        if kind is FunctionType and modules.is_users_definition(value):
            parts += value.__defaults__ or ()
        for index, part in enumerate(filter(_is_short_text, parts)):
            yield _Place((id(value), index), is_named=True), part
