"""The rule that no hidden file leaves this machine unless the user asks for it.

A file is hidden if its name, or that of a directory above it, starts with a dot. A symbolic link is hidden
if its target is. Only the part of a path below the project counts, so a project may itself be in a hidden
directory. The user asks for a hidden file by listing it in the project's `INCLUDE_FILE`. A line of that file
that starts with ``!`` is an exclusion.
"""

from __future__ import annotations

import codecs
import contextlib
import fnmatch
import functools
import os
import posixpath
import re
from collections.abc import Callable, Iterable
from pathlib import Path, PurePath
from typing import Final

from lakeshore.base.file_names import folded, ignores_case
from lakeshore.base.text import shared_length, some

INCLUDE_FILE: Final = ".lakeshoreinclude"
CLUTTER: Final = frozenset({".DS_Store", ".git", ".ipynb_checkpoints", ".venv", "__pycache__"})
"""Hidden names that tools create, and that code mentions only to skip them. They stay without a warning."""
_END: Final = "\0"
"""Ends each pattern and path. Otherwise, pathspec would also match everything below a matching directory."""
_TRAILING_SPACE: Final = re.compile(r"(?<!\\)\s+$")
_CLASSES: Final = {
    "[:alnum:]": "a-zA-Z0-9",
    "[:alpha:]": "a-zA-Z",
    "[:blank:]": " \t",
    "[:digit:]": "0-9",
    "[:lower:]": "a-z",
    "[:space:]": " \t-\r",
    "[:upper:]": "A-Z",
    "[:xdigit:]": "0-9a-fA-F",
}
"""Character classes that git knows. With pathspec, they would silently exclude nothing."""


def is_hidden(name: str) -> bool:
    """Return whether a relative path contains a hidden file or directory, or Python's cache."""
    return any(map(_is_hidden_part, name.split("/")))


def _is_hidden_part(part: str) -> bool:
    if part in (".", ".."):
        return False
    return part.startswith(".") or part == "__pycache__"


def how_to_send(where: str) -> str:
    """Return the sentence, without a final period, that says how to ask for a hidden file."""
    return f"To send a hidden file on purpose, add its path to the file {INCLUDE_FILE} in {where}"


def not_sent(names: list[str], where: str) -> str:
    """Return the warning about hidden files that a job names."""
    fix = how_to_send(where)
    return f"the job names {some(names)}, but hidden files and links to them are not sent. {fix}."


class HiddenFiles:
    """The hidden files of the project in `folder`. All names are relative to it, with forward slashes.

    With `excludes_any`, an exclusion in `INCLUDE_FILE` also withholds a file whose name is not hidden.
    """

    def __init__(self, folder: Path, *, excludes_any: bool = False) -> None:
        self._folder = folder
        self._excludes_any = excludes_any

    def excludes(self, name: str) -> bool:
        """Return whether the user has asked that a path stays on this machine."""
        return self._excludes_any and self._is_excluded(name)

    def withholds(self, name: str) -> bool:
        """Return whether a file or directory must stay on this machine."""
        if self.excludes(name):
            return True
        if is_hidden(name) and not self._is_selected(_parts_of(name), self._patterns):
            return True
        if self.leads_to_hidden(name):
            # The target itself must be asked for. Listing a directory does not ask for those of its links.
            return not self._is_selected(self._target_of(name), self._patterns_for_targets)
        return False

    def asks_for(self, name: str) -> bool:
        """Return whether the user has listed a hidden file, or any other file by its exact path."""
        parts = _parts_of(name)
        return (is_hidden(name) or parts in self._patterns) and self._is_selected(parts, self._patterns)

    def _is_selected(self, parts: list[str], patterns: list[list[str]]) -> bool:
        """Return whether a pattern asks for a path, and no exclusion covers it."""
        is_listed = any(_starts_with(parts, pattern) for pattern in patterns)
        return is_listed and not self._is_excluded("/".join(parts))

    def _is_excluded(self, name: str) -> bool:
        """Return whether an exclusion covers a path, or the target of its links."""
        exclusions = self._exclusions
        if exclusions is None:
            return False
        is_folder = os.path.isdir(f"{self._folder}/{name}")  # noqa: PTH112 - it raises no error
        spellings = {posixpath.normpath(name), "/".join(self._target_of(name))}
        return any(exclusions.match(self._fold(each), is_folder=is_folder) for each in spellings)

    def leads_to_hidden(self, name: str) -> bool:
        """Return whether a path is hidden once all links are followed. The path may be absolute."""
        return any(map(_is_hidden_part, self._target_of(name)))

    def _target_of(self, name: str) -> list[str]:
        """Return the parts of a path once all links are followed, relative to the project."""
        target = PurePath(os.path.realpath(self._folder / name)).parts
        n_shared = shared_length(target, self._real_parts)
        n_upward = len(self._real_parts) - n_shared
        return [".."] * n_upward + list(target[n_shared:])

    @functools.cached_property
    def _fold(self) -> Callable[[str], str]:
        """On a Mac, an exclusion covers all spellings of a name, as it does in git."""
        return folded if ignores_case(self._folder) else str

    @functools.cached_property
    def _real_parts(self) -> tuple[str, ...]:
        return PurePath(os.path.realpath(self._folder)).parts

    @functools.cached_property
    def _lines(self) -> list[str]:
        """The lines of `INCLUDE_FILE`, without comments."""
        try:
            data = (self._folder / INCLUDE_FILE).read_bytes()
        except OSError:
            return []
        is_wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))  # as PowerShell writes it
        text = data.decode("utf-16" if is_wide else "utf-8-sig", "replace")
        lines = map(str.lstrip, text.replace("\0", "").splitlines())
        return [line for line in lines if line and not line.startswith("#")]

    @functools.cached_property
    def _exclusions(self) -> Exclusions | None:
        patterns = [line[1:].lstrip() for line in self._lines if line.startswith("!")]
        return Exclusions(map(self._fold, patterns)) if patterns else None

    @functools.cached_property
    def _patterns(self) -> list[list[str]]:
        """The lines that ask for hidden files, split at their slashes."""
        return [_parts_of(line.rstrip().lstrip("/")) for line in self._lines if not line.startswith("!")]

    @functools.cached_property
    def _patterns_for_targets(self) -> list[list[str]]:
        """The patterns with their links followed, so that listing a link by its name asks for its target."""
        return [self._target_of("/".join(pattern)) for pattern in self._patterns]


def _parts_of(name: str) -> list[str]:
    return posixpath.normpath(name).split("/")


def _starts_with(parts: list[str], pattern: list[str]) -> bool:
    """Return whether a pattern matches a path, or a directory that contains it."""
    if len(parts) < len(pattern):
        return False
    for part, wanted in zip(parts, pattern, strict=False):
        # As in a shell, a wildcard does not match a leading dot. Otherwise `*` would ask for everything.
        if part.startswith(".") and not wanted.startswith("."):
            return False
        if not fnmatch.fnmatchcase(part, wanted):
            return False
    # Listing `data` does not ask for `data/.env`, whereas listing `.config` asks for all that it contains.
    is_hidden_folder = any(map(_is_hidden_part, parts[: len(pattern)]))
    return is_hidden_folder or not any(map(_is_hidden_part, parts[len(pattern) :]))


class Exclusions:
    """Some patterns. Unlike in git, a pattern or a path may start with ``../``, and a pattern with ``./``."""

    def __init__(self, lines: Iterable[str]) -> None:
        from pathspec import GitIgnoreSpec  # few projects have exclusions, and a worker never does

        # git decides about each directory as it does about a file, but with the patterns that end in a slash.
        self._for_files = GitIgnoreSpec([])
        self._for_folders = GitIgnoreSpec([])
        self._folders: dict[str, bool] = {}
        for line in lines:
            with contextlib.suppress(ValueError, re.error):  # as in git, an invalid pattern matches nothing
                spec = GitIgnoreSpec.from_lines([_pattern_of(line)])
                self._for_folders += spec
                if not line.rstrip().endswith("/"):
                    self._for_files += spec

    def match(self, name: str, *, is_folder: bool) -> bool:
        """Return whether a normalized relative path is excluded."""
        if not name.strip("./"):
            return False
        # As in git, nothing in an excluded directory can be included again.
        parent = name.rpartition("/")[0]
        if parent not in self._folders:
            self._folders[parent] = self.match(parent, is_folder=True)
        spec = self._for_folders if is_folder else self._for_files
        return self._folders[parent] or spec.match_file(name + _END)


def _pattern_of(line: str) -> str:
    """Return the pattern with which pathspec matches exactly the paths that a line names."""
    pattern = _TRAILING_SPACE.sub("", line).removesuffix("/")
    if pattern.startswith("./"):
        pattern = pattern[1:]
    if pattern.endswith("/**"):
        pattern += "/*"
    for name, characters in _CLASSES.items():
        pattern = pattern.replace(name, characters)
    return pattern + _END
