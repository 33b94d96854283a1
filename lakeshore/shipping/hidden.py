"""The rule that no hidden file leaves this machine unless the user asks for it.

A file is hidden if its name, or that of a directory above it, starts with a dot. A symbolic link is hidden
if its target is. Only the part of a path below the project counts, so a project may itself be in a hidden
directory. The user asks for a hidden file by listing it in the project's `INCLUDE_FILE`.
"""

from __future__ import annotations

import fnmatch
import functools
import os
import posixpath
from pathlib import Path, PurePath
from typing import Final, NamedTuple

from lakeshore.text import some

INCLUDE_FILE: Final = ".lakeshoreinclude"
CLUTTER: Final = frozenset({".DS_Store", ".git", ".ipynb_checkpoints", ".venv", "__pycache__"})
"""Hidden names that tools create, and that code mentions only to skip them. They stay without a warning."""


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


class _Rule(NamedTuple):
    """A pattern of `INCLUDE_FILE`, split at its slashes. An exception is a line that starts with ``!``."""

    pattern: list[str]
    is_exception: bool


class HiddenFiles:
    """The hidden files of the project in `folder`. All names are relative to it, with forward slashes.

    With `excludes_any`, an exception in `INCLUDE_FILE` also withholds a file whose name is not hidden.
    """

    def __init__(self, folder: Path, *, excludes_any: bool = False) -> None:
        self._folder = folder
        self._excludes_any = excludes_any

    def excludes(self, name: str) -> bool:
        """Return whether the user has asked that a path stays on this machine."""
        return self._excludes_any and bool(self._rules) and _has_exception(_parts_of(name), self._rules)

    def withholds(self, name: str) -> bool:
        """Return whether a file or directory must stay on this machine."""
        if self.excludes(name):
            return True
        if is_hidden(name) and not _is_selected(_parts_of(name), self._rules):
            return True
        if self.leads_to_hidden(name):
            # The target itself must be asked for. Listing a directory does not ask for those of its links.
            return not _is_selected(self._target_of(name), self._rules_for_targets)
        return False

    def leads_to_hidden(self, name: str) -> bool:
        """Return whether a path is hidden once all links are followed. The path may be absolute."""
        return any(map(_is_hidden_part, self._target_of(name)))

    def _target_of(self, name: str) -> list[str]:
        """Return the parts of a path once all links are followed, relative to the project."""
        target = PurePath(os.path.realpath(self._folder / name)).parts
        n_shared = len(os.path.commonprefix([target, self._real_parts]))  # noqa: RUF071 - of parts
        n_upward = len(self._real_parts) - n_shared
        return [".."] * n_upward + list(target[n_shared:])

    @functools.cached_property
    def _real_parts(self) -> tuple[str, ...]:
        return PurePath(os.path.realpath(self._folder)).parts

    @functools.cached_property
    def _rules(self) -> list[_Rule]:
        """The lines of `INCLUDE_FILE`."""
        try:
            text = (self._folder / INCLUDE_FILE).read_text("utf-8-sig", "replace")
        except OSError:
            return []
        rules = []
        for line in map(str.strip, text.replace("\0", "").splitlines()):
            if line and not line.startswith("#"):
                pattern = _parts_of(line.removeprefix("!").lstrip("/"))
                rules.append(_Rule(pattern, is_exception=line.startswith("!")))
        return rules

    @functools.cached_property
    def _rules_for_targets(self) -> list[_Rule]:
        """The rules with their links followed, so that listing a link by its name asks for its target."""
        return [rule._replace(pattern=self._target_of("/".join(rule.pattern))) for rule in self._rules]


def _parts_of(name: str) -> list[str]:
    return posixpath.normpath(name).split("/")


def _is_selected(parts: list[str], rules: list[_Rule]) -> bool:
    """Return whether a rule asks for a path, and no exception covers it."""
    if _has_exception(parts, rules):
        return False
    return any(not rule.is_exception and _starts_with(parts, rule.pattern) for rule in rules)


def _has_exception(parts: list[str], rules: list[_Rule]) -> bool:
    return any(rule.is_exception and _is_excepted(parts, rule.pattern) for rule in rules)


def _is_excepted(parts: list[str], pattern: list[str]) -> bool:
    """Return whether a pattern matches a path or a directory above it. Here, a wildcard matches any name."""
    if len(parts) < len(pattern):
        return False
    return all(map(fnmatch.fnmatchcase, parts, pattern))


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
