"""The notebook and the cell that submitted a job, as its envelope records them: a user's text."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from lakeshore.wire.envelope import Envelope

_SEARCHED_CHARACTERS: Final = 10_000
_LINE_CHARACTERS: Final = 200
_TELLS_LITTLE: Final = re.compile(r"\s|%|import\s|from\s|\W*$")
"""Lines that are indented, magics, imports, or without a word."""


@dataclass(frozen=True, slots=True)
class Origin:
    """Where a job was written; a text is empty where that is not known.

    Attributes
    ----------
    path : str
        The notebook's, as its host names it.
    cell : str
        The cell's execution count.
    source : str
        The cell, beginning with the line of the magic.
    folder : str
        The kernel's working directory.
    """

    path: str = ""
    cell: str = ""
    source: str = ""
    folder: str = ""

    @classmethod
    def of(cls, envelope: Envelope) -> Origin:
        """Read the origin of a job, without what another program wrote in another form."""
        table = envelope.cfg.get("origin")
        if type(table) is not dict:
            return cls()
        values = (table.get(name) for name in ("notebook", "cell", "source", "folder"))
        return cls(*(value if type(value) is str else "" for value in values))

    @property
    def notebook(self) -> str:
        """The notebook's file name."""
        return self.path.replace("\\", "/").rpartition("/")[2]

    def title(self, call: str) -> str:
        """Return a job's call for a list; a bare name such as ``cell-3`` gets the first telling line."""
        body = self.source[:_SEARCHED_CHARACTERS].partition("\n")[2]
        if not call or call.endswith(")") or f"{call}(" in body:
            return call
        lines = [line for line in body.split("\n") if line.strip()]
        line = next((line for line in lines if not _TELLS_LITTLE.match(line)), lines[0] if lines else "")
        return f"{call}: {line.strip()[:_LINE_CHARACTERS]}" if line else call
