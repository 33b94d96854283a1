"""Recognize a short job that is better run again in a new kernel, although its inputs are unchanged.

A job stores neither the objects that cannot be pickled, nor all of its changes to libraries, such as that of
``tqdm.pandas()``. And the state of the machine, which ``!df`` shows, is not among its recorded inputs.
"""

from __future__ import annotations

import ast
import builtins
from collections.abc import Mapping
from typing import Any, Final, Literal

from lakeshore.analysis.scopes import names_bound_by
from lakeshore.analysis.search import DEFINITIONS
from lakeshore.analysis.syntax import root_name
from lakeshore.cells import generators
from lakeshore.cells.oversized_results import groups_of
from lakeshore.cells.parcel import PROGRESS_BAR
from lakeshore.cells.settings import process_settings
from lakeshore.operations.stored import Ending, StoredFacts
from lakeshore.states import State
from lakeshore.wire.parcel_records import Kind

Role = Literal["work", "output", "set-up"]
"""What a cell may be for. Only under ``%lakeshore auto`` may it be for its output or a library's set-up."""

LONGEST_SECONDS: Final = 60.0
"""The job of a cell with imports counts as short up to this time, since a new process needs them anyway."""
_CODE_WORDS: Final = ("module", "function", "class")
_DEFINING_STATEMENTS: Final = (ast.Import, ast.ImportFrom, ast.FunctionDef, ast.ClassDef)
_WRITING: Final = ("output", "changing")


def role_of(tree: ast.Module, namespace: Mapping[str, Any], *, is_automatic: bool) -> Role:
    """Return the role of a cell."""
    if not is_automatic or all(isinstance(statement, _DEFINING_STATEMENTS) for statement in tree.body):
        return "work"
    return "set-up" if _may_set_up(tree, namespace) else "output"


def _may_set_up(tree: ast.Module, namespace: Mapping[str, Any]) -> bool:
    """Return whether a cell calls a module, class or function for its effect, or sets an attribute of one."""
    defined = set()
    for statement in tree.body:
        targets: list[ast.expr] = []
        if isinstance(statement, _DEFINING_STATEMENTS):
            defined.update(names_bound_by(statement))
        elif isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call):
            targets = [statement.value]
        elif isinstance(statement, ast.Assign):
            targets = [target for target in statement.targets if not isinstance(target, ast.Name)]
        for name in (root_name(target, through_calls=True) for target in targets):
            is_code = name in defined or issubclass(type(namespace.get(name)), DEFINITIONS)
            if is_code and not hasattr(builtins, name):
                return True
    return False


def unstored_by(ending: Ending) -> list[str]:
    """Return the variables that a job has left only in its process."""
    names = []
    for group in groups_of(ending):
        names += group["changed_names"]
        for name, variable in group["variables"].items():
            if variable["why_not_stored"] not in (None, PROGRESS_BAR) and not name.startswith("_"):
                names.append(name)
    return names


def should_repeat(stored: StoredFacts, queue: str, role: Role) -> bool:
    """Return whether a short job that has succeeded runs again for its output or its set-up."""
    ending = stored.ending
    if ending is None or not _can_repeat(stored, ending):
        return False
    if role == "set-up":
        return True
    if not ending.get("has_commands") and (role != "output" or _has_data(ending)):
        return False
    # Behind the job to which a later cell is about to attach, this cell could wait for hours.
    return not stored.plane.invocations(queue, state=State.RUNNING, limit=1)


def _has_data(ending: Ending) -> bool:
    """Return whether a job has assigned or changed anything but modules, functions and classes."""
    kinds = (kind for name, kind in ending.get("descriptions", {}).items() if not name.startswith("_"))
    return bool(ending["changed"]) or any(kind not in _CODE_WORDS for kind in kinds)


def _can_repeat(stored: StoredFacts, ending: Ending) -> bool:
    """Return whether running a finished job again should give later cells the same inputs, at little cost."""
    if stored.written or any(use.kind in _WRITING for use in stored.uses.values()):
        return False
    if any(group["index"] is not None for group in groups_of(ending)):
        return False
    if ending.get("has_entropy") and _has_data(ending):
        return False
    records = stored.records()
    states = {Kind.SETTING.name_for(process_settings.generator_label(name)) for name in generators.GENERATORS}
    if not any(record.name in states for record in records):
        return True
    # It has seeded a generator, or else it has drawn numbers, of which its data may consist.
    with_objects = [each.name for each in records if each.slots and Kind.VARIABLE.includes(each.name)]
    descriptions = ending.get("descriptions", {})
    return not ending["changed"] and all(descriptions.get(name) in _CODE_WORDS for name in with_objects)
