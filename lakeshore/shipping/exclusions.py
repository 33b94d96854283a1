"""Match paths against patterns with the rules of ``.gitignore``: https://git-scm.com/docs/gitignore."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable
from typing import Final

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
            pattern = line[1:] if line.startswith("./") else line
            for name, characters in _CLASSES.items():
                pattern = pattern.replace(name, characters)
            with contextlib.suppress(ValueError, re.error):  # as in git, an invalid pattern matches nothing
                if pattern.rstrip().endswith("/"):
                    pattern = pattern.rstrip().removesuffix("/")
                else:
                    self._for_files += GitIgnoreSpec.from_lines([pattern])
                self._for_folders += GitIgnoreSpec.from_lines([pattern])

    def match(self, name: str, *, is_folder: bool) -> bool:
        """Return whether a normalized relative path is excluded."""
        if not name.strip("./"):
            return False
        # As in git, nothing in an excluded directory can be included again.
        parent = name.rpartition("/")[0]
        if parent not in self._folders:
            self._folders[parent] = self.match(parent, is_folder=True)
        spec = self._for_folders if is_folder else self._for_files
        return self._folders[parent] or spec.match_file(name)
