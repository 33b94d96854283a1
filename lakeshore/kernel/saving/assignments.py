"""`Assignments`: the statement that has made each variable, with which a user can make a lost one again."""

from __future__ import annotations

import textwrap
from collections.abc import Awaitable, Iterable, Mapping
from types import CodeType
from typing import Any, Final

from lakeshore.analysis import bytecode, syntax
from lakeshore.base.patching import tolerating
from lakeshore.cells.request import CellSource
from lakeshore.kernel.saving.head import MADE_WITH
from lakeshore.kernel.saving.small_values import identities

_MOST_CHARACTERS: Final = 1000


class Assignments:
    """Compares the namespace around each statement, so that a failed or skipped assignment does not count.

    Attributes
    ----------
    sentences : dict
        For the name of each variable, the sentences that quote its statements.
    """

    def __init__(self, namespace: dict[str, Any], cells: Mapping[str, CellSource]) -> None:
        self.sentences: dict[str, str] = {}
        self._namespace = namespace
        self._cells = cells
        self._before: dict[str, int] = {}

    def _ids(self) -> dict[str, int]:
        """Identify the values without keeping them alive."""
        variables = self._namespace.copy()
        return dict(zip(variables, identities(variables.values()), strict=True))

    async def recording(self, code: CodeType, statement: Awaitable[Any]) -> Any:
        """Run a statement that was compiled to `code`."""
        self._before = self._ids()
        try:
            return await statement
        finally:
            with tolerating("record the assignments of a statement"):
                before = self._before
                assigned = [name for name, identity in self._ids().items() if before.get(name) != identity]
                sentence = self._sentence_for(code) if assigned else ""
                self.sentences |= {name: self._needed_by(code, name) + sentence for name in assigned}

    def _needed_by(self, code: CodeType, name: str) -> str:
        """Return the earlier sentences for a statement such as ``x = x.filter(...)``, up to a limit."""
        earlier = self.sentences.get(name, "")
        is_needed = name in bytecode.global_uses(code).now and 0 < len(earlier) < _MOST_CHARACTERS
        return earlier + ("\n    " if "\n" in earlier else ". ") if is_needed else ""

    def _sentence_for(self, code: CodeType) -> str:
        cell = self._cells.get(code.co_filename)
        trees = syntax.statements_of(code)
        if cell is None or not trees:
            return ""
        text = syntax.source_of(trees[-1], cell.text.splitlines(keepends=True))
        if len(text) > _MOST_CHARACTERS:
            return f"Cell [{cell.number}] {MADE_WITH} its statement at line {trees[-1].lineno}"
        quoted = ":\n" + textwrap.indent(text, 6 * " ") if "\n" in text else f" `{text}`"
        return f"Cell [{cell.number}] {MADE_WITH}{quoted}"

    def restore(self, saved: Mapping[str, str], names: Iterable[str]) -> None:
        """Take the sentences of loaded variables from their save, instead of from the running statement."""
        self.sentences |= {name: saved.get(name, "") for name in names}
        self._before = self._ids()
