"""Finds the variables that a cell uses once IPython has transformed it, including those in its magics."""

from __future__ import annotations

import ast
import re
from collections.abc import Callable
from typing import Final, NamedTuple

from lakeshore.analysis.dynamic import REACHES_NAMES, RUNS_TEXT
from lakeshore.analysis.name_flow import free_names, required_names
from lakeshore.analysis.parsing import WORD
from lakeshore.analysis.scopes import bindings, loads, names_in

_LISTING_MAGICS: Final = frozenset({"who", "whos", "who_ls"})
_CODE_MAGICS: Final = frozenset({"time", "timeit", "prun", "capture"})
_OPTIONS: Final = re.compile(r"^(\s*(-[nrps]\s*\d+|--?[a-z][\w-]*)(?=\s|$))*\s*")
"""The options of a timer, which precede the statement that it runs."""
_EXPANDED: Final = re.compile(r"\{([^{}]+)\}|\$([^\W\d]\w*)")


class Magic(NamedTuple):
    """A magic, or a shell command if `name` is empty. `line` is the number of its line."""

    name: str
    arguments: str
    body: str
    line: int

    @property
    def reads_any(self) -> bool:
        """Whether it can read variables that it does not name."""
        if self.name == "run":
            return "-i" in self.arguments.split()
        return self.name in _LISTING_MAGICS

    def python_texts(self) -> list[str]:
        """Return what may be Python in it: what a timer runs, or what ``{...}`` and ``$name`` expand."""
        if self.name == "capture":
            return [self.body]
        if self.name in _CODE_MAGICS:
            return [f"{_OPTIONS.sub('', self.arguments)}\n{self.body}"]
        return [expression or name for expression, name in _EXPANDED.findall(self.arguments)]


class CellNames:
    """The variables that a cell uses.

    Parameters
    ----------
    tree : ast.Module
        The cell, in which IPython has replaced each magic by a call.
    parse : callable
        Transforms and parses the Python code within a magic in the same way. Returns None if it is invalid.
    flags : int
        Compiler flags of the active `__future__` features.

    Attributes
    ----------
    reads : dict
        The names that the cell may read before it assigns them, each with its line number.
    mentions : set of str
        The words in the arguments of its magics, which may name variables.
    deletes : set of str
        Names that it only deletes.
    reads_any : bool
        Whether it can read variables that it does not name.
    own : set of str
        Names that it assigns and does not require. An earlier run of the cell may have defined them.
    magics : list of Magic
        Its magics and shell commands, including those within other magics.
    inner : list of ast.Module
        The Python code within its magics, such as ``%%time``.
    """

    def __init__(self, tree: ast.Module, parse: Callable[[str], ast.Module | None], flags: int) -> None:
        self.reads: dict[str, int] = {}
        self.mentions: set[str] = set()
        self.reads_any = False
        self.magics: list[Magic] = []
        self.inner: list[ast.Module] = []
        self._parse = parse
        self._flags = flags
        self._loaded: set[str] = set()
        self._add_tree(tree)
        for each in self.inner:  # nested magics extend the list while this loop runs
            self._add_tree(each)
        self.deletes = names_in([tree], ast.Del) - self._loaded
        for name in self.deletes:
            self.reads.pop(name, None)
        self.own = self._own_names(tree)

    def _own_names(self, tree: ast.Module) -> set[str]:
        if self.reads_any or "NameError" in self._loaded:  # the cell may check whether they exist
            return set()
        bound = {name for each in (tree, *self.inner) for name in bindings(each)}
        return bound - required_names(tree, flags=self._flags).keys()

    def _add_tree(self, tree: ast.Module) -> None:
        self._add_reads(free_names(tree, flags=self._flags))
        self._loaded |= loads(tree)
        for node in ast.walk(tree):
            match node:
                case ast.Global(names=names):
                    self._add_reads(dict.fromkeys(names, node.lineno))
                case ast.AugAssign(target=ast.Name(id=name)):
                    self._loaded.add(name)
                case ast.Attribute(attr="user_ns") | ast.alias(name="__main__"):
                    self.reads_any = True
                case ast.Call():
                    self._add_call(node)

    def _add_reads(self, lines: dict[str, int]) -> None:
        # A known name keeps its line, and new names come first. Stored digests depend on this order.
        self.reads = lines | self.reads

    def _add_call(self, call: ast.Call) -> None:
        magic = magic_of(call)
        if magic is None:
            self.reads_any |= _reads_any(call)
            return
        self.magics.append(magic)
        self.reads_any |= magic.reads_any
        parsed = map(self._parse, magic.python_texts())
        trees = [tree for tree in parsed if tree is not None]
        self.inner += trees
        is_understood = bool(trees) and magic.name in _CODE_MAGICS
        if magic.name and not is_understood:  # any word of another magic may name a variable
            self.mentions.update(WORD.findall(f"{magic.arguments} {magic.body}"))


def _strings(nodes: list[ast.expr]) -> list[str]:
    return [node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]


def magic_of(call: ast.Call) -> Magic | None:
    """Return the magic or shell command that IPython has transformed into this call, or None."""
    match call.func:
        case ast.Attribute(value=ast.Call(func=ast.Name(id="get_ipython")), attr=method):
            texts = _strings(call.args)
            if method in ("system", "getoutput") and len(texts) == 1:
                return Magic("", texts[0], "", call.lineno)
            if method in ("run_line_magic", "run_cell_magic") and len(texts) >= 2:
                return Magic(texts[0], texts[1], "".join(texts[2:]), call.lineno)
    return None


def timed_body(tree: ast.Module) -> ast.Constant | None:
    """Return the text of a cell that is entirely under ``%%time`` or ``%%capture``, or None."""
    match tree.body:
        case [ast.Expr(value=ast.Call(args=[_, _, ast.Constant(value=str()) as body]) as call)]:
            magic = magic_of(call)
            if magic is not None and magic.name in ("time", "capture"):
                return body
    return None


def _reads_any(call: ast.Call) -> bool:
    if not isinstance(call.func, ast.Name):
        return False
    if call.args:  # `vars(x)` and `dir(x)` only look at their argument
        return call.func.id in RUNS_TEXT
    return call.func.id in REACHES_NAMES
