"""Decide whether a swept value can affect a cell. A sweep in which it cannot would give misleading results.

The check refuses what it can prove to be useless, and accepts code that it cannot follow.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, Final, NoReturn

from IPython.core.error import UsageError

from lakeshore.analysis.scopes import DEFINITIONS, as_module, bindings, loads, own_nodes
from lakeshore.analysis.syntax import functions_of, parents_in
from lakeshore.analysis.top_values import Path, TopValue, name_of, top_values
from lakeshore.base.integrations.features import Feature
from lakeshore.base.text import nearest
from lakeshore.cell_jobs.client.code import names_in
from lakeshore.cell_jobs.sweeps import places
from lakeshore.cell_jobs.sweeps.reach import ReachedVariables
from lakeshore.cell_jobs.sweeps.sites import only_stores
from lakeshore.cell_jobs.sweeps.uses import Kind, Use, UseFinder
from lakeshore.notebook.notes import listed

_CONDITIONAL: Final = (ast.If, ast.Try, ast.TryStar, ast.Match, *DEFINITIONS)
FIXED_PARTS: Final = Feature[Callable[[object, str], str | None]]("sweeps")
"""By class, a function that names the part which an object has already built from a setting, if any."""


class Effect:
    """The effect of one swept value on a cell.

    Parameters
    ----------
    top : TopValue or None
        The assignment at the top of the cell that gets the value. Otherwise the notebook's variable gets it.
    """

    def __init__(
        self, shell: Any, tree: ast.Module, reach: ReachedVariables, path: Path, top: TopValue | None
    ) -> None:
        self._shell = shell
        self._tree = tree
        self._reach = reach
        self._path = path
        self._root = str(path[0])
        self._name = name_of(path)
        self._top = top
        self._top_paths = {each.path for each in top_values(tree)}
        self._rest = tree.body
        if top is not None:
            before = tree.body[: top.index_in_cell]
            definitions = [statement for statement in before if isinstance(statement, DEFINITIONS)]
            self._rest = [each for each in definitions if each.name != self._root]
            self._rest += tree.body[top.index_in_cell + 1 :]

    def check(self, users: list[str], *, is_declared: bool, is_passed_on: bool) -> str | None:
        """Raise `UsageError` if the value cannot affect the cell. Return a warning if it does so in part.

        Parameters
        ----------
        users : list of str
            The cell's inputs that were created before the swept assignment, from an earlier value.
        is_declared : bool
            Whether the path is a field of a dataclass that the cell creates.
        is_passed_on : bool
            Whether the value reaches the cell through the statements that the jobs repeat.
        """
        kinds = {Kind.READS} if is_passed_on else self._kinds()
        too_early = f"{listed(users)} got the value of an earlier assignment of `{self._name}`"
        fix = f"Assign `{self._name}` only once, or create {listed(users)} after its last assignment"
        if users and not kinds & {Kind.READS, Kind.MAY_READ}:
            self._refuse(f"{too_early}, so all jobs would do the same. {fix}.")
        if not kinds:
            self._refuse(f"the cell never reads it.{self._suggestion()}")
        is_unknown_entry = self._top is not None and self._top.path != self._path and not is_declared
        if is_unknown_entry and Kind.READS not in kinds:  # nothing shows that the entry exists
            self._refuse(
                f"the cell creates `{self._root}` and does not name this entry.{self._suggestion()} To sweep "
                f"it, assign `{self._name}` at the top of the cell."
            )
        if kinds == {Kind.PRINTS}:
            return f"the cell only prints `{self._name}`, so its value does not change any variable"
        if users:
            return f"{too_early}, which the sweep does not replace. {fix}"
        return None if is_passed_on else self._fixed_part_warning()

    def _fixed_part_warning(self) -> str | None:
        """Warn if an object that the cell reads has already used the setting, and will not read it again."""
        for name in sorted(self._reach.reads):
            value = self._shell.user_ns.get(name)
            find = FIXED_PARTS.for_class(type(value))
            part = find and find(value, str(self._path[-1]))
            if part:
                return (
                    f"`{name}` already has {part}, which ignores `{self._name}`, so all jobs may do "
                    f"the same. Create `{name}` in this cell"
                )
        return None

    def _refuse(self, reason: str) -> NoReturn:
        raise UsageError(f"--grid {self._name} cannot affect this cell: {reason}")

    def _suggestion(self) -> str:
        last = str(self._path[-1])
        names = loads(self._tree) | self._reach.reads.keys()
        if len(self._path) > 1:
            names = {node.attr for node in ast.walk(self._tree) if isinstance(node, ast.Attribute)}
            names |= {str(path[-1]) for path in self._top_paths}
        return nearest(last, names - {last})

    def _kinds(self) -> set[Kind]:
        """Return how the cell uses the value. Raise if it overwrites it first."""
        names = names_in(self._shell, as_module(*self._reach.stand_ins(without=self._root), *self._rest))
        is_known = self._top is not None or self._root in self._shell.user_ns
        is_dynamic = names.reads_any or self._reach.reads_any or self._root in names.mentions
        if (is_dynamic and is_known) or self._is_shared() or self._is_used_at_top():
            return {Kind.MAY_READ, *(use.kind for use in self._uses([*self._rest, *names.inner]))}
        if self._root not in names.reads:
            rebindings = bindings(as_module(*self._rest)).get(self._root)
            if rebindings:
                self._refuse_overwritten(rebindings[0])
            return set()
        own = self._uses([*self._rest, *names.inner])
        others = list(self._uses_in_functions())
        overwrite = None if others else self._first_overwrite(own)
        if overwrite is not None:
            self._refuse_overwritten(overwrite)
        return {use.kind for use in own}.union(others) - {Kind.OVERWRITES}

    def _refuse_overwritten(self, node: ast.AST) -> NoReturn:
        self._refuse(
            f"line {getattr(node, 'lineno', 1)} overwrites it before it is used. Assign it only once, at the "
            "top of the cell or in an earlier cell."
        )

    def _is_shared(self) -> bool:
        """Return whether another variable of the cell contains the value's owner, as a model its config."""
        if len(self._path) == 1 or (self._top is not None and self._root not in self._reach.reads):
            return False
        try:
            owner = places.value_at(self._shell.user_ns, self._path[:-1])
        except places.NoSuchPart:
            return False
        is_module = issubclass(type(self._shell.user_ns[self._root]), ModuleType)  # others may import it
        return is_module or bool(self._reach.holders_of(owner) - {self._root})

    def _is_used_at_top(self) -> bool:
        """Return whether the statement that gets the value may derive other entries from it."""
        if self._top is None or len(self._path) == 1:
            return False
        statement = self._tree.body[self._top.index_in_cell]
        if isinstance(statement, ast.ClassDef):
            return self._path[-1] in loads(statement) or "__post_init__" in bindings(statement)
        for node in ast.walk(statement):
            if isinstance(node, ast.Call) and any(each.value is self._top.node for each in node.keywords):
                return not only_stores(node, self._shell.user_ns) and self._root in loads(
                    as_module(*self._rest)
                )
        return False

    def _is_data(self, path: Path) -> bool:
        return path in self._top_paths or places.is_stored_data(self._shell.user_ns, path)

    def _uses(self, trees: list[Any]) -> list[Use]:
        finder = UseFinder(self._path, self._tree, self._shell.user_ns, self._is_data)
        return list(finder.uses_in(trees, self._root))

    def _uses_in_functions(self) -> Iterator[Kind]:
        """Yield how the notebook's functions use the value as a global."""
        if self._root in self._reach.unseen:
            yield Kind.MAY_READ
        for code in self._reach.readers_of(self._root):
            functions = functions_of(code)
            if not functions:
                yield Kind.MAY_READ
            yield from (use.kind for use in self._uses(functions))

    def _first_overwrite(self, uses: list[Use]) -> ast.AST | None:
        """Return the target that replaces an entry before any other use, on every path through the cell."""
        rest = as_module(*self._rest)
        own = set(own_nodes(rest))
        parents = parents_in([rest])
        if not uses or any(use.node not in own for use in uses):
            return None
        first = min(uses, key=lambda use: (use.node.lineno, use.node.col_offset))
        statement = parents[first.node]
        is_read_too = any(use.node in ast.walk(statement) for use in uses if use is not first)
        if first.kind is not Kind.OVERWRITES or is_read_too:
            return None
        while statement is not rest:
            if isinstance(statement, _CONDITIONAL):
                return None
            statement = parents[statement]
        return first.node
