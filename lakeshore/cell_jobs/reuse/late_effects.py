"""Keep a sweep from relying on the cells that have run before the kernel began to observe them for `run`.

A job of a sweep must not find the files that the notebook has made from its own value. Only an observation
shows which files those are, so no job may repeat an unobserved statement whose code seems to change any. The
same holds for a statement that uses variables which its code does not name.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Collection
from types import ModuleType
from typing import Any, Final

from lakeshore.analysis.cell_names import CellNames
from lakeshore.analysis.parsing import parse_source
from lakeshore.analysis.scopes import DEFINITIONS
from lakeshore.cell_jobs.reuse.history.inferred import Completed
from lakeshore.cell_jobs.reuse.history.recorder import History
from lakeshore.cell_jobs.reuse.history.records import ANY_FILE, Executed, Execution
from lakeshore.cell_jobs.reuse.reach import Reach
from lakeshore.cell_jobs.reuse.survey import CODE

UNSEEN: Final = "may have changed files or variables while the kernel was observed only for submit"
"""The obstacle of such a statement."""
_OUTPUT: Final = re.compile(r"_{1,3}|_\d+|Out|_oh")
_ASSIGNS_ANY: Final = re.compile(r"""\b(exec|globals|locals)\(|run_line_magic\(['"]run['"]""")
_CHANGES_FILES: Final = re.compile(
    r"(save(?!fig)|write)\w*|dump|to_?(csv|json|parquet|pickle|feather|hdf|file|netcdf|zarr|excel)"
    r"|mkdir|makedirs|touch|unlink|rmdir|rmtree|copy(file|tree|2)|extractall|unpack_archive|urlretrieve"
)
_AMBIGUOUS: Final = frozenset({"remove", "rename", "replace", "move", "copy"})
"""These names only concern files in code that also has one of `_OF_PATHS`."""
_OF_PATHS: Final = frozenset({"os", "shutil", "pathlib", "Path"})
_WRITING_MODE: Final = re.compile(r"([wax]|r[bt]?\+)[bt+]*")


def add_unseen_effects(shell: Any, history: History, missed: Collection[Execution]) -> None:
    """Infer the statements of those `missed` cells of a history that need a more careful record."""
    completed = Completed(shell, history).executions
    inferred = {(each.count, each.text): each.statements for each in completed if not each.is_load}
    code = _Code(shell.user_ns)
    for cell in missed:
        records = inferred.get((cell.count, cell.text), [])
        has_changed = [_add_effects(record, code, shell.user_ns) for record in records]
        if any(has_changed):
            cell.statements = records
            cell.first_line = 1


def _add_effects(record: Executed, code: _Code, values: dict[str, Any]) -> bool:
    """Add what a statement may have done unnoticed, and return whether there is any such thing."""
    growing = {name for name in record.may_change if issubclass(type(values.get(name)), defaultdict)}
    record.changes |= growing  # a lookup may have added a key
    has_unnamed = _add_unnamed(record, values)
    has_files = record.obstacle is None and record.effect is None and code.may_change_files(record)
    if has_files:
        record.changes.add(ANY_FILE)
    if has_files or has_unnamed:
        record.obstacle = record.obstacle or UNSEEN
    return bool(growing) or has_files or has_unnamed


def _add_unnamed(record: Executed, values: dict[str, Any]) -> bool:
    """Add the variables that a statement may use without naming them, and return whether there are any."""
    tree = record.tree()
    if all(isinstance(each, DEFINITIONS) for each in tree.body):
        return False
    reads_output = any(map(_OUTPUT.fullmatch, record.reads - record.writes))
    reads_any = reads_output or CellNames(tree, parse_source, 0).reads_any
    assigns_any = _ASSIGNS_ANY.search(record.source) is not None
    if not reads_any and not assigns_any:
        return False
    data = {name for name, value in values.items() if name[:1] != "_" and not issubclass(type(value), CODE)}
    if reads_any:
        record.reads |= data
    if assigns_any:
        record.changes |= data
    return True


class _Code:
    """Searches statements and the user's code that they may call. It examines each variable once."""

    def __init__(self, values: dict[str, Any]) -> None:
        self._values = values
        self._of_variables: dict[str, bool] = {}

    def may_change_files(self, record: Executed) -> bool:
        """Return whether the names and strings in that code suggest a change of a file."""
        tree = record.tree()
        nodes = list(ast.walk(tree))
        if all(isinstance(each, DEFINITIONS) for each in tree.body) or ast.Call not in map(type, nodes):
            return False
        words = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
        words.update(node.id for node in nodes if isinstance(node, ast.Name))
        modules = {name for name in record.reads if issubclass(type(self._values.get(name)), ModuleType)}
        reach = Reach(self._values)
        reach.literals.update(str(node.value) for node in nodes if isinstance(node, ast.Constant))
        reach.add(modules, words)
        return _changes_files(reach) or any(map(self._has_such_code, record.reads - modules))

    def _has_such_code(self, variable: str) -> bool:
        if variable not in self._of_variables:
            reach = Reach(self._values)
            reach.add([variable])
            self._of_variables[variable] = _changes_files(reach)
        return self._of_variables[variable]


def _changes_files(reach: Reach) -> bool:
    if any(map(_CHANGES_FILES.fullmatch, reach.words)):
        return True
    if "open" in reach.words and any(map(_WRITING_MODE.fullmatch, reach.literals)):
        return True
    return not _AMBIGUOUS.isdisjoint(reach.words) and not _OF_PATHS.isdisjoint(reach.words)
