"""Decide which of the paths that a job's strings may mean were written as paths by the user.

Only those are sent in advance. Any other string is data, even if a file has that name. The job gets such a
file when it opens it, so a mistake toward data costs a second job, whereas the opposite one cannot be undone.
"""

from __future__ import annotations

import fnmatch
import functools
import os
import posixpath
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path
from typing import Final

from lakeshore.shipping.credentials import is_credential
from lakeshore.shipping.named_paths import as_pattern, as_relative_path, path_words

_LIKE_PATH: Final = re.compile(r"[\w*}]/|/[\w*{]|\.[^\W\d]\w*$")
_QUOTED: Final = re.compile(r"""(["'])([^"'\n]{1,1000})\1""")
_OF_COMMAND: Final = re.compile(r"-[a-zA-Z]|--[a-z]\S+|\S+\.(py|sh)")
_MOST_ARGUMENTS: Final = 100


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
