"""Collects the strings and the user's modules that a job mentions, without running or importing anything."""

from __future__ import annotations

import fnmatch
import functools
import os
import posixpath
import re
import sys
import sysconfig
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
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
from lakeshore.shipping.credentials import is_credential
from lakeshore.shipping.named_paths import as_pattern, as_relative_path, path_words

_LONGEST_TEXT: Final = 1024
_MOST_SETTINGS: Final = 500
"""A dict with more entries is a collection, even if its keys are names."""
_SCRIPTS: Final = sysconfig.get_path("scripts")
_PROGRAM: Final = re.compile(r"\w[\w.:-]*")
_ENTRY_POINT: Final = re.compile(r"^from ([\w.]+) import", re.MULTILINE)
_LIKE_PATH: Final = re.compile(r"[\w*}]/|/[\w*{]|\.[^\W\d]\w*$")
_QUOTED: Final = re.compile(r"""(["'])([^"'\n]{1,1000})\1""")
_OF_COMMAND: Final = re.compile(r"-[a-zA-Z]|--[a-z]\S+|\S+\.(py|sh)")
_MOST_ARGUMENTS: Final = 100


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


# Decide which of the paths that a job's strings may mean were written as paths by the user. Only those are
# sent in advance. Any other string is data, even if a file has that name. The job gets such a file when it
# opens it, so a mistake toward data costs a second job, whereas the opposite one cannot be undone.


def looks_like_path(text: str) -> bool:
    """Return whether a string has an extension, or a name beside a slash. ``data`` and ``../`` do not."""
    return _LIKE_PATH.search(text) is not None


@dataclass(slots=True)
class Strings:
    """The strings of a job that may be more than data, by where they stand.

    Attributes
    ----------
    paths : set of str
        The values in its code, its `Path` objects, and the settings that look like paths.
    appended : set of str
        Those that the code appends to another path.
    literals : set of str
        All strings in its code. They may be a part of a file name, as in ``f"{split}.csv"``.
    literal_lists : list
        The lists in its code.
    unsure : set of str
        The other settings, such as ``"data"``.
    columns : list
        The strings of each collection in its variables and files.
    """

    paths: set[str] = field(default_factory=set)
    appended: set[str] = field(default_factory=set)
    literals: set[str] = field(default_factory=set)
    literal_lists: list[Sequence[str]] = field(default_factory=list)
    unsure: set[str] = field(default_factory=set)
    columns: list[Sequence[str]] = field(default_factory=list)

    def add_written(self, text: str) -> None:
        """Add a string of the job's code, which may be a command or a query."""
        self.paths.update(text.splitlines(), path_words(text))

    def add_setting(self, text: str) -> None:
        """Add a string that has a name to itself, as a variable, an argument, an attribute or an entry."""
        if looks_like_path(text):
            self.paths.add(text)
        else:
            self.unsure.add(text)
        self.unsure.update(filter(looks_like_path, _quoted_in(text)))  # as in SQL
        if _is_command(text.split()):
            self.unsure.update(filter(looks_like_path, path_words(text)))

    def add_column(self, texts: Sequence[str]) -> None:
        """Add the items of a collection, or the values that several records have for one key."""
        self.columns.append(texts)
        if _is_command(texts):
            self.unsure.update(filter(looks_like_path, texts))

    def __or__(self, other: Strings) -> Strings:
        return Strings(
            self.paths | other.paths,
            self.appended | other.appended,
            self.literals | other.literals,
            self.literal_lists + other.literal_lists,
            self.unsure | other.unsure,
            self.columns + other.columns,
        )


def _is_command(words: Sequence[str]) -> bool:
    """Return whether a few words have an option or a script. Names of programs are also words: ``cat``."""
    return 1 < len(words) <= _MOST_ARGUMENTS and any(map(_OF_COMMAND.fullmatch, words))


@functools.lru_cache(maxsize=4096)
def _quoted_in(text: str) -> tuple[str, ...]:
    return tuple(match[2] for match in _QUOTED.finditer(text))


@dataclass
class WrittenPaths:
    """Tells whether the user wrote a path, or a directory above it.

    Parameters
    ----------
    made_relative : callable
        Returns a string with relative paths in place of the absolute ones that lead into the project.
    bases : collection of str
        The directories to which the user's modules may append paths.
    history : sequence of str, optional
        The cells that the notebook has run. An unsure setting or a list of paths then counts only if it was
        typed there. Pass None for a job that cannot ask for a file, which gets them all.
    opened : collection of str
        The paths that earlier jobs have asked for. If a list has two of them, all of its paths count.
    """

    folder: Path
    strings: Strings
    made_relative: Callable[[str], str]
    bases: Collection[str] = ()
    history: Sequence[str] | None = None
    opened: Collection[str] = ()

    def covers(self, name: str) -> bool:
        """Return whether a relative path or pattern was written, or is in a directory that was."""
        starts = accumulate(name.split("/"), posixpath.join)
        return any(start in self._names for start in starts) or self._is_assembled(name)

    def leads_through(self, folder: str) -> bool:
        """Return whether a path within a directory was written."""
        return any(name.startswith(f"{folder}/") for name in self._names)

    def is_spelled_out(self, name: str) -> bool:
        """Return whether a path or pattern was written itself, and not only as a word."""
        return name in self._spelled_out

    def has_file_name(self, name: str) -> bool:
        """Return whether a file was written itself, and not only its directory."""
        return any(f"/{name}".endswith(f"/{path}") for path in self._whole)

    def _relative(self, texts: Iterable[str]) -> set[str]:
        paths = set(filter(None, (as_relative_path(self.made_relative(text)) for text in texts)))
        return paths.union(filter(None, map(as_pattern, paths)))

    @functools.cached_property
    def _spelled_out(self) -> set[str]:
        return self._relative(filter(looks_like_path, self.strings.paths))

    @functools.cached_property
    def _whole(self) -> set[str]:
        """The paths that one string gives."""
        strings = self.strings
        paths = self._relative(strings.paths)
        for texts in strings.literal_lists:
            is_whole = self._is_list_of_paths(texts) or _is_command(texts)
            paths |= self._relative(
                text for text in texts if looks_like_path(text) or (is_whole and _has_name(text))
            )
        unsure = self._relative(strings.unsure)
        for texts in filter(self._is_list_of_paths, strings.columns):
            listed = set(filter(_has_name, self._relative(texts)))
            if len(listed.intersection(self.opened)) > 1:
                paths |= listed
            unsure |= listed
        return paths.union(name for name in unsure if self._was_typed(name) and not is_credential(name))

    @functools.cached_property
    def _parents(self) -> set[str]:
        """The directories above that were written, such as ``..``. They only serve as the start of a path."""
        return {name for name in self._whole if not _has_name(name)} - {"."}

    @functools.cached_property
    def _names(self) -> set[str]:
        """The paths that one string gives, alone or appended to a directory."""
        names = set(self._whole)
        bases = sorted({*self.bases, *self._parents} - {"."}, key=lambda base: base.count(".."))
        ends = self._relative(self.strings.appended) | self._spelled_out
        for end in ends if bases else ():
            is_found = os.path.lexists(f"{self.folder}/{end}")
            for base in bases:
                # What exists nearby is not also looked for in the directories above.
                if _has_name(base) or not is_found:
                    name = posixpath.normpath(f"{base}/{end}")
                    names.add(name)
                    is_found = is_found or os.path.lexists(f"{self.folder}/{name}")
        if self.history is None and self._parents:  # any function may join them, as in `load("..", "data")`
            words = self._whole.union(*map(self._relative, self.strings.literal_lists))
            ends = {word for word in words if not word.startswith(("..", "*"))}
            names.update(posixpath.normpath(f"{base}/{end}") for base in self._parents for end in ends)
        return {name for name in names if _has_name(name) and not self._holds_the_project(name)}

    def _holds_the_project(self, name: str) -> bool:
        return name.startswith("../") and self.folder.is_relative_to(os.path.normpath(self.folder / name))

    def _is_assembled(self, name: str) -> bool:
        """Return whether a file name is two strings, with or without a number between them."""
        folder, entry = posixpath.split(name)
        literals = self.strings.literals
        is_at_start = not folder or folder in self._parents or folder in self.bases
        for n in range(1, len(entry)):
            start, rest = entry[:n], entry[n:]
            if rest not in literals and rest.lstrip("0123456789") not in literals:
                continue
            if posixpath.join(folder, start) in self._names:
                return True
            if is_at_start and (start in literals or start in self._whole):
                return True
        return False

    def _is_list_of_paths(self, texts: Sequence[str]) -> bool:
        n_paths = sum(looks_like_path(text) or text in self._stems for text in texts)
        return n_paths > len(texts) / 2

    @functools.cached_property
    def _stems(self) -> set[str]:
        """The names in the job's directory, without their extensions."""
        try:
            return {entry.partition(".")[0] for entry in os.listdir(self.folder)}  # noqa: PTH208 - faster
        except OSError:
            return set()

    def _was_typed(self, name: str) -> bool:
        """Return whether the notebook has a path, its directory, or a pattern that matches it."""
        if self.history is None or name in self._typed._whole or self._typed.covers(name):
            return True
        return any(fnmatch.fnmatchcase(name, pattern) for pattern in self._typed_patterns)

    @functools.cached_property
    def _typed(self) -> WrittenPaths:
        texts = {text for cell in self.history or () for text in _quoted_in(cell)}
        if ".." in texts:  # it may be joined with itself
            texts.add("../..")
        strings = Strings(appended=texts, literals=texts)
        for text in texts:
            strings.add_written(text)
        return WrittenPaths(self.folder, strings, self.made_relative, history=())

    @functools.cached_property
    def _typed_patterns(self) -> set[str]:
        return set(filter(None, map(as_pattern, self._typed._whole)))


def _has_name(path: str) -> bool:
    return bool(path.strip("./"))
