"""Find the files and directories that strings name, alone or when they are joined with each other."""

from __future__ import annotations

import glob
import os
import posixpath
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Final

MOST_FILES: Final = 5000
"""The maximum number of files that are sent with a job."""
_MOST_BASES: Final = 100
_FIELD: Final = re.compile(r"\{[^{}/]*\}|%\d*[sd]")
_WILDCARD: Final = re.compile(r"[*?]|\[\w-\w\]")
_EXTENSION: Final = re.compile(r"\.\w+$")


def is_hidden(name: str) -> bool:
    """Return whether a relative path contains a hidden file or directory, or Python's cache."""
    return any((part[:1] == "." and part.strip(".")) or part == "__pycache__" for part in name.split("/"))


class NamedPaths:
    """What exists of the paths that some strings name. All paths but `absolute` are relative to `folder`.

    Parameters
    ----------
    bases : iterable of str
        Directories other than `folder` and the named ones that the strings may be relative to.

    Attributes
    ----------
    files : set of str
        The files that are named individually.
    groups : dict
        For each directory or pattern, its files. The list is cut off after more than `MOST_FILES` files.
    folders : set of str
        The directories that a named path starts with, even if the rest of that path does not exist.
    absolute : set of str
        The strings that are absolute paths or start with ``~``.
    """

    def __init__(self, folder: Path, texts: Iterable[str], bases: Iterable[str]) -> None:
        self.files: set[str] = set()
        self.groups: dict[str, list[str]] = {}
        self.folders: set[str] = {".", *bases}
        self.absolute: set[str] = set()
        self._folder, self._bases = folder, sorted(self.folders)
        self._by_start: defaultdict[str, set[str]] = defaultdict(set)
        self._patterns: set[str] = set()
        self._pieces: set[str] = set()
        for text in texts:
            self._add(text)
            for word in words if len(words := re.split(r"[\s='\"<>|;]+", text)) > 1 else ():  # a command line
                if "." in word or "/" in word:
                    self._add(word)
        self._extensions = {piece.rpartition(".")[2] for piece in self._pieces if "." in piece}
        for base in islice(self._bases, _MOST_BASES):  # the list grows
            self._search(base)

    def _add(self, text: str) -> None:
        is_absolute = text.startswith("~/") or (text.startswith("/") and text.count("/") > 1)
        if is_absolute and os.path.exists(os.path.expanduser(text)):  # noqa: PTH110, PTH111 - they raise no error
            self.absolute.add(text)
            return
        text = text.removeprefix("sqlite:").lstrip("/")  # as in f"{folder}/train.csv"
        if not text:
            return
        text = posixpath.normpath(text)
        pattern = _FIELD.sub("*", text)
        if _WILDCARD.search(pattern):
            literal = _EXTENSION.sub("", pattern) if pattern != text else pattern
            if any(map(str.isalpha, literal)) and len(pattern.split()) == 1:
                self._patterns.add(pattern)
        self._by_start[text.partition("/")[0]].add(text)
        self._pieces.update((text.partition("/")[0], text.rpartition("/")[2]))

    def entries(self, name: str) -> list[str]:
        """Return the names in a directory, or nothing if it cannot be read."""
        try:
            return os.listdir(self._folder / name)  # noqa: PTH208 - strings are faster
        except OSError:
            return []

    def _search(self, base: str) -> None:
        for entry in (
            ("..", *sorted(self.entries(base))) if base in (".", "..") else sorted(self.entries(base))
        ):
            for text in sorted(self._by_start.get(entry, ())):
                self._note(posixpath.normpath(f"{base}/{text}"))
            if entry[0] != "." and self._is_joined(entry):
                self._note(posixpath.normpath(f"{base}/{entry}"))
        for pattern in sorted(self._patterns):
            if base == ".." or (base != "." and pattern.startswith("..")):
                continue
            paths = glob.iglob(pattern, root_dir=self._folder / base, recursive=True)  # noqa: PTH207 - it skips hidden files
            names = [posixpath.normpath(f"{base}/{match}") for match in islice(paths, MOST_FILES + 1)]
            files = (file for name in names if not is_hidden(name) for file in self._files_in(name))
            if found := list(islice(files, MOST_FILES + 1)):
                self.groups[posixpath.normpath(f"{base}/{pattern}")] = found

    def _is_joined(self, entry: str) -> bool:
        """Return whether a file name consists of two strings, with or without a number between them."""
        return entry.rpartition(".")[2] in self._extensions and any(
            entry[:n] in self._pieces
            and not self._pieces.isdisjoint((entry[n:], entry[n:].lstrip("0123456789")))
            for n in range(1, len(entry))
        )

    def _note(self, name: str) -> None:
        path = self._folder / name
        if os.path.isfile(path):  # noqa: PTH113 - it raises no error
            self.files.add(name)
        if is_hidden(name):
            return
        if os.path.isdir(path):  # noqa: PTH112 - as above
            if name not in self.groups and not self._folder.is_relative_to(path.resolve()):
                self.groups[name] = list(islice(self._files_in(name), MOST_FILES + 1))
        else:
            while name and not os.path.isdir(self._folder / name):  # noqa: PTH112 - as above
                name = posixpath.dirname(name)
        if name and name not in self.folders:
            self.folders.add(name)
            self._bases.append(name)

    def _files_in(self, name: str) -> Iterator[str]:
        """Yield a file, or the files in a directory. Notebooks are left out, since each save changes them."""
        path = self._folder / name
        if os.path.isfile(path) and not name.endswith(".ipynb"):  # noqa: PTH113 - it raises no error
            yield name
        elif os.path.isdir(path) and not path.parent.resolve().is_relative_to(path.resolve()):  # noqa: PTH112
            for entry in sorted(self.entries(name)):
                if not is_hidden(entry):
                    yield from self._files_in(f"{name}/{entry}")
