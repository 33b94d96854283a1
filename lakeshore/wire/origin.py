"""Reads the notebook and cell that submitted a job from its envelope. All of this is untrusted text."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import PureWindowsPath
from typing import Any, Final

from lakeshore.base import same_files
from lakeshore.wire.envelope import Envelope

_SEARCHED_CHARACTERS: Final = 10_000
_LINE_CHARACTERS: Final = 200
_TELLS_LITTLE: Final = re.compile(r"\s|%|import\s|from\s|\W*$")
"""Matches lines that make poor titles: indented lines, magics, imports and lines without a word."""
_WORD: Final = re.compile(r"\b[^\W\d]\w*")
_COMPARED_WORDS: Final = 500
_SIMILAR: Final = 0.7
"""The share of their words that two versions of a cell have in common. Numbers are not words."""
_VSCODE_CELL: Final = "vscode-notebook-cell:"
"""Starts the cell ids of VS Code. They count the cells of the open document, so they do not last."""


def is_submitted_call(cfg: Mapping[str, Any]) -> bool:
    """Return whether a job's options are those of ``%%lakeshore submit``, and not of `run` or the API."""
    origin = cfg.get("origin")
    return type(origin) is dict and "cell" in origin and "process" not in cfg


def is_submitted_cell(cfg: Mapping[str, Any]) -> bool:
    """Return whether a job's options are those of a whole cell of ``%%lakeshore submit``."""
    origin = cfg.get("origin")
    return type(origin) is dict and "variables" in origin and "process" in cfg


def has_own_process(cfg: Mapping[str, Any]) -> bool:
    """Return whether a job is such a cell, and needs nothing that only the process of `run` cells has."""
    return is_submitted_cell(cfg) and "holder" not in cfg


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
    cell_id : str
        The front end's id for the cell, which outlasts edits.
    machine : str
        Identifies the kernel's machine.
    process : str
        Identifies the kernel.
    variables : str
        The variables to which ``%%lakeshore submit`` assigned the job's id, separated by spaces.
    """

    path: str = ""
    cell: str = ""
    source: str = ""
    folder: str = ""
    cell_id: str = ""
    machine: str = ""
    process: str = ""
    variables: str = ""

    @classmethod
    def of(cls, envelope: Envelope) -> Origin:
        """Read the origin of a job, ignoring fields that have an unexpected type."""
        table = envelope.cfg.get("origin")
        if type(table) is not dict:
            return cls()
        return cls.of_table(table, envelope.cfg.get("process"))

    @classmethod
    def of_table(cls, table: Mapping[str, Any], process: object = None) -> Origin:
        """Read the ``origin`` and ``process`` options of a job."""
        names = ("notebook", "cell", "source", "folder", "cell_id", "machine")
        values = [*map(table.get, names), process, table.get("variables")]
        return cls(*(value if type(value) is str else "" for value in values))

    @property
    def notebook(self) -> str:
        """The notebook's file name."""
        return self.path.replace("\\", "/").rpartition("/")[2]

    def is_from(self, notebook: str | None, folder: str | None) -> bool:
        """Return whether the job is from this notebook. A kernel that has none is known by its directory."""
        return self.path == notebook if notebook else not self.path and self.folder == folder

    def is_same_cell(self, other: Origin) -> bool:
        """Return whether two jobs come from one cell, which may have been edited in between.

        The front end's ids decide. Without lasting ids, similar code counts as the same cell. That is an
        estimate, so it must not decide whether a job is reused.
        """
        import difflib  # a worker does not need it

        if not self._is_same_notebook(other):
            return False
        if self.cell_id and other.cell_id:
            is_same_kernel = bool(self.process) and self.process == other.process
            if is_same_kernel or not self.cell_id.startswith(_VSCODE_CELL):
                return self.cell_id == other.cell_id
        ours = self._words()
        theirs = other._words()
        if not ours or not theirs:
            return False
        return difflib.SequenceMatcher(None, ours, theirs, autojunk=False).ratio() >= _SIMILAR

    def _is_same_notebook(self, other: Origin) -> bool:
        if self.path != other.path or not same_files.are_same(self.machine, other.machine):
            return False
        # An absolute path identifies a notebook even after `%cd`. This class reads both kinds of path.
        return bool(PureWindowsPath(self.path).root) or self.folder == other.folder

    def _words(self) -> list[str]:
        code = self.source[:_SEARCHED_CHARACTERS]
        if code.startswith("%%lakeshore"):
            code = code.partition("\n")[2]
        return _WORD.findall(code)[:_COMPARED_WORDS]

    def title(self, call: str) -> str:
        """Return a job's title for listings. A bare name such as ``cell-3`` gets the first useful line."""
        from lakeshore.base.credentials import masked_text  # a worker does not need its patterns

        body = self.source[:_SEARCHED_CHARACTERS].partition("\n")[2]
        if not call or call.endswith(")") or f"{call}(" in body:
            return call
        lines = [line for line in body.split("\n") if line.strip()]
        line = next((line for line in lines if not _TELLS_LITTLE.match(line)), lines[0] if lines else "")
        return f"{call}: {masked_text(line.strip())[:_LINE_CHARACTERS]}" if line else call
