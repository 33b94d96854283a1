"""Match paths against patterns with the rules of ``.gitignore``: https://git-scm.com/docs/gitignore."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable
from typing import Final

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
