"""`KeyFiles`: remember which file a credential came from, so that the next process can read it there."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import Any, Final, TypedDict

from lakeshore.cells.clients import credentials, search
from lakeshore.shipping.credentials import may_be_credential
from lakeshore.tracking import accesses

_MOST_BYTES: Final = 32 * 1024
_MOST_FILES: Final = 100
"""How many files of each cell are examined, since a data set may have millions."""
_MOST_KEYS: Final = 40
"""The limit for one file, since each digest is slow."""
_SETTING: Final = re.compile(r"""(?<![\w-])([\w-]++)["']? *[=:] *["']?(?!=)([^\s"',]+)""")
_OPAQUE: Final = re.compile(r"(?<![\w+/-])(?=[\w+/-]*\d)[\w+/-]*[A-Za-z0-9]{16}[\w+/-]*")


class Origin(TypedDict):
    """Where a file had a credential, and the `credentials.digest_of` that."""

    path: str
    start: int
    length: int
    digest: str


class KeyFiles:
    """The small text files that cells have read.

    Attributes
    ----------
    certain : set of str
        The credentials in the files that are named like ``.env`` or ``key.txt``.
    likely : set of str
        Their other opaque words. These may be data, so no variable is left out because of them.
    """

    def __init__(self) -> None:
        self.certain: set[str] = set()
        self.likely: set[str] = set()
        self._contents: dict[str, str] = {}
        self._n_files = 0
        self._watch = contextlib.ExitStack()

    def begin_cell(self) -> None:
        """Examine the next files that are opened."""
        self._n_files = 0
        self._watch.close()
        self._watch.enter_context(accesses.watching_events(self._on_event))

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open" or isinstance(arguments[0], int) or accesses.is_in_background():
            return
        path = os.fsdecode(arguments[0])
        if accesses.is_in_packages(path) or path.endswith((".py", ".pyc")):
            return
        self._n_files += 1
        if self._n_files > _MOST_FILES:
            self._watch.close()
        elif "read" in accesses.accesses_of(arguments[2]):
            self._examine(Path(path).absolute())

    def _examine(self, path: Path) -> str:
        """Note the keys in a file, and return its text."""
        content = self._contents[str(path)] = _read(path)
        if may_be_credential(path.name) or path.name.startswith(".env"):
            settings = _SETTING.findall(content) or [("password", content.strip())]
            self.certain.update([text for name, text in settings if search.is_key(name, text)][:_MOST_KEYS])
            self.likely.update(_OPAQUE.findall(content.replace("\\n", "\n"))[:_MOST_KEYS])
        return content

    def origin_of(self, text: str) -> Origin | None:
        """Return where a file that was read still has a text, or None."""
        for path, content in self._contents.copy().items():
            if text in content and (start := _read(Path(path)).find(text)) >= 0:
                return Origin(path=path, start=start, length=len(text), digest=credentials.digest_of(text))
        return None

    def read_again(self, origin: Origin) -> str | None:
        """Return a credential, or None if its file no longer has it. Other lines may have been edited."""
        content = self._examine(Path(origin["path"]))
        words = re.finditer(rf"(?s)(?<![\w-])(?=.{{{origin['length']}}}(?![\w-]))", content)
        nearest = sorted((word.start() for word in words), key=lambda start: abs(start - origin["start"]))
        texts = (content[start:][: origin["length"]] for start in [origin["start"], *nearest[:_MOST_KEYS]])
        return next((text for text in texts if credentials.digest_of(text) == origin["digest"]), None)


def _read(path: Path) -> str:
    """Return the text of a small file, or an empty string."""
    with accesses.unobserved(), contextlib.suppress(OSError, ValueError):
        if path.is_file() and 0 < path.stat().st_size <= _MOST_BYTES:
            return path.read_text(encoding="utf-8")
    return ""
