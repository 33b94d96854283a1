"""Reads the notebook and cell that submitted a job from its envelope. All of this is untrusted text."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from lakeshore.wire.envelope import Envelope

_SEARCHED_CHARACTERS: Final = 10_000
_LINE_CHARACTERS: Final = 200
_TELLS_LITTLE: Final = re.compile(r"\s|%|import\s|from\s|\W*$")
"""Matches lines that make poor titles: indented lines, magics, imports and lines without a word."""


@dataclass(frozen=True, slots=True)
class Origin:
    """Where a job was submitted from. Unknown fields are empty strings.

    Attributes
    ----------
    path : str
        The notebook's path, as reported by its host application.
    cell : str
        The cell's execution count.
    source : str
        The cell's source, starting with the magic line.
    folder : str
        The kernel's working directory.
    """

    path: str = ""
    cell: str = ""
    source: str = ""
    folder: str = ""

    @classmethod
    def of(cls, envelope: Envelope) -> Origin:
        """Read the origin of a job, ignoring fields that have an unexpected type."""
        table = envelope.cfg.get("origin")
        if type(table) is not dict:
            return cls()
        values = (table.get(name) for name in ("notebook", "cell", "source", "folder"))
        return cls(*(value if type(value) is str else "" for value in values))

    @property
    def notebook(self) -> str:
        """The notebook's file name."""
        return self.path.replace("\\", "/").rpartition("/")[2]

    def is_from(self, notebook: str | None, folder: str | None) -> bool:
        """Return whether the job is from this notebook. A kernel that has none is known by its directory."""
        return self.path == notebook if notebook else not self.path and self.folder == folder

    def title(self, call: str) -> str:
        """Return a job's title for listings. A bare name such as ``cell-3`` gets the first useful line."""
        body = self.source[:_SEARCHED_CHARACTERS].partition("\n")[2]
        if not call or call.endswith(")") or f"{call}(" in body:
            return call
        lines = [line for line in body.split("\n") if line.strip()]
        line = next((line for line in lines if not _TELLS_LITTLE.match(line)), lines[0] if lines else "")
        return f"{call}: {line.strip()[:_LINE_CHARACTERS]}" if line else call
