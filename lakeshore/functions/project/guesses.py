"""Decides whether a value of a module that seems unchanged may replace that of another machine's import."""

from __future__ import annotations

import ast
import contextlib
import enum
import functools
import os
import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path, PurePath
from typing import Any, Final

from lakeshore.analysis.modules import is_users_definition, namespace_of
from lakeshore.analysis.parsing import parse_cell, parse_source
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.source_scan import depends_on_machine
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.functions.project.mentions import parts_of
from lakeshore.functions.project.module_origins import Origin, Place, recorded_origins
from lakeshore.functions.project.module_places import is_data
from lakeshore.tracking import accesses

_DEVICE: Final = re.compile(r"(cuda|mps|xpu)(:\d+)?")
_MAGICS: Final = frozenset({"run_cell_magic", "run_line_magic"})
_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)


def may_be_sent(origin: Origin, place: Place) -> bool:
    """Return whether a value can safely replace the value of a worker's own import."""
    path, _, value = place
    if is_possible_credential(path, value):
        return False
    written = uses_so_far(each.source for each in list(recorded_origins().values())).written
    if path.rpartition(".")[2] in written or hasattr(type(value), "__array__"):
        return True
    parts = parts_of([value])
    has_tokens = any(type(part) is object for part in parts)
    return not (has_tokens or depends_on_machine(origin.source) or any(map(_is_of_machine, parts)))


def is_token(value: object) -> bool:
    """Return whether data has no state of its own, like a sentinel or a built-in function.

    Such an object must remain the module's own, because a copy would be another one.
    """
    kind = type(value)
    if attributes_of(value):
        return False
    is_plain_instance = kind.__bases__ == (object,) and is_users_definition(kind) and kind.__dictoffset__ != 0
    return kind is object or is_plain_instance or callable(value)


def can_change(value: Any) -> bool:
    """Return whether data, or a part of it, can be changed in place."""
    kind = type(value)
    if kind in ATOMS or issubclass(kind, enum.Enum) or not is_data(value) or is_token(value):
        return False
    if issubclass(kind, (tuple, frozenset)):
        base: Any = tuple if issubclass(kind, tuple) else frozenset
        return any(map(can_change, base.__iter__(value)))
    hasher: object = kind.__hash__
    is_hashed_by_value = hasher not in (None, object.__hash__)  # such as a path or a date
    return not is_hashed_by_value or hasattr(kind, "__array__") or is_users_definition(kind)


def _is_of_machine(value: object) -> bool:
    if type(value) is str:
        return value.startswith(os.sep) or _DEVICE.fullmatch(value) is not None
    return issubclass(type(value), PurePath)


@dataclass(slots=True)
class Uses:
    """The names of the variables and attributes that some code uses.

    Attributes
    ----------
    written : set of str
        The names in the targets of its assignments, such as ``lab`` and ``CFG`` in ``lab.CFG["lr"] = 1``.
        Each of its keys follows the name of its container, as in ``CFG.lr``.
    """

    mentioned: set[str] = field(default_factory=set)
    written: set[str] = field(default_factory=set)
    called: set[str] = field(default_factory=set)

    def add(self, other: Uses) -> None:
        """Add the uses of further code."""
        self.mentioned |= other.mentioned
        self.written |= other.written
        self.called |= other.called


def uses_so_far(sources: Iterable[bytes]) -> Uses:
    """Return the uses of all cells or of the script, and of what they call there and in these modules."""
    return _uses_of(_history() or (_script(),), tuple(sources))


def is_mentioned(name: str) -> bool:
    """Return whether any cell or the script reads a name, even in a function that nothing has called."""
    sources = map(_read, _history() or (_script(),))
    return any(name in uses.mentioned for each in sources for uses in (each.top, *each.definitions.values()))


@functools.lru_cache(maxsize=4)
def _uses_of(cells: tuple[str, ...], sources: tuple[str | bytes, ...]) -> Uses:
    uses = Uses()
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
                    steps = pairwise(_names_in(node, has_keys=True))
                    uses.written.update(_names_in(node), (f"{outer}.{key}" for key, outer in steps))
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


def _names_in(node: ast.expr, *, has_keys: bool = False) -> Iterator[str]:
    """Yield the names in an expression such as ``lab.CFG["model"].width``, from right to left."""
    while isinstance(node, (ast.Attribute, ast.Subscript)):
        if isinstance(node, ast.Attribute):
            yield node.attr
        elif has_keys and isinstance(node.slice, ast.Constant):
            yield str(node.slice.value)
        node = node.value
    if isinstance(node, ast.Name):
        yield node.id
