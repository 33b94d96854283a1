"""The parameters of a cell: the small values that it reads, or sets at its top.

They are stored with its job where a call has its arguments, so that tables and searches treat both alike.
Values are inspected through their types and dictionaries only, so that none of the user's code runs.
"""

from __future__ import annotations

import ast
import enum
import math
import re
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from pathlib import PurePath
from types import FunctionType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any, Final

from lakeshore.analysis.cell_names import timed_body
from lakeshore.analysis.modules import namespace_of
from lakeshore.analysis.parsing import parse_cell
from lakeshore.analysis.scopes import bindings
from lakeshore.analysis.top_values import Path, constant_of, name_of, path_of, starts_with, top_values
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.base.integrations.features import Feature
from lakeshore.base.patching import tolerating
from lakeshore.cells.request import Cell

MOST_PARAMETERS: Final = 200
_MOST_ENTRIES: Final = 64
"""A larger dict is data, such as a vocabulary."""
_MOST_ITEMS: Final = 8
_LONGEST_TEXT: Final = 200
_DEPTH: Final = 4
_INITIAL: Final = (0, -1, None, "", math.inf, -math.inf)
"""A variable that starts with one of these, and that the cell assigns again, is a counter or a result."""
_SETTINGS_CLASS: Final = re.compile(
    r"(conf(ig(uration)?)?|cfg|args|arguments|namespace|param(eter)?s|settings|opt(ion)?s)(dict)?$",
    re.IGNORECASE,
)
_DECLARED_FIELDS: Final = frozenset({"__dataclass_fields__", "__attrs_attrs__", "__pydantic_fields__"})
OPTIMIZER_GROUPS: Final = Feature[str]("sweeps")
"""By class, the attribute of an optimizer that has a dict of settings for each group of weights."""
_OF_OPTIMIZER: Final = ("lr", "initial_lr", "momentum", "weight_decay")
"""A scheduler keeps the rate that the optimizer was created with as ``initial_lr``."""
NOT_SMALL: Final = object()


def parameters_of(cell: Cell, namespace: Mapping[str, Any], outdated: Collection[str] = ()) -> dict[str, Any]:
    """Return the parameters of a cell by name, such as ``lr`` or ``cfg.lr``, without possible credentials.

    `outdated` are the variables whose current values only a worker or the store has.
    """
    parameters: dict[str, Any] = {}
    with tolerating("record the parameters of the cell"):
        tree = _code_of(cell["code"])
        names = set(cell["firm"]) - set(outdated)
        found: dict[Path, Any] = {}
        for name in sorted(names):
            if name in namespace and not name.startswith("_"):
                found.update(islice(_leaves((name,), namespace[name]), MOST_PARAMETERS))
                found.update(_of_optimizer(name, namespace[name], tree))
        found.update(_of_own_modules(tree, namespace, cell["identity"].get("used_modules", {})))
        _add_top_values(found, tree)
        for path in found.keys() & _growing(tree):
            del found[path]
        public = [path for path, value in found.items() if not is_possible_credential(name_of(path), value)]
        for path in sorted(public, key=lambda path: len(path) > 1)[:MOST_PARAMETERS]:
            parameters[name_of(path)] = found[path]
    return parameters


def _code_of(text: str) -> ast.Module:
    """Parse a cell. If all of it is under ``%%time``, return the code within."""
    tree = parse_cell(text) or ast.Module([], [])
    body = timed_body(tree)
    return tree if body is None else _code_of(str(body.value))


def _growing(tree: ast.Module) -> set[Path | None]:
    """Return the lists that the cell appends to, which are results."""
    attributes = (node for node in ast.walk(tree) if isinstance(node, ast.Attribute))
    return {path_of(node.value) for node in attributes if node.attr in ("append", "extend")}


def _of_optimizer(name: str, value: Any, tree: ast.Module) -> Iterator[tuple[Path, Any]]:
    """Yield the settings of an optimizer, except those that the cell may set, as in ``g["lr"] = x``.

    They can differ from the variables that it was created from. Groups that differ give a tuple.
    """
    attribute = OPTIMIZER_GROUPS.for_class(type(value))
    groups = attribute and attributes_of(value).get(attribute)
    if type(groups) is not list or any(type(group) is not dict for group in groups):
        return
    assigned = set()
    for node in ast.walk(tree):
        match node:
            case ast.Subscript(slice=ast.Constant(value=str(key)), ctx=ast.Store()):
                assigned.add(key)
    for key in _OF_OPTIMIZER:
        items = tuple(_scalar(group.get(key, NOT_SMALL)) for group in groups)
        if key not in assigned and NOT_SMALL not in items:
            small = items[0] if len(set(items)) == 1 else small_value(items)
            if small is not NOT_SMALL:
                yield (name, key), small


def _of_own_modules(
    tree: ast.Module, namespace: Mapping[str, Any], modules: Collection[str]
) -> Iterator[tuple[Path, Any]]:
    """Yield the small values that the cell reads from the user's modules, as in ``config.LR``."""
    for node in ast.walk(tree) if modules else ():
        match node:
            case ast.Attribute(value=ast.Name(id=name), attr=attribute):
                module = namespace.get(name)
                members = namespace_of(module) if issubclass(type(module), ModuleType) else {}
                is_own = members.get("__name__") in modules
                if is_own and attribute in members and not callable(members[attribute]):
                    yield from _leaves((name, attribute), members[attribute])


def _add_top_values(found: dict[Path, Any], tree: ast.Module) -> None:
    """Add the constants at the top of a cell, and remove the notebook's values that it replaces there."""
    bound = bindings(tree)
    variables = {path[0] for path in found}
    for path, node, _ in top_values(tree):
        if isinstance(node, ast.ClassDef) or any(str(step).startswith("_") for step in path):
            continue
        value = _value_of(node, found)
        is_derived = any(path_of(inner) == path for inner in ast.walk(node))  # as in `lr = lr / 2`
        if not is_derived and path[0] in variables:
            for replaced in [each for each in found if starts_with(each, path)]:
                del found[replaced]
        variables.add(path[0])
        is_result = len(bound.get(str(path[0]), ())) > 1 and value in _INITIAL
        if value is not NOT_SMALL and not is_result:
            found[path] = value


def _value_of(node: ast.expr, known: Mapping[Path, Any]) -> Any:
    try:
        return small_value(constant_of(node))
    except ValueError:
        return known.get(path_of(node) or (), NOT_SMALL)


def _leaves(path: Path, value: Any) -> Iterator[tuple[Path, Any]]:
    """Yield a small value, or the small entries of an object that holds settings."""
    small = small_value(value)
    if small is not NOT_SMALL:
        yield path, small
        return
    entries = _settings_in(value) if len(path) <= _DEPTH else {}
    for key, item in entries.items():
        if type(key) is not str or key.startswith("_") or not key.isprintable() or len(key) > _LONGEST_TEXT:
            continue
        if issubclass(type(item), type) and not _settings_in(item):  # such as the class of an optimizer
            yield (*path, key), type.__dict__["__name__"].__get__(item)
        else:
            yield from _leaves((*path, key), item)


def small_value(value: Any) -> Any:
    """Return a number, a short text or a short sequence of them as plain data, and otherwise `NOT_SMALL`."""
    kind = type(value)
    if kind not in (list, tuple):
        return _scalar(value)
    if not 0 < len(value) <= _MOST_ITEMS:
        return NOT_SMALL
    items = kind(map(_scalar, value))
    return NOT_SMALL if any(item is NOT_SMALL for item in items) else items


def _scalar(value: Any) -> Any:
    kind = type(value)
    if value is None or kind is bool or kind is float:
        return value
    if kind is int:
        return value if value.bit_length() < 64 else NOT_SMALL
    if kind is str:
        return value if len(value) <= _LONGEST_TEXT and value.isprintable() else NOT_SMALL
    if issubclass(kind, enum.Enum):
        return _scalar(attributes_of(value).get("_name_"))
    if issubclass(kind, PurePath) and kind.__module__.startswith("pathlib"):
        return _scalar(str(value))
    if registry.has_role(kind, Role.DEVICE) or registry.has_role(kind, Role.DTYPE):
        return _scalar(str(value))
    if registry.has_role(kind, Role.SCALAR) and value.dtype.kind in "biufU":
        item = value.item()
        return NOT_SMALL if type(item) is kind else _scalar(item)
    return NOT_SMALL


def _settings_in(value: Any) -> Mapping[Any, Any]:
    """Return the entries of an object that holds settings, or none for any other object."""
    kind = type(value)
    if issubclass(kind, dict):
        return dict(dict.items(value)) if dict.__len__(value) <= _MOST_ENTRIES else {}
    if issubclass(kind, type):
        members = _members_of(value)
        is_used_as_object = _is_plain_class(members) and _DECLARED_FIELDS.isdisjoint(members)
        return _data_among(members) if is_used_as_object else {}
    members = _members_of(kind)
    if issubclass(kind, tuple):
        return dict(zip(members.get("_fields", ()), tuple.__iter__(value), strict=False))
    is_declared = not _DECLARED_FIELDS.isdisjoint(members)
    if not (is_declared or _is_plain_class(members) or _SETTINGS_CLASS.search(kind.__name__)):
        return {}
    own = attributes_of(value)
    if members["__module__"].startswith("omegaconf."):
        return _of_omegaconf(own)
    if members["__module__"].startswith("ml_collections."):
        return _settings_in(own.get("_fields"))
    defaults = _data_among(members) if members["__module__"] == "__main__" else {}
    defaults.pop("model_config", None)  # the options of Pydantic itself
    entries = defaults | own
    if len(entries) > _MOST_ENTRIES:  # as in `TrainingArguments`, of which people set only a few
        changed = (name for name, item in own.items() if small_value(members.get(name)) != small_value(item))
        return {name: own[name] for name in islice(changed, _MOST_ENTRIES)}
    return entries


def _of_omegaconf(attributes: Mapping[str, Any]) -> Mapping[Any, Any]:
    nodes = _settings_in(attributes.get("_content"))
    return {key: attributes_of(node).get("_val", node) for key, node in nodes.items()}


def _members_of(cls: type) -> dict[str, Any]:
    """Return the attributes that a class defines or inherits, other than those of `object`."""
    members: dict[str, Any] = {"__module__": ""}
    for base in reversed(type.__dict__["__mro__"].__get__(cls)[:-1]):
        members.update(type.__dict__["__dict__"].__get__(base))
    if type(members["__module__"]) is not str:
        members["__module__"] = ""
    return members


def _is_plain_class(members: Mapping[str, Any]) -> bool:
    """Return whether a class is the notebook's and has no methods, apart from special ones."""
    methods = (name for name, member in members.items() if type(member) is FunctionType)
    return members["__module__"] == "__main__" and all(name.startswith("__") for name in methods)


def _data_among(members: Mapping[str, Any]) -> dict[str, Any]:
    return {name: member for name, member in members.items() if not name.startswith("_")}


def attributes_of(obj: Any) -> dict[str, Any]:
    """Return the attributes that an object stores in its dictionary and its slots."""
    attributes: dict[str, Any] = {}
    for name, member in _members_of(type(obj)).items():
        if name == "__dict__" and type(member) in (GetSetDescriptorType, MemberDescriptorType):
            attributes.update(member.__get__(obj))
        elif type(member) is MemberDescriptorType and not name.startswith("__"):
            try:
                attributes[name] = member.__get__(obj)
            except AttributeError:  # the slot is empty
                continue
    return attributes
