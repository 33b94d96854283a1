"""Recognize a cell that may change a library, as ``tqdm.pandas()`` does.

A job stores only those changes that `lakeshore.cells.set_up` can copy, so such a cell is better run again.
"""

from __future__ import annotations

import ast
import builtins
from collections.abc import Mapping
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.cells import generators, surroundings
from lakeshore.operations.stored import StoredFacts
from lakeshore.wire.parcel_records import Kind

LONGEST_SECONDS: Final = 60.0
"""The job of a cell with imports counts as short up to this time, since a new process needs them anyway."""
_CODE: Final = (ModuleType, FunctionType, type)
_CODE_WORDS: Final = ("module", "function", "class")
_WRITING: Final = ("output", "changing")


def may_set_up(tree: ast.Module, namespace: Mapping[str, Any]) -> bool:
    """Return whether a cell calls a module, class or function for its effect, or sets an attribute of one."""
    defined = set()
    for statement in tree.body:
        targets: list[ast.expr] = []
        if isinstance(statement, (ast.Import, ast.ImportFrom)):
            defined |= {(each.asname or each.name).partition(".")[0] for each in statement.names}
        elif isinstance(statement, (ast.FunctionDef, ast.ClassDef)):
            defined.add(statement.name)
        elif isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call):
            targets = [statement.value]
        elif isinstance(statement, ast.Assign):
            targets = [target for target in statement.targets if not isinstance(target, ast.Name)]
        for name in filter(None, map(_root_of, targets)):
            is_code = name in defined or issubclass(type(namespace.get(name)), _CODE)
            if is_code and not hasattr(builtins, name):
                return True
    return False


def _root_of(node: ast.expr) -> str | None:
    while isinstance(node, (ast.Call, ast.Attribute, ast.Subscript)):
        node = node.func if isinstance(node, ast.Call) else node.value
    return node.id if isinstance(node, ast.Name) else None


def can_repeat(stored: StoredFacts) -> bool:
    """Return whether running a finished job again should give later cells the same inputs, at little cost."""
    ending = stored.ending
    if ending is None or stored.written or any(use.kind in _WRITING for use in stored.uses.values()):
        return False
    if "resided" in ending and any(group["index"] is not None for group in ending["resided"]["groups"]):
        return False
    records = stored.records()
    states = {Kind.SETTING.name_for(surroundings.generator_label(name)) for name in generators.GENERATORS}
    if not any(record.name in states for record in records):
        return True
    # It has seeded a generator, or else it has drawn numbers, of which its data may consist.
    with_objects = [each.name for each in records if each.slots and Kind.VARIABLE.includes(each.name)]
    descriptions = ending.get("descriptions", {})
    return not ending["changed"] and all(descriptions.get(name) in _CODE_WORDS for name in with_objects)
