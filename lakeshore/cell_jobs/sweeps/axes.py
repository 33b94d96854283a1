"""The values of a sweep, and the assignments in the cell's code that they replace."""

from __future__ import annotations

import ast
import contextlib
import dataclasses
import itertools
from collections.abc import Collection, Iterator, Sequence
from types import ModuleType
from typing import Any, Final, NamedTuple

from IPython.core.error import UsageError

from lakeshore.analysis.bytecode import globals_read
from lakeshore.analysis.cell_names import timed_body
from lakeshore.analysis.parsing import WORD, parse_source
from lakeshore.analysis.scopes import DEFINITIONS, as_module, bindings, loads
from lakeshore.analysis.top_values import (
    Path,
    TopValue,
    assigned_values,
    name_of,
    path_of,
    starts_with,
    top_values,
)
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.base.text import nearest, one_line, some
from lakeshore.cell_jobs.client import code as cell_code
from lakeshore.cell_jobs.client.inputs import Inputs
from lakeshore.cell_jobs.sweeps import places
from lakeshore.cells.parameters import NOT_SMALL, small_value
from lakeshore.cells.pickling.input_digests import input_digest
from lakeshore.functions.arguments import read_calls
from lakeshore.notebook.submit.source import FUTURES
from lakeshore.notebook.tables import say

MOST_POINTS: Final = 1000
JOB_LIMIT: Final = (
    f"A cell can be swept over at most {MOST_POINTS:,} combinations. Use fewer values, or define a function "
    "and sweep it with %%lakeshore submit --grid."
)
_LONGEST_LITERAL: Final = 1000
_LABEL_CHARACTERS: Final = 60
_LENT_PREFIX: Final = "_lakeshore_grid_"
"""Starts the name of a variable that carries a value which cannot be written into the cell's code."""
_QUOTED_CHARACTERS: Final = 80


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
    top : TopValue
        The cell's assignment of the target, or else of its owner.
    """

    path: Path
    written: str
    values: list[Value]
    top: TopValue


Point = tuple[Value, ...]
"""One value of each axis."""


class Grid:
    """The checked axes of a sweep of one cell.

    Raises
    ------
    UsageError
        If an option is invalid, or the cell does not assign its target.
    """

    def __init__(self, shell: Any, code: cell_code.Code, options: Sequence[tuple[str, str]]) -> None:
        self._shell = shell
        self._code = code
        self._text, self._tree = _innermost(shell, code.text)
        paths = [_path_in(written) for written, _ in options]
        _check_distinct(paths)
        # No earlier statement can have used a variable that does not exist, so its line goes without saying.
        unknown = loads(self._tree).difference(bindings(self._tree), shell.user_ns)
        if lines := "".join(f"{path[0]} = None\n" for path in paths if len(path) == 1 and path[0] in unknown):
            self._code = self._with_edits([Edit((1, 0), (1, 0), lines)])
            self._text, self._tree = _innermost(shell, self._code.text)
        self.axes = [self._axis(path, *option) for path, option in zip(paths, options, strict=True)]
        _check_separate(self.axes)

    def _axis(self, path: Path, written: str, source: str) -> Axis:
        top = _assignment_of(path, self._tree)
        if top is None:
            fix = how_to_assign(self._shell, self._tree, path, written)
            raise UsageError(
                f"--grid {written}: a sweep can only replace a value that its cell assigns. {fix}"
            )
        rest = self._tree.body[top.index_in_cell + 1 :]
        is_named = any(starts_with(path_of(node) or (), path) for node in ast.walk(as_module(*rest)))
        if not (top.path == path or is_named or self._is_field(path, top)):  # a typo would create an entry
            known = [str(each.path[-1]) for each in top_values(self._tree) if each.path[:-1] == path[:-1]]
            raise UsageError(
                f"--grid {written}: the cell creates `{name_of(top.path)}` and does not name this entry."
                f"{nearest(str(path[-1]), known)} To sweep it, add the line `{written} = ...` after that."
            )
        if (statement := _overwriter(path, rest)) is not None:
            raise UsageError(
                f"--grid {written}: line {statement.lineno} overwrites it before it is used. Assign it only "
                "once, at the top of the cell."
            )
        return Axis(path, written, _values_of(name_of(path), source, self._shell.user_ns), top)

    def check_read(self, inputs: Inputs) -> None:
        """Refuse a variable that neither the cell nor its functions name, since all jobs would be equal."""
        code = self._code
        if code.reads_any or code.has_magics or inputs.reads_any or inputs.job_inputs.groups:
            return  # other code may read it
        formulas = (text for text in code.texts if not text.isidentifier())  # such as `"a > @limit"`
        names = loads(self._tree).union(*map(WORD.findall, formulas), *map(globals_read, inputs.codes))
        for axis in self.axes:
            if axis.path[0] not in names:
                raise UsageError(
                    f"--grid {axis.written}: the cell never reads it, so all jobs would do the same. Move "
                    "the statements that use it into this cell."
                )

    def notes(self, read: Collection[str]) -> list[str]:
        """Return a warning for each value from which an earlier cell has built a `read` variable."""
        notes = (unswept_uses(self._shell, self._tree, axis.path, read) for axis in self.axes)
        return list(filter(None, notes))

    @contextlib.contextmanager
    def applied(self, point: Point) -> Iterator[cell_code.Code]:
        """Yield the cell's code with the values of a point. It may need variables that end with the block."""
        edits = []
        with contextlib.ExitStack() as stack:
            for number, (axis, value) in enumerate(zip(self.axes, point, strict=True)):
                source = value.literal or f"{_LENT_PREFIX}{number}"
                if value.literal is None:
                    stack.callback(places.swap(self._shell.user_ns, (source,), value.value))
                edits.append(self._edit(axis, source))
            yield self._with_edits(edits)

    def _edit(self, axis: Axis, source: str) -> Edit:
        top = axis.top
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


def _check_separate(axes: list[Axis]) -> None:
    """Reject two targets of ``a = b = 1``, which has only one value to replace."""
    exact = [axis for axis in axes if axis.top.path == axis.path]
    for one, other in itertools.combinations(exact, 2):
        if one.top.node is other.top.node:
            raise UsageError(
                f"--grid: `{one.written}` and `{other.written}` get their value from the same assignment. "
                "Assign each on a line of its own."
            )


def _overwriter(path: Path, statements: list[ast.stmt]) -> ast.stmt | None:
    """Return the statement that replaces a path before anything could read it, if that is certain."""
    for statement in statements:
        targets = [each.path for each in assigned_values(as_module(statement))]
        value: ast.AST = getattr(statement, "value", None) or statement
        if isinstance(statement, ast.For):
            targets.append(path_of(statement.target) or ("",))
            value = statement.iter
        may_read = path[0] in loads(value) or any(isinstance(node, ast.Call) for node in ast.walk(value))
        if may_read:
            return None
        if any(starts_with(path, target) for target in targets):
            return statement
    return None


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
            lambda **_: None,
            [],
            [(name, source)],
            note=note,
            namespace=namespace,
            most_values=MOST_POINTS + 1,
        )
    except ValueError as error:
        raise UsageError(str(error)) from error
    if len(calls) > MOST_POINTS:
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


class Edit(NamedTuple):
    """New text for the bytes from `start` to `end` of some code, each given as a line and a column."""

    start: tuple[int, int]
    end: tuple[int, int]
    text: str


def end_of(node: ast.expr | ast.stmt | ast.keyword) -> tuple[int, int]:
    """Return the line and the column at which a node ends."""
    return node.end_lineno or 0, node.end_col_offset or 0


def replacing(node: ast.expr | ast.stmt, source: str) -> Edit:
    """Return the edit that replaces an expression, and keeps the numbers of the later lines."""
    breaks = "\n" * (end_of(node)[0] - node.lineno)
    return Edit((node.lineno, node.col_offset), end_of(node), f"({source}{breaks})" if breaks else source)


def adding_keyword(call: ast.Call, key: str, source: str) -> Edit:
    """Return the edit that gives a call without positional arguments another keyword argument."""
    line, column = end_of(call)
    start = (call.keywords[0].lineno, call.keywords[0].col_offset) if call.keywords else (line, column - 1)
    return Edit(start, start, f"{key}={source}, ")


def edited(text: str, edits: list[Edit]) -> str:
    """Return a text after some edits, which must not overlap."""
    data = text.encode()
    lines = data.split(b"\n")

    def offset(line: int, column: int) -> int:
        return sum(len(each) + 1 for each in lines[: line - 1]) + column

    for edit in sorted(edits, reverse=True):
        data = data[: offset(*edit.start)] + edit.text.encode() + data[offset(*edit.end) :]
    return data.decode()


# Name the statements of earlier cells that belong in a swept cell. A job runs only the swept cell, so what an
# earlier cell has built from the value stays as it is. The kernel's inputs are searched by name. That only
# words a message, and never decides what a job runs.


class _Statement(NamedTuple):
    """An unindented statement of a cell, and the execution count of that cell."""

    cell: int
    node: ast.stmt

    def title(self) -> str:
        """Return how a message names the statement, without showing a credential."""
        source = ast.unparse(self.node)
        if is_possible_credential("", source):
            return f"line {self.node.lineno} of cell {self.cell}"
        return f"`{one_line(source, _QUOTED_CHARACTERS)}` (cell {self.cell})"


def how_to_assign(shell: Any, cell: ast.Module, path: Path, written: str) -> str:
    """Return what to change in a cell that does not assign a path at its top."""
    is_adjusted = any(_adjusts(statement, path) for statement in cell.body)
    if path[0] in bindings(cell) and not is_adjusted:
        return f"Assign `{written}` on an unindented line of its own, before the cell's first loop."
    assignment, uses = _since_assignment(shell, path)
    if assignment is None:
        hint = nearest(name_of(path), [name_of(each.path) for each in top_values(cell)])
        fix = f"Add the line `{written} = ...` at the top of this cell, and the statements that depend on it."
        return f"{fix}{hint}"
    known = set(map(ast.dump, cell.body))
    titles = [each.title() for each in uses if ast.dump(each.node) not in known]
    such_as = f", such as {some(titles)}" if titles else ""
    return (
        f"Move {assignment.title()} to the top of this cell, with the statements that depend on it{such_as}."
    )


def unswept_uses(shell: Any, cell: ast.Module, path: Path, read: Collection[str]) -> str | None:
    """Return a warning if an earlier cell has used a path together with one of the `read` variables."""
    namespace = shell.user_ns
    data = {name for name in read if not issubclass(type(namespace.get(name)), ModuleType)} - {path[0]}
    known = set(map(ast.dump, cell.body))
    titles = [
        each.title()
        for each in _since_assignment(shell, path)[1]
        if ast.dump(each.node) not in known and data & {*loads(each.node), *bindings(as_module(each.node))}
    ]
    if not titles:
        return None
    return (
        f"the jobs do not repeat {some(titles)}, which used the notebook's own `{name_of(path)}`. Move a "
        "statement into this cell if each job needs it"
    )


def _since_assignment(shell: Any, path: Path) -> tuple[_Statement | None, list[_Statement]]:
    """Return the last statement that has assigned a path or its owner, and the later ones that name it."""
    uses: dict[str, _Statement] = {}
    for statement in _latest_first(shell, str(path[0])):
        node = statement.node
        assigned = (each.path for each in assigned_values(as_module(node)))
        if any(starts_with(path, each) for each in assigned) and not _adjusts(node, path):
            return statement, list(reversed(uses.values()))
        if not isinstance(node, DEFINITIONS) and _reads(node, path):  # a function reads it when it is called
            uses.setdefault(ast.dump(node), statement)
    return None, list(reversed(uses.values()))


def _adjusts(node: ast.stmt, path: Path) -> bool:
    """Return whether a statement computes a path from its former value, as ``lr *= 2`` does."""
    if isinstance(node, ast.AugAssign):
        return path_of(node.target) == path
    return any(each.path == path and _reads(each.node, path) for each in assigned_values(as_module(node)))


def _reads(node: ast.AST, path: Path) -> bool:
    """Return whether some code reads a path, a part of it, or the whole of its owner."""
    found = path_of(node)
    if found is None:
        return any(_reads(child, path) for child in ast.iter_child_nodes(node))
    is_stored = isinstance(getattr(node, "ctx", None), ast.Store)
    return not is_stored and (starts_with(found, path) or starts_with(path, found))


def _latest_first(shell: Any, word: str) -> Iterator[_Statement]:
    """Yield the statements of the plain cells that contain a word."""
    cells = shell.history_manager.input_hist_parsed
    for count in reversed(range(len(cells))):
        tree = parse_source(cells[count]) if word in cells[count] else None
        yield from (_Statement(count, node) for node in reversed(tree.body if tree else ()))
