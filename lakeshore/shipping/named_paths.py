"""Find the files and directories that strings may name, alone or when they are joined with each other.

Many of them are coincidences. `lakeshore.shipping.mentions` decides which may leave this machine.
"""

# ruff: noqa: PTH110, PTH111, PTH112, PTH113, PTH114 - unlike `pathlib`, `os.path` accepts any string

from __future__ import annotations

import copy
import functools
import glob
import os
import posixpath
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple, Self

from lakeshore.base.file_names import words_of
from lakeshore.shipping.file_versions import Listings
from lakeshore.shipping.hidden import CLUTTER, HiddenFiles, is_hidden
from lakeshore.shipping.manifest import MODEST_FILES

_MOST_BASES: Final = 100
_FIELD: Final = re.compile(r"\{[^{}/]*\}|%\d*[sd]")
_WILDCARD: Final = re.compile(r"[*?]|\[\w-\w\]")
_EXTENSION: Final = re.compile(r"\.\w+$")
_SEPARATORS: Final = str.maketrans(dict.fromkeys("='\"<>|;", " "))


class Group(NamedTuple):
    """The files of a directory or pattern, cut off after more than the search's limit, and those withheld."""

    files: list[str]
    hidden: set[str]


@dataclass(slots=True)
class NamedPaths:
    """What exists of the paths that some strings name. All but `absolute` are relative paths.

    Attributes
    ----------
    files : set of str
        The files that are named individually.
    groups : dict
        For each directory or pattern, a function that lists its files.
    folders : set of str
        The directories that a named path starts with, even if the rest of that path does not exist.
    hidden : set of str
        The files and directories that must stay on this machine. They are in none of the above.
    absolute : set of str
        The strings that are absolute paths or start with ``~``.
    """

    files: set[str] = field(default_factory=set)
    groups: dict[str, Callable[[], Group]] = field(default_factory=dict)
    folders: set[str] = field(default_factory=set)
    hidden: set[str] = field(default_factory=set)
    absolute: set[str] = field(default_factory=set)

    def files_by_group(self) -> dict[str, list[str]]:
        """Return the files of each directory, and of each pattern that matches any."""
        listed = {name: expand().files for name, expand in self.groups.items()}
        return {name: files for name, files in listed.items() if files or name in self.folders}


class _Hints:
    """What some strings may mean as paths.

    Attributes
    ----------
    by_start : dict
        The relative paths, by their first component.
    patterns : set of str
        Glob patterns. The fields of a format string become ``*``.
    pieces : set of str
        The first and last components, from which code may assemble a file name.
    """

    def __init__(self, texts: set[str]) -> None:
        self.by_start: dict[str, set[str]] = {}
        self.patterns: set[str] = set()
        self.pieces: set[str] = set()
        self.absolute: set[str] = set()
        # Any string may be a command line. The arguments of a `map` may be many, so each word is tried once.
        for text in texts | path_words(" ".join(texts)):
            self._add(text)

    def _add(self, text: str) -> None:
        if _is_absolute(text):
            self.absolute.add(text)
        text = as_relative_path(text)
        if not text:
            return
        pattern = as_pattern(text)
        if pattern is not None:
            self.patterns.add(pattern)
        start = text.partition("/")[0]
        self.by_start.setdefault(start, set()).add(text)
        self.pieces.update((start, text.rpartition("/")[2]))


def path_words(text: str) -> set[str]:
    """Return the words of a command line or a query that have a dot or a slash."""
    return {word for word in words_of(text.translate(_SEPARATORS)) if "." in word or "/" in word}


def _is_absolute(text: str) -> bool:
    looks_absolute = text.startswith("~/") or (text.startswith("/") and text.count("/") > 1)
    return looks_absolute and os.path.exists(os.path.expanduser(text))


def as_relative_path(text: str) -> str:
    """Return a string as a normalized relative path, or an empty string if it cannot be one."""
    path = text.removeprefix("sqlite:").lstrip("/")  # as in f"{folder}/train.csv"
    if not path or "://" in path or _is_absolute(text):
        return ""
    return posixpath.normpath(path)


def as_pattern(text: str) -> str | None:
    """Return a string as a glob pattern, or None if it is none or would match almost everything."""
    if " " in text and "{" not in text:  # a sentence, which is not worth searching
        return None
    pattern = _FIELD.sub("*", text)
    if not _WILDCARD.search(pattern) or len(words_of(pattern)) != 1:
        return None
    literal = pattern
    if pattern != text:  # "*.csv" asks for all such files, but "{}.csv" does not
        literal = _EXTENSION.sub("", pattern)
    if not any(map(str.isalpha, literal)):
        return None
    return pattern


class PathSearch:
    """A search to which strings can be added. Each is tried in `folder` and in every directory named.

    Attributes
    ----------
    found : NamedPaths
        The result so far.
    """

    def __init__(self, folder: Path, hidden: HiddenFiles, most_files: int = MODEST_FILES) -> None:
        self._most_files = most_files
        self.found = NamedPaths()
        self.listings = Listings(folder)
        self.folder = folder
        self.hidden = hidden
        self._texts: frozenset[str] = frozenset()
        self._pieces: frozenset[str] = frozenset()
        self._hints: list[_Hints] = []
        self._bases: list[str] = []

    def continued(self) -> Self:
        """Return an independent search whose result has only what further strings add to this one."""
        search = copy.copy(self)
        search.found = NamedPaths()
        search._hints = list(self._hints)
        search._bases = list(self._bases)
        return search

    def add(self, texts: set[str], bases: Iterable[str] = ()) -> None:
        """Add strings, and further directories that all strings may be relative to."""
        new = _Hints(texts - self._texts)
        self._texts |= texts
        self._pieces |= new.pieces
        self._hints.append(new)
        self.found.absolute |= new.absolute
        n_searched = len(self._bases)
        for base in sorted({".", *bases}.difference(self._bases)):
            self._add_folder(base)
        for n, base in enumerate(islice(self._bases, _MOST_BASES)):  # the list grows
            self._search(base, [new] if n < n_searched else self._hints)

    def _search(self, base: str, all_hints: list[_Hints]) -> None:
        entries = self.listings.entries(base)
        if base in (".", ".."):
            entries = ["..", *entries]
        for hints in all_hints:
            for start in sorted(hints.by_start.keys() & entries):
                for text in sorted(hints.by_start[start]):
                    self._note(_join(base, text))
            pieces = tuple(hints.pieces)
            for entry in entries:
                if (entry.startswith(pieces) or entry.endswith(pieces)) and self._is_joined(entry):
                    self._note(_join(base, entry))
            for pattern in sorted(hints.patterns):
                self._match(base, pattern)

    def _is_joined(self, entry: str) -> bool:
        """Return whether a file name consists of two strings, with or without a number between them."""
        if entry.startswith("."):
            return False
        for n in range(1, len(entry)):
            if entry[:n] in self._pieces:
                rest = entry[n:]
                if rest in self._pieces or rest.lstrip("0123456789") in self._pieces:
                    return self._has_named_extension(entry)
        return False

    def _has_named_extension(self, entry: str) -> bool:
        ending = "." + entry.rpartition(".")[2]
        return any(piece.endswith(ending) for piece in self._pieces)

    def _match(self, base: str, pattern: str) -> None:
        # A pattern such as "*.csv" must not collect the files of the parent directory.
        is_broad = posixpath.basename(base) == ".." and _WILDCARD.search(pattern.partition("/")[0])
        if is_broad or (base != "." and pattern.startswith("..")):
            return
        key = _join(base, pattern)
        if not os.path.isdir(self.folder / key):  # otherwise its wildcards are a part of its name
            self._add_group(key, self._matches(base, pattern))

    def _matches(self, base: str, pattern: str) -> Iterator[str]:
        matches = glob.iglob(pattern, root_dir=self.folder / base, recursive=True)  # noqa: PTH207 - a wildcard skips hidden files
        for match in islice(matches, self._most_files + 1):
            yield _join(base, match)

    def _add_group(self, key: str, names: Iterable[str]) -> None:
        @functools.cache
        def expand() -> Group:
            hidden: set[str] = set()
            allowed = (name for name in names if self._may_send(name, hidden))
            files = (file for name in allowed for file in self._files_in(name, hidden))
            return Group(list(islice(files, self._most_files + 1)), hidden)

        self.found.groups.setdefault(key, expand)

    def _note(self, name: str) -> None:
        """Add a path that a string names."""
        path = self.folder / name
        is_folder = os.path.isdir(path)
        if not self._may_send(name, self.found.hidden):
            # The user may have asked for one of its files, as in Path(".config") / "run.yaml".
            if is_folder and posixpath.basename(name) not in CLUTTER and name not in self._bases:
                self._bases.append(name)
            return
        if is_folder:
            holds_the_project = self.folder.is_relative_to(path.resolve())
            if not holds_the_project:
                self._add_group(name, [name])
            self._add_folder(name)
            return
        if os.path.isfile(path):
            self.found.files.add(name)
        while name and not os.path.isdir(self.folder / name):
            name = posixpath.dirname(name)
        if name:
            self._add_folder(name)

    def _add_folder(self, name: str) -> None:
        self.found.folders.add(name)
        if name not in self._bases:
            self._bases.append(name)

    def _may_send(self, name: str, hidden: set[str]) -> bool:
        """Return whether a path may leave this machine. If not, add it to `hidden`, to tell the user."""
        if not self.hidden.withholds(name):
            return True
        if os.path.exists(self.folder / name) and posixpath.basename(name) not in CLUTTER:
            hidden.add(name)
        return False

    def _files_in(self, name: str, hidden: set[str]) -> Iterator[str]:
        """Yield a file, or the files in a directory. Notebooks are left out, since each save changes them."""
        if os.path.isfile(f"{self.folder}/{name}"):
            if not name.endswith(".ipynb"):
                yield name
            return
        path = self.folder / name
        if not os.path.isdir(path) or leads_upward(path):
            return
        for entry in self.listings.entries(name):
            inner = f"{name}/{entry}"
            if is_hidden(entry) or self.hidden.excludes(inner):
                is_sent = not self.hidden.withholds(inner)  # nobody has named it, so nobody is told
            else:
                is_sent = not os.path.islink(f"{path}/{entry}") or self._may_send(inner, hidden)
            if is_sent:
                yield from self._files_in(inner, hidden)


def leads_upward(path: Path) -> bool:
    """Return whether a path is a link to a directory that contains it."""
    return path.parent.resolve().is_relative_to(path.resolve())


def _join(base: str, name: str) -> str:
    return posixpath.normpath(f"{base}/{name}")
