"""The values of a sweep, and the places in the notebook or in the cell's code that they replace."""

from __future__ import annotations

import ast
import contextlib
import dataclasses
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from IPython.core.error import UsageError

from lakeshore.analysis.cell_names import timed_body
from lakeshore.analysis.parsing import parse_source
from lakeshore.analysis.scopes import bindings
from lakeshore.analysis.top_values import Path, TopValue, name_of, path_of, starts_with, top_values
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.base.text import one_line
from lakeshore.cell_jobs.client import code as cell_code
from lakeshore.cell_jobs.held.placeholder import Placeholder, claim_of
from lakeshore.cell_jobs.sweeps import places
from lakeshore.cell_jobs.sweeps.edits import Edit, adding_keyword, edited, end_of, replacing
from lakeshore.cell_jobs.sweeps.effects import Effect
from lakeshore.cell_jobs.sweeps.reach import ReachedVariables
from lakeshore.cell_jobs.sweeps.replay import replay_of
from lakeshore.cell_jobs.sweeps.upstream import Upstream
from lakeshore.cells.parameters import NOT_SMALL, small_value
from lakeshore.cells.pickling.input_digests import input_digest
from lakeshore.functions.arguments import read_calls
from lakeshore.notebook.submit.source import FUTURES
from lakeshore.notebook.tables import say

MOST_JOBS: Final = 1000
JOB_LIMIT: Final = (
    f"A cell can be swept over at most {MOST_JOBS:,} combinations. Use fewer values, or define a function "
    "and sweep it with %%lakeshore submit --grid."
)
_LONGEST_LITERAL: Final = 1000
_LABEL_CHARACTERS: Final = 60
_LENT_PREFIX: Final = "_lakeshore_grid_"
"""Starts the name of a variable that carries a value which cannot be written into the cell's code."""


class Value(NamedTuple):
    """One value of an axis.

    Attributes
    ----------
    label : object
        What tables show for it.
    literal : str or None
        Its source, if that is short, exact and no possible credential.
    """

    value: Any
    digest: bytes
    label: Any
    literal: str | None


class Axis(NamedTuple):
    """One ``--grid`` option.

    Attributes
    ----------
    written : str
        Its target as the user has written it.
    top : TopValue or None
        The cell's assignment of the target, or else of its owner.
    is_in_notebook : bool
        Whether the cell may read the notebook's value, which is therefore replaced.
    """

    path: Path
    written: str
    values: list[Value]
    top: TopValue | None
    is_in_notebook: bool


Point = tuple[Value, ...]
"""One value of each axis."""


class Grid:
    """The checked axes of a sweep of one cell.

    Attributes
    ----------
    upstream : Upstream
        The earlier statements that the jobs repeat.
    notes : list of str
        Warnings about values that may affect only a part of what the user expects.

    Raises
    ------
    UsageError
        If an option is invalid, or its value cannot affect the cell.
    """

    def __init__(
        self,
        shell: Any,
        code: cell_code.Code,
        options: Sequence[tuple[str, str]],
        *,
        repeats_effects: bool,
        shares_files: bool,
    ) -> None:
        self.notes: list[str] = []
        self._shell = shell
        self._code = code
        self._text, self._tree = _innermost(shell, code.text)
        paths = [_path_in(written) for written, _ in options]
        _check_distinct(paths)
        for path in paths:
            _fetch_owner(shell.user_ns, path)
        self._reach = ReachedVariables(shell, cell_code.names_in(shell, self._tree).reads)
        self.axes = [self._axis(path, *option) for path, option in zip(paths, options, strict=True)]
        outer = (axis for axis in self.axes if axis.is_in_notebook)
        values = {axis.path: [each.value for each in axis.values] for axis in outer}
        self.upstream = Upstream(
            shell, code, self._reach, values, repeats_effects=repeats_effects, shares_files=shares_files
        )
        for axis in self.axes:
            self._check_effect(axis)

    def _check_effect(self, axis: Axis) -> None:
        path = axis.path
        self.upstream.check_loaded(path)
        effect = Effect(self._shell, self._tree, self._reach, path, axis.top)
        note = effect.check(
            self.upstream.built_before(path),
            is_declared=axis.top is not None and self._is_field(path, axis.top),
            is_passed_on=self.upstream.reaches_cell(path),
        )
        if note is not None:
            self.notes.append(note)

    def _axis(self, path: Path, written: str, source: str) -> Axis:
        namespace = self._shell.user_ns
        top = _assignment_of(path, self._tree)
        exists = len(path) > 1 or path[0] in namespace
        is_in_notebook = top is None or (len(path) == 1 and path[0] in self._reach.reads)
        values = _values_of(name_of(path), source, namespace)
        if is_in_notebook and exists:
            try:
                for value in values:
                    undo = places.swap(namespace, path, value.value)
                    undo()
            except places.NoSuchPart as error:
                raise UsageError(f"--grid {written}: {error}") from None
        return Axis(path, written, values, top, is_in_notebook)

    @contextlib.contextmanager
    def applied(self, point: Point) -> Iterator[cell_code.Code]:
        """Give the notebook the values of a point during the block. Yield the cell's code with its values."""
        namespace = self._shell.user_ns
        edits = []
        sources = {}
        replays = self.upstream.is_needed()
        with contextlib.ExitStack() as stack:
            for number, (axis, value) in enumerate(zip(self.axes, point, strict=True)):
                if axis.is_in_notebook and not replays:
                    stack.callback(places.swap(namespace, axis.path, value.value))
                source = sources[axis.path] = value.literal or f"{_LENT_PREFIX}{number}"
                if value.literal is None:
                    stack.callback(places.swap(namespace, (source,), value.value))
                if axis.top is not None:
                    edits.append(self._edit(axis, axis.top, source))
            code = self._with_edits(edits) if edits else self._code
            yield cell_code.after(self._shell, replay_of(self.upstream, sources) if replays else None, code)

    def _edit(self, axis: Axis, top: TopValue, source: str) -> Edit:
        node = top.node
        if top.path == axis.path:
            return replacing(node, source)
        key = axis.path[-1]
        if isinstance(node, ast.Call) and self._is_field(axis.path, top):
            # The class may be frozen, or derive other fields from this one.
            return adding_keyword(node, str(key), source)
        end = end_of(self._tree.body[top.index_in_cell])
        return Edit(end, end, f"; {axis.written} = {source}")

    def _is_field(self, path: Path, top: TopValue) -> bool:
        """Return whether an assignment calls a dataclass to which the path's value could be passed."""
        call = top.node
        if not isinstance(call, ast.Call) or top.path != path[:-1]:
            return False
        if call.args or any(keyword.arg is None for keyword in call.keywords):  # they may include the field
            return False
        name = ast.unparse(call.func)
        for statement in self._tree.body:
            if isinstance(statement, ast.ClassDef) and statement.name == name:
                is_dataclass = "dataclass" in "".join(map(ast.unparse, statement.decorator_list))
                return is_dataclass and path[-1] in bindings(statement)
        cls = self._shell.user_ns.get(name)
        return dataclasses.is_dataclass(cls) and path[-1] in [each.name for each in dataclasses.fields(cls)]

    def _with_edits(self, edits: list[Edit]) -> cell_code.Code:
        shell = self._shell
        text = _with_innermost(shell, self._code.text, edited(self._text, edits))
        file = self._code.compiled.co_filename
        return cell_code.read(
            shell, text, filename=file, flags=shell.compile.flags & FUTURES, has_header=False
        )


def _path_in(target: str) -> Path:
    match getattr(parse_source(target), "body", None):
        case [ast.Expr(value=node)] if path := path_of(node):
            return path
    raise UsageError(
        f'--grid {target}: expected a variable or an entry of one, such as lr, cfg.lr or cfg["lr"].'
    )


def _check_distinct(paths: list[Path]) -> None:
    for number, path in enumerate(paths):
        for other in paths[:number]:
            if starts_with(path, other) or starts_with(other, path):
                raise UsageError(
                    f"--grid sets `{name_of(max(path, other, key=len))}` twice. Put all its values in one "
                    "list, such as lr=[0.1,0.01]."
                )


def _fetch_owner(namespace: dict[str, Any], path: Path) -> None:
    """Download a held variable of which a part is to be replaced."""
    value = namespace.get(str(path[0]))
    if len(path) > 1 and type(value) is Placeholder:
        claim_of(value).resolve()


def _assignment_of(path: Path, tree: ast.Module) -> TopValue | None:
    """Return the first assignment of a path at the top of a cell, or else the last one of its owner."""
    candidates = [each for each in top_values(tree) if starts_with(path, each.path)]
    # `lr = lr / 2` adjusts the swept value instead of replacing it.
    candidates = [each for each in candidates if each.path not in map(path_of, ast.walk(each.node))]
    exact = [each for each in candidates if each.path == path and isinstance(each.node, ast.expr)]
    if exact:
        return exact[0]
    owners = [each for each in candidates if each.path != path]
    return owners[-1] if owners else None


def _values_of(name: str, source: str, namespace: dict[str, Any]) -> list[Value]:
    """Evaluate the list of an axis, without repeated values."""

    def note(sentence: str) -> None:
        say([sentence])

    try:
        calls = read_calls(
            lambda **_: None, [], [(name, source)], note=note, namespace=namespace, most_values=MOST_JOBS + 1
        )
    except ValueError as error:
        raise UsageError(str(error)) from error
    if len(calls) > MOST_JOBS:
        raise UsageError(f"--grid {name} has too many values. {JOB_LIMIT}")
    values: dict[bytes, Value] = {}
    for number, call in enumerate(calls, 1):
        value = call[name]
        if registry.has_role(type(value), Role.SCALAR) and type(value).__name__ in ("float64", "int64"):
            value = value.item()  # such as the items of `np.logspace`
        digest = input_digest(value, namespace)
        if digest is None:
            raise UsageError(
                f"--grid {name}: value {number}, of type {type(value).__name__}, cannot be sent to a worker. "
                "Sweep a name or a number, and create the object from it in the cell."
            )
        label = _label(name, value)
        literal = None if label is NOT_SMALL else _literal(value)
        values.setdefault(
            digest, Value(value, digest, f"value {number}" if label is NOT_SMALL else label, literal)
        )
    return list(values.values())


def _label(name: str, value: Any) -> Any:
    """Return what tables show for a value, or `NOT_SMALL` if it must not or cannot be shown."""
    label = small_value(value)
    if label is NOT_SMALL:
        text = getattr(value, "__name__", None)
        label = text if isinstance(text, str) else repr(value)
        if " at 0x" in label or is_possible_credential(name, label) or is_possible_credential(name, value):
            return NOT_SMALL
        return one_line(label, _LABEL_CHARACTERS)
    return NOT_SMALL if is_possible_credential(name, label) else label


def _literal(value: Any) -> str | None:
    source = repr(value)
    try:
        copy = ast.literal_eval(source) if len(source) <= _LONGEST_LITERAL else NOT_SMALL
    except (ValueError, SyntaxError, TypeError):
        return None
    return source if type(copy) is type(value) and copy == value else None


def _innermost(shell: Any, text: str) -> tuple[str, ast.Module]:
    """Return the source and the tree of a cell, or of the code under its ``%%time``."""
    tree = parse_source(text) or ast.Module([], [])
    body = timed_body(tree)
    return (text, tree) if body is None else _innermost(shell, shell.transform_cell(body.value))


def _with_innermost(shell: Any, text: str, inner: str) -> str:
    """Return a cell in which the source of `_innermost` is replaced."""
    body = timed_body(parse_source(text) or ast.Module([], []))
    if body is None:
        return inner
    replacement = _with_innermost(shell, shell.transform_cell(body.value), inner)
    return edited(text, [replacing(body, repr(replacement))])
