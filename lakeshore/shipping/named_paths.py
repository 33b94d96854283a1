"""Find the files and directories that strings name, alone or when they are joined with each other."""

# ruff: noqa: PTH110, PTH111, PTH112, PTH113, PTH114 - unlike `pathlib`, `os.path` accepts any string

from __future__ import annotations

import copy
import glob
import os
import posixpath
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Final, Self

from lakeshore.shipping.file_versions import Listings
from lakeshore.shipping.hidden import CLUTTER, HiddenFiles, is_hidden
from lakeshore.shipping.manifest import MODEST_FILES

_MOST_BASES: Final = 100
_FIELD: Final = re.compile(r"\{[^{}/]*\}|%\d*[sd]")
_WILDCARD: Final = re.compile(r"[*?]|\[\w-\w\]")
_EXTENSION: Final = re.compile(r"\.\w+$")
_SEPARATORS: Final = str.maketrans(dict.fromkeys("='\"<>|;", " "))


@dataclass(slots=True)
class NamedPaths:
    """What exists of the paths that some strings name. All but `absolute` are relative paths.

    Attributes
    ----------
    files : set of str
        The files that are named individually.
    groups : dict
        For each directory or pattern, its files. The list is cut off after more than the search's limit.
    folders : set of str
        The directories that a named path starts with, even if the rest of that path does not exist.
    hidden : set of str
        The files and directories that must stay on this machine. They are in none of the above.
    absolute : set of str
        The strings that are absolute paths or start with ``~``.
    """

    files: set[str] = field(default_factory=set)
    groups: dict[str, list[str]] = field(default_factory=dict)
    folders: set[str] = field(default_factory=set)
    hidden: set[str] = field(default_factory=set)
    absolute: set[str] = field(default_factory=set)


class _Clues:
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
        words = set(" ".join(texts).translate(_SEPARATORS).split())
        for text in texts.union(word for word in words if "." in word or "/" in word):
            self._add(text)

    def _add(self, text: str) -> None:
        looks_absolute = text.startswith("~/") or (text.startswith("/") and text.count("/") > 1)
        if looks_absolute and os.path.exists(os.path.expanduser(text)):
            self.absolute.add(text)
            return
        text = text.removeprefix("sqlite:").lstrip("/")  # as in f"{folder}/train.csv"
        if not text or "://" in text:
            return
        text = posixpath.normpath(text)
        pattern = _as_pattern(text)
        if pattern is not None:
            self.patterns.add(pattern)
        start = text.partition("/")[0]
        self.by_start.setdefault(start, set()).add(text)
        self.pieces.update((start, text.rpartition("/")[2]))


def _as_pattern(text: str) -> str | None:
    """Return a string as a glob pattern, or None if it is none or would match almost everything."""
    if " " in text and "{" not in text:  # a sentence, which is not worth searching
        return None
    pattern = _FIELD.sub("*", text)
    if not _WILDCARD.search(pattern) or len(pattern.split()) != 1:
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
        self._folder = folder
        self._hidden = hidden
        self._texts: frozenset[str] = frozenset()
        self._pieces: frozenset[str] = frozenset()
        self._clues: list[_Clues] = []
        self._bases: list[str] = []

    def continued(self) -> Self:
        """Return an independent search whose result has only what further strings add to this one."""
        search = copy.copy(self)
        search.found = NamedPaths()
        search._clues = list(self._clues)
        search._bases = list(self._bases)
        return search

    def add(self, texts: set[str], bases: Iterable[str] = ()) -> None:
        """Add strings, and further directories that all strings may be relative to."""
        new = _Clues(texts - self._texts)
        self._texts |= texts
        self._pieces |= new.pieces
        self._clues.append(new)
        self.found.absolute |= new.absolute
        n_searched = len(self._bases)
        for base in sorted({".", *bases}.difference(self._bases)):
            self._add_folder(base)
        for n, base in enumerate(islice(self._bases, _MOST_BASES)):  # the list grows
            if n < n_searched:
                self._search(base, [new])
            else:
                self._search(base, self._clues)

    def _search(self, base: str, all_clues: list[_Clues]) -> None:
        entries = self.listings.entries(base)
        if base in (".", ".."):
            entries = ["..", *entries]
        for clues in all_clues:
            for start in sorted(clues.by_start.keys() & entries):
                for text in sorted(clues.by_start[start]):
                    self._note(_join(base, text))
            pieces = tuple(clues.pieces)
            for entry in entries:
                if (entry.startswith(pieces) or entry.endswith(pieces)) and self._is_joined(entry):
                    self._note(_join(base, entry))
            for pattern in sorted(clues.patterns):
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
        if base == ".." or (base != "." and pattern.startswith("..")):
            return
        matches = glob.iglob(pattern, root_dir=self._folder / base, recursive=True)  # noqa: PTH207 - a wildcard skips hidden files
        names = [_join(base, match) for match in islice(matches, self._most_files + 1)]
        files = (file for name in names if self._may_send(name) for file in self._files_in(name))
        group = list(islice(files, self._most_files + 1))
        if group:
            self.found.groups[_join(base, pattern)] = group

    def _note(self, name: str) -> None:
        """Add a path that a string names."""
        path = self._folder / name
        is_folder = os.path.isdir(path)
        if not self._may_send(name):
            # The user may have asked for one of its files, as in Path(".config") / "run.yaml".
            if is_folder and posixpath.basename(name) not in CLUTTER and name not in self._bases:
                self._bases.append(name)
            return
        if is_folder:
            holds_the_project = self._folder.is_relative_to(path.resolve())
            if name not in self.found.groups and not holds_the_project:
                self.found.groups[name] = list(islice(self._files_in(name), self._most_files + 1))
            self._add_folder(name)
            return
        if os.path.isfile(path):
            self.found.files.add(name)
        while name and not os.path.isdir(self._folder / name):
            name = posixpath.dirname(name)
        if name:
            self._add_folder(name)

    def _add_folder(self, name: str) -> None:
        self.found.folders.add(name)
        if name not in self._bases:
            self._bases.append(name)

    def _may_send(self, name: str) -> bool:
        """Return whether a path may leave this machine. If not, remember to tell the user."""
        if not self._hidden.withholds(name):
            return True
        if os.path.exists(self._folder / name) and posixpath.basename(name) not in CLUTTER:
            self.found.hidden.add(name)
        return False

    def _files_in(self, name: str) -> Iterator[str]:
        """Yield a file, or the files in a directory. Notebooks are left out, since each save changes them."""
        if os.path.isfile(f"{self._folder}/{name}"):
            if not name.endswith(".ipynb"):
                yield name
            return
        path = self._folder / name
        if not os.path.isdir(path) or path.parent.resolve().is_relative_to(path.resolve()):  # a link upward
            return
        for entry in self.listings.entries(name):
            inner = f"{name}/{entry}"
            if is_hidden(entry) or self._hidden.excludes(inner):
                is_sent = not self._hidden.withholds(inner)  # nobody has named it, so nobody is told
            else:
                is_sent = not os.path.islink(f"{path}/{entry}") or self._may_send(inner)
            if is_sent:
                yield from self._files_in(inner)


def _join(base: str, name: str) -> str:
    return posixpath.normpath(f"{base}/{name}")
