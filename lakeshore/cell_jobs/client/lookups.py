"""Guess the variables that a cell looks up by name while it runs, and explain the lookups that have failed.

A guess only decides what is sent. The job records what it has used (`lakeshore.cells.lookups`).
"""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Container, Iterable, Mapping
from itertools import islice
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, Final

from lakeshore.analysis import dynamic, named_in_text
from lakeshore.analysis.object_graph import is_text, reachable
from lakeshore.analysis.parsing import WORD, compile_source
from lakeshore.analysis.primitives import ATOMS, PLAIN_TYPES
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.file_names import is_usable_path
from lakeshore.cell_jobs.client.code import Code
from lakeshore.cell_jobs.reuse.earlier_cells import Earlier
from lakeshore.cells.request import Cell
from lakeshore.functions.source import written_annotations
from lakeshore.shipping.hidden import HiddenFiles
from lakeshore.shipping.named_paths import PathSearch

_MOST_OBJECTS: Final = 300
_MOST_CHARACTERS: Final = 50_000
"""How much of each variable is searched for strings. The rest of a large variable is taken for data."""
_MARKED: Final = re.compile(r"(?<![^\s(\[=<>,~&|*+-])@([^\W\d]\w*)")
"""A variable in a query of pandas, unlike the host in an address."""
_NOT_FOUND: Final = re.compile(r"not (found|defined|exist)|can't get attribute", re.IGNORECASE)
_WHOLE_WORD: Final = re.compile(r"(?<![\w./])[^\W\d]\w*(?![\w./])")


class Guesses:
    """The strings and the code that a cell can reach, and the variables that they point to.

    Attributes
    ----------
    texts : set of str
        The strings.
    has_queries : bool
        Whether `tables` has found SQL.
    """

    def __init__(self, code: Code, variables: Mapping[str, Any]) -> None:
        self.has_queries = False
        self._variables = variables
        self.texts = set(code.texts)
        self._codes = {code.compiled, *filter(None, map(compile_source, code.inner))}
        self._notebook_codes = set(self._codes)  # the others are from the user's modules
        self._words = code.mentions | named_in_text.annotated_in(code.tree)
        self._searched: set[str] = set()
        self._files: set[str] = set()

    def add(self, names: Iterable[str], codes: Iterable[CodeType], texts: Iterable[str]) -> None:
        """Add variables that are sent, and the code and the strings of the functions in them."""
        self._codes.update(codes)
        self._notebook_codes.update(codes)
        self.texts.update(texts)
        for name in (self._variables.keys() - self._searched).intersection(names):
            self._searched.add(name)
            with contextlib.suppress(Exception):  # a user's object may raise anything
                self._search(self._variables[name])

    def _search(self, value: object) -> None:
        room = _MOST_CHARACTERS
        for part in islice(reachable([value]), _MOST_OBJECTS):
            if is_text(part):
                text = str(part)
                if len(text) <= room:
                    room -= len(text)
                    self.texts.add(text)
            elif type(part) is CodeType:
                self._codes.add(part)
            elif _is_definition(part):
                for annotation in written_annotations(part):
                    self._words.update(WORD.findall(_quoted_in(annotation)))

    def tables(self) -> set[str]:
        """Return the variables that SQL reads. They count as used, since polars lists all variables."""
        if any(text.endswith(".sql") for text in self.texts):
            self._add_sql_files()
        data = {name for name, value in self._variables.items() if _may_be_table(value)}
        tables = named_in_text.tables_in(self.texts, data)
        self.has_queries = tables is not None
        return tables or set()

    def needed_tables(self) -> set[str]:
        """Return the `tables` without containers of credentials, which only have the name of a table."""
        values = {name: self._variables.get(name) for name in self.tables()}
        plain = {name: value for name, value in values.items() if type(value) in PLAIN_TYPES}
        return values.keys() - {name for name, value in plain.items() if is_possible_credential(name, value)}

    def _add_sql_files(self) -> None:
        folder = Path.cwd()
        search = PathSearch(folder, HiddenFiles(folder))
        search.add({text for text in self.texts if is_usable_path(text)})
        found = search.found
        for file in found.files.union(found.absolute, *found.files_by_group().values()) - self._files:
            self._files.add(file)
            if file.endswith(".sql"):
                with (
                    contextlib.suppress(OSError),
                    Path(file).open(encoding="utf-8", errors="replace") as opened,
                ):
                    self.texts.add(opened.read(_MOST_CHARACTERS))

    def evaluated(self) -> set[str]:
        """Return the variables in expressions, formulas, annotations and the arguments of magics."""
        return self._words | named_in_text.evaluated_in(self.texts, self._variables)

    def definitions(self) -> set[str]:
        """Return the notebook's classes and functions if the cell may load a pickle, which has only names."""
        if not any(map(dynamic.may_unpickle, self._codes)):
            return set()
        return {name for name, value in self._variables.items() if _is_definition(value)}

    def named_among(self, ids: Container[int]) -> set[str]:
        """Return the classes and functions with these ids. The job needs their names to pickle them."""
        return {name for name, value in self._variables.items() if id(value) in ids and _is_definition(value)}

    def marked(self) -> set[str]:
        """Return the variables that a string marks, as in ``"id in @wanted"``. They are no mere guess."""
        return {name for text in self.texts if "@" in text for name in _MARKED.findall(text)}

    @property
    def reaches_namespace(self) -> bool:
        """Whether code takes the notebook's namespace, from which it can get any variable."""
        has_module = any(self._variables.get(name) is sys.modules["__main__"] for name in self._searched)
        if has_module or any(map(dynamic.reaches_own_module, self._notebook_codes)):
            return True
        return any(map(dynamic.reaches_notebook, self._codes))

    @property
    def lists_namespace(self) -> bool:
        """Whether that code may also use variables without looking up their names."""
        return any(map(dynamic.may_list_names, self._codes))


def _is_definition(value: Any) -> bool:
    """Return whether a value is a class or a function that the notebook has defined."""
    kind = type(value)
    if issubclass(kind, type):
        return bool(vars(value).get("__module__") == "__main__")
    return kind is FunctionType and value.__module__ == "__main__"


def _may_be_table(value: object) -> bool:
    return type(value) not in ATOMS and not _is_definition(value)


def _quoted_in(annotation: object) -> str:
    """Return the text that remains to be evaluated in an annotation such as ``list["Node"]``."""
    if type(annotation) is str:
        return annotation
    return " ".join(re.findall(r"'(.*?)'", repr(annotation))) if hasattr(annotation, "__args__") else ""


def outdated_spares(earlier: Earlier, cell: Cell, namespace: Mapping[str, Any]) -> frozenset[str]:
    """Return the variables that a reused job has not used, and whose objects must not stand for the job's."""
    old = earlier.cell["identity"]["variables"]
    new = cell["identity"]["variables"]
    differing = {name for name in old.keys() & new.keys() if old[name]["content"] != new[name]["content"]}
    if differing <= earlier.unused and all(_is_definition(namespace.get(name)) for name in differing):
        return frozenset()  # nothing is restored, and no result refers to them
    return frozenset(differing & earlier.unused)


def named_by(error: BaseException) -> list[str]:
    """Return the words of an error that says that a name was not found."""
    with contextlib.suppress(Exception):  # a user's ``__str__`` may raise anything
        text = str(error).partition("\n")[0]
        if isinstance(error, NameError):  # a pickle drops its attribute `name`
            return re.findall(r"'(\w+)'", text)[:1]
        if _NOT_FOUND.search(text) and not isinstance(error, (OSError, LookupError)):
            return _WHOLE_WORD.findall(text)
    return []


def not_sent(name: str, left: Mapping[str, str]) -> str:
    """Return the sentence about a variable that the job has looked for in vain."""
    why = left.get(name, "the cell does not refer to it by name. Mention it in the cell")
    return f"`{name}` was not sent to the worker: {why}"
