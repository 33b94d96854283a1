"""Match paths against patterns with the rules of ``.gitignore``: https://git-scm.com/docs/gitignore."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable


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
            with contextlib.suppress(ValueError):  # as in git, an invalid pattern matches nothing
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
