"""Decides about the values of a module that cannot be shown to be unchanged, nor to have changed."""

from __future__ import annotations

import ast
import contextlib
import enum
import functools
import os
import re
from pathlib import PurePath
from typing import Any, Final

from lakeshore.analysis.modules import is_users_definition
from lakeshore.analysis.parsing import parse_source
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.source_scan import depends_on_machine
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.functions.project.mentions import parts_of
from lakeshore.functions.project.module_origins import Origin, Place, recorded_origins
from lakeshore.functions.project.module_places import is_data, survives_copying
from lakeshore.functions.project.unobserved import Uses

_DEVICE: Final = re.compile(r"(cuda|mps|xpu)(:\d+)?")


def is_doubtful(origin: Origin, place: Place) -> bool:
    """Return whether a value may differ from the import, although it equals the record of the module."""
    path, owner, value = place
    recorded = origin.fingerprints.get(path)
    if recorded is not None and not recorded.is_complete:
        is_suspect = True
    else:
        is_used = not _uses_before(origin).mentioned.isdisjoint(_names_of(path))
        is_suspect = is_assigned(origin, path) or (is_used and can_change(value))
    if not is_suspect or not is_data(value) or is_token(value) or not survives_copying(owner, value):
        return False
    return id(value) not in origin.borrowed and not _equals_literal(origin.source, path, value)


def is_assigned(origin: Origin, path: str) -> bool:
    """Return whether code that ran before the record of a module may have assigned to a place, or into it."""
    return path.rpartition(".")[2] in _uses_before(origin).written


def may_be_sent(origin: Origin, place: Place) -> bool:
    """Return whether a value that `is_doubtful` can safely replace the value of a worker's own import."""
    path, _, value = place
    if is_possible_credential(path, value):
        return False
    if is_assigned(origin, path) or hasattr(type(value), "__array__"):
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


def _uses_before(origin: Origin) -> Uses:
    return origin.gap.uses(each.source for each in list(recorded_origins().values()))


def _names_of(path: str) -> list[str]:
    """Return the names by which code may reach a place. Calling a function may change what it keeps."""
    names = path.split(".")
    return names if names[-1] in ("cell_contents", "__defaults__", "__kwdefaults__") else names[-1:]


def _is_of_machine(value: object) -> bool:
    if type(value) is str:
        return value.startswith(os.sep) or _DEVICE.fullmatch(value) is not None
    return issubclass(type(value), PurePath)


def _equals_literal(source: bytes, path: str, value: object) -> bool:
    expression = _assignments_in(source).get(path)
    if expression is None:
        return False
    with contextlib.suppress(ValueError, TypeError):  # it is not a literal
        literal = ast.literal_eval(expression)
        is_plain = all(type(part) in (*ATOMS, dict, list, set, tuple) for part in parts_of([value]))
        return is_plain and type(literal) is type(value) and bool(literal == value)
    return False


@functools.lru_cache(maxsize=256)
def _assignments_in(source: bytes) -> dict[str, ast.expr | None]:
    """Return what the top level and its classes assign to each place, or None if that depends on more."""
    tree = parse_source(source)
    nodes = [("", node) for node in tree.body] if tree else []
    found: dict[str, ast.expr | None] = {}
    for start, node in nodes:  # the list grows in this loop
        match node:
            case ast.ClassDef(name=name):
                nodes += [(f"{start}{name}.", inner) for inner in node.body]
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                found[start + name] = None if start + name in found else node.value
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                pass
            case _:
                names = (each.id for each in ast.walk(node) if isinstance(each, ast.Name))
                found |= dict.fromkeys(found.keys() & {start + name for name in names})
    return found
