"""Finds what may have happened to a module between its import and its record.

A module is recorded after the statement that imports it. If the notebook has imported it before loading the
extension, the record is later than that, and a script's modules are recorded only when it submits a call. A
value then counts as imported only if the code that has run meanwhile does not use it.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import linecache
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

from lakeshore.analysis.code_lines import line_numbers
from lakeshore.analysis.modules import namespace_of
from lakeshore.analysis.parsing import parse_cell, parse_source
from lakeshore.tracking import accesses

_MAGICS: Final = frozenset({"run_cell_magic", "run_line_magic"})
_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)

_statement: CodeType | None = None
_has_statements = False


def begin_statement(code: CodeType) -> None:
    """Announce a statement of the notebook, after the modules of earlier statements have been recorded."""
    global _statement, _has_statements
    _statement = code
    _has_statements = True


def end_statement() -> None:
    """Announce that the modules of the last statement have been recorded."""
    global _statement
    _statement = None


@dataclass(slots=True)
class Uses:
    """The names of the variables and attributes that some code uses.

    Attributes
    ----------
    written : set of str
        The names in the targets of its assignments, such as ``lab`` and ``CFG`` in ``lab.CFG["lr"] = 1``.
    """

    mentioned: set[str] = field(default_factory=set)
    written: set[str] = field(default_factory=set)
    called: set[str] = field(default_factory=set)

    def add(self, other: Uses) -> None:
        """Add the uses of further code."""
        self.mentioned |= other.mentioned
        self.written |= other.written
        self.called |= other.called


class Gap:
    """The code that may have run since an import. Create it together with the record of the module."""

    def __init__(self) -> None:
        self._statement = _statement
        self._cells: tuple[str, ...] = ()
        self._running: frozenset[str] = frozenset()
        self._uses: Uses | None = None
        if not _has_statements:
            self._cells = _history() or (_script(),)
            self._running = frozenset() if _history() else _functions_on(sys._getframe())

    def uses(self, sources: Iterable[bytes]) -> Uses:
        """Return the uses of that code, and of what it calls in the notebook and in these modules."""
        if self._uses is None:
            cells = self._cells if self._statement is None else (_text_of(self._statement),)
            self._uses = _uses_of(cells, self._running, (*_history(), *sources))
        return self._uses


def uses_so_far(sources: Iterable[bytes]) -> Uses:
    """Return the uses of all cells or of the script, and of what they call there and in these modules."""
    return _uses_of(_history() or (_script(),), frozenset(), tuple(sources))


@functools.lru_cache(maxsize=4)  # the modules of a package have the same gap
def _uses_of(cells: tuple[str, ...], running: frozenset[str], sources: tuple[str | bytes, ...]) -> Uses:
    uses = Uses(called=set(running))
    for cell in cells:
        uses.add(_read(cell).top)
    _follow_calls(uses, [*cells, *sources])
    return uses


def _history() -> tuple[str, ...]:
    """Return the cells that the notebook has run, with their magics as calls."""
    cells = namespace_of(sys.modules.get("__main__")).get("_ih")
    return tuple(cells) if type(cells) is list else ()


def _script() -> str:
    file = namespace_of(sys.modules.get("__main__")).get("__file__")
    if type(file) is str:
        return _content_of(file)
    return sys.orig_argv[-len(sys.argv)] if sys.argv[:1] == ["-c"] else ""


@functools.lru_cache(maxsize=8)
@accesses.unobserved()
def _content_of(file: str) -> str:
    with contextlib.suppress(OSError, ValueError):
        return Path(file).read_text("utf-8", "replace")
    return ""


def _functions_on(frame: FrameType | None) -> frozenset[str]:
    """Return the names of the running functions. A library may have called one, as Hydra calls ``main``."""
    names = set()
    while frame is not None:
        if not str(frame.f_globals.get("__name__")).startswith("lakeshore."):
            names.add(frame.f_code.co_name)
        frame = frame.f_back
    return frozenset(names)


@functools.lru_cache(maxsize=4)
def _text_of(statement: CodeType) -> str:
    lines = linecache.getlines(statement.co_filename)
    numbers = line_numbers(statement)
    tree = parse_cell("".join(lines))
    nodes = [] if tree is None else tree.body
    return "\n".join(ast.unparse(node) for node in nodes if _covers(node, numbers))


def _covers(node: ast.stmt, lines: set[int]) -> bool:
    return any(node.lineno <= line <= (node.end_lineno or node.lineno) for line in lines)


def _follow_calls(uses: Uses, sources: list[str | bytes]) -> None:
    """Add the uses of each definition that has the name of a called function."""
    followed: set[str] = set()
    while names := uses.called - followed:
        followed |= names
        for source in sources:
            text = source if isinstance(source, str) else source.decode("latin-1")
            if any(f"def {name}(" in text or f"class {name}" in text for name in names):  # parsing is slow
                definitions = _read(source).definitions
                for name in names & definitions.keys():
                    uses.add(definitions[name])


@functools.lru_cache(maxsize=1024)
def _read(source: str | bytes) -> _Source:
    found = _Source()
    found.add(parse_cell(source) if isinstance(source, str) else parse_source(source), found.top)
    return found


class _Source:
    """The uses of a source's top level, and those of its functions and classes by their names."""

    def __init__(self) -> None:
        self.top = Uses()
        self.definitions: dict[str, Uses] = {}

    def add(self, tree: ast.AST | None, uses: Uses) -> None:
        """Add code that runs at once to `uses`."""
        nodes = [] if tree is None else [tree]
        variables: set[str] = set()  # assigning any other name leaves the globals of a module as they are
        for node in nodes:  # the list grows in this loop
            if isinstance(node, _FUNCTIONS) and node is not tree:
                self.add(node, self.definitions.setdefault(node.name, Uses()))
                continue
            nodes += ast.iter_child_nodes(node)
            match node:
                case ast.ClassDef(name=name):
                    self.definitions.setdefault(name, Uses()).called.update(("__init__", "__post_init__"))
                case ast.Global(names=names):
                    variables.update(names)
                case ast.Name(id=name, ctx=ast.Load()) | ast.Attribute(attr=name, ctx=ast.Load()):
                    uses.mentioned.add(name)
                case ast.Attribute() | ast.Subscript(ctx=ast.Store() | ast.Del()):
                    uses.written.update(_names_in(node))
                case ast.AugAssign(target=ast.Name(id=name)):  # it may change an imported array in place
                    uses.mentioned.add(name)
                case ast.alias(name=name, asname=str()):
                    uses.mentioned.add(name)
                case ast.Constant(value=str(text)) if text.isidentifier():  # as in `getattr`
                    uses.mentioned.add(text)
                case ast.Call():
                    self._add_call(node, uses)
        stored = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
        uses.written |= stored & variables

    def _add_call(self, call: ast.Call, uses: Uses) -> None:
        name = next(_names_in(call.func), "")
        uses.called.add(name)
        values = [each.value for each in call.args if isinstance(each, ast.Constant)]
        texts = [each for each in values if isinstance(each, str)]
        if name == "setattr":
            uses.written.update(texts)
        elif name in _MAGICS and texts[:1] == ["lakeshore"]:
            tree = parse_cell(texts[-1]) if texts[1:] and texts[1].startswith("submit") else None
            self.add(tree and ast.Module(tree.body[:-1], []), uses)  # any other code runs in a job
        elif name in _MAGICS and texts[:1] == ["run"]:
            for word in texts[-1].split():
                self.add(parse_source(_content_of(word)) if word.endswith(".py") else None, uses)
        elif name in _MAGICS or name == "exec":
            for text in texts:
                self.add(parse_cell(text), uses)


def _names_in(node: ast.expr) -> Iterator[str]:
    """Yield the names in an expression such as ``lab.CFG["model"].width``, from right to left."""
    while isinstance(node, (ast.Attribute, ast.Subscript)):
        if isinstance(node, ast.Attribute):
            yield node.attr
        node = node.value
    if isinstance(node, ast.Name):
        yield node.id
