"""Find where a user would type a swept value into the earlier cells."""

from __future__ import annotations

import ast
import contextlib
import inspect
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from lakeshore.analysis.scopes import as_module, loads, own_nodes
from lakeshore.analysis.syntax import called_name, last_name
from lakeshore.analysis.top_values import Path, TopValue, assigned_values, constant_of, path_of, starts_with
from lakeshore.cell_jobs.reuse.history.outlines import Outlines
from lakeshore.cell_jobs.reuse.history.records import Executed
from lakeshore.cell_jobs.reuse.history.written import module_of
from lakeshore.cell_jobs.sweeps import places
from lakeshore.cell_jobs.sweeps.edits import Edit, adding_keyword, replacing
from lakeshore.cells.parameters import NOT_SMALL, small_value
from lakeshore.functions.source import signature_of

_Editor = Callable[[str], Edit]
_CONTAINERS: Final = ("dict", "Namespace", "SimpleNamespace")


class Site(NamedTuple):
    """The statement that gets a value.

    Attributes
    ----------
    editors : list of callable
        Each returns an edit of the statement, given the value's source.
    is_added : bool
        Whether the statement is a new one, which follows the user's and only sets the value. The other
        results of the user's statement then stay valid.
    """

    record: Executed
    editors: list[_Editor]
    is_added: bool = False


class Sites:
    """Finds sites among `statements`, and inserts those that it adds."""

    def __init__(self, statements: list[Executed], namespace: dict[str, Any], outlines: Outlines) -> None:
        self._statements = statements
        self._own = list(statements)
        self._namespace = namespace
        self._outlines = outlines

    def find(self, path: Path) -> Site:
        """Return the last assignment of a path that does not just adjust its value, as ``lr *= 2`` does."""
        return self._find(path, self._own)

    def _find(self, path: Path, statements: list[Executed]) -> Site:
        root = str(path[0])
        changers: list[Executed] = []
        is_adjusted = False
        for record in reversed(statements):
            if root not in record.writes and (len(path) == 1 or root not in record.reads):
                continue
            tree = record.tree()
            found = _assignments(tree, path)
            exact = [each.node for each in found if each.path == path]
            if not found and _adjusts(tree, path):
                is_adjusted = True
            elif found and (root in record.writes or not isinstance(tree.body[0], ast.If)):
                if changers and not is_adjusted and self._was_overwritten(path, exact):
                    return self._added(path, changers[0])
                return self._within(record, path, found)
            elif root in record.assigns - record.reads or (
                root in record.writes and _names_key(record, path)
            ):
                return self._added(path, record)
            elif root in record.writes:
                changers.append(record)
        return self._added(path, changers[0] if changers else None)

    def _was_overwritten(self, path: Path, values: list[ast.expr | ast.ClassDef]) -> bool:
        """Return whether an entry no longer has its typed value, as after ``cfg.update(overrides)``."""
        with contextlib.suppress(ValueError, places.NoSuchPart):
            present = small_value(places.value_at(self._namespace, path))
            if len(path) > 1 and values and isinstance(values[-1], ast.expr) and present is not NOT_SMALL:
                return type(present) is not list and bool(constant_of(values[-1]) != present)
        return False

    def _within(self, record: Executed, path: Path, found: list[TopValue]) -> Site:
        """Return the site for a statement that assigns a path or its owner."""
        exact = [each.node for each in found if each.path == path]
        nearest = max(found, key=lambda each: len(each.path))
        calls = [each.node for each in found if each.path != path and isinstance(each.node, ast.Call)]
        derives = _uses_at_once(record, path) or not all(only_stores(call, self._namespace) for call in calls)
        if exact and derives:
            return Site(record, [partial(replacing, node) for node in exact])
        before = self._own[: self._own.index(record)]
        alias = None if exact else path_of(nearest.node)
        if alias is not None and self._is_same(alias, nearest.path):  # as in `cfg = CFG`
            return self._find((*alias, *path[len(nearest.path) :]), before)
        if isinstance(nearest.node, ast.Call) and nearest.path == path[:-1]:
            editor = self._argument(nearest.node, str(path[-1]))
            if editor is not None and derives:
                return Site(record, [editor])
            site = None if editor else _in_class(called_name(nearest.node), str(path[-1]), before)
            if site is not None:
                return site
        return self._added(path, record)

    def _is_same(self, one: Path, other: Path) -> bool:
        with contextlib.suppress(places.NoSuchPart):
            return places.value_at(self._namespace, one) is places.value_at(self._namespace, other)
        return False

    def _argument(self, call: ast.Call, key: str) -> _Editor | None:
        """Return how to pass a value to a call that has a parameter for it."""
        for keyword in call.keywords:
            if keyword.arg == key:
                return partial(replacing, keyword.value)
        try:
            callee = places.value_at(self._namespace, path_of(call.func) or ())
            parameters = signature_of(callee).parameters
        except (places.NoSuchPart, TypeError, ValueError):
            return None
        if key not in parameters or ast.Starred in map(type, call.args):
            return None
        index = list(parameters).index(key)
        if index < len(call.args) and parameters[key].kind is not inspect.Parameter.KEYWORD_ONLY:
            return partial(replacing, call.args[index])
        for keyword in call.keywords:
            if keyword.arg is None:
                return partial(_overriding, keyword.value, key)
        return partial(adding_keyword, call, key)

    def _added(self, path: Path, after: Executed | None) -> Site:
        root = str(path[0])
        source = _setting(self._namespace, path, "...")
        record = Executed(after.count, after.line, source) if after else Executed(0, 1, source)
        if len(path) == 1:
            record.assigns.add(root)
        else:
            owner = id(places.value_at(self._namespace, path[:-1]))
            others = self._outlines.mutable(after.shares if after else ())
            record.reads.add(root)
            record.changes = {root} | {name for name in others if owner in self._outlines.of(name).marks}
            record.changes.update(filter(None, [module_of(self._namespace[root])]))
        self._statements.insert(self._statements.index(after) + 1 if after else 0, record)
        constants = (node for node in ast.walk(record.tree()) if isinstance(node, ast.Constant))
        return Site(
            record, [partial(replacing, node) for node in constants if node.value is ...], is_added=True
        )


def only_stores(call: ast.Call, namespace: dict[str, Any]) -> bool:
    """Return whether a call makes an object of its arguments, without deriving anything from them."""
    cls = namespace.get(ast.unparse(call.func))
    is_record = hasattr(cls, "__dataclass_fields__") and not hasattr(cls, "__post_init__")
    return is_record or called_name(call) in _CONTAINERS


def _overriding(options: ast.expr, key: str, source: str) -> Edit:
    return replacing(options, f"{{**({ast.unparse(options)}), {key!r}: {source}}}")


def _assignments(tree: ast.Module, path: Path) -> list[TopValue]:
    """Return the assignments of a path and of its owners, in any branch, that do not read their target."""
    statements = (node for node in own_nodes(tree) if isinstance(node, ast.stmt))
    found = (each for each in assigned_values(as_module(*statements)) if starts_with(path, each.path))
    return [each for each in found if each.path not in map(path_of, ast.walk(each.node))]


def _adjusts(tree: ast.Module, path: Path) -> bool:
    """Return whether a statement computes a path from its former value."""
    for node in own_nodes(tree):
        if isinstance(node, ast.AugAssign) and path_of(node.target) == path:
            return True
        if isinstance(node, ast.Assign) and path in map(path_of, node.targets):
            return path in map(path_of, ast.walk(node.value))
    return False


def _names_key(record: Executed, path: Path) -> bool:
    """Return whether a statement may set an entry, as ``cfg.update(lr=0.1)`` does, or cannot be read."""
    for node in ast.walk(record.tree()):
        if isinstance(node, ast.Call) and called_name(node) in ("update", "setattr", "replace", "_replace"):
            words = (getattr(each, "arg", None) or getattr(each, "value", None) for each in ast.walk(node))
            return len(path) > 1 and path[-1] in words
    return record.obstacle is not None


def _uses_at_once(record: Executed, path: Path) -> bool:
    """Return whether the statement that assigns a path also passes its value on."""
    match record.tree().body:
        case [ast.Assign(targets=targets)]:
            return len(targets) > 1
        case [ast.ClassDef() as definition]:
            return path[-1] in loads(definition) or bool(definition.decorator_list or definition.bases)
    return path[0] in loads(record.tree()) | record.indirect


def _in_class(name: str, key: str, statements: list[Executed]) -> Site | None:
    """Return the assignment of an attribute in a class that derives other attributes from it."""
    record = next((each for each in reversed(statements) if name in each.assigns), None)
    definition = record.tree().body[0] if record else None
    if record is None or not isinstance(definition, ast.ClassDef):
        return None
    body = [each for each in definition.body if not isinstance(each, ast.FunctionDef)]
    paths: list[Path] = [(key,)]
    for each in definition.body:
        if isinstance(each, ast.FunctionDef) and each.name in ("__init__", "__post_init__"):
            body += each.body
            paths += [(first.arg, key) for first in each.args.args[:1]]
    tree = as_module(*body)
    values = [each.node for each in assigned_values(tree) if each.path in paths]
    read = (node for node in ast.walk(tree) if isinstance(getattr(node, "ctx", None), ast.Load))
    return Site(record, [partial(replacing, values[0])]) if values and key in map(last_name, read) else None


def _spelled(namespace: dict[str, Any], path: Path) -> str:
    """Return the expression for a path, which does not tell attributes from keys."""
    if len(path) == 1:
        return str(path[0])
    step = path[-1]
    owner = places.value_at(namespace, path[:-1])
    is_item = isinstance(step, int) or (isinstance(owner, Mapping) and step in owner)
    return _spelled(namespace, path[:-1]) + (f"[{step!r}]" if is_item else f".{step}")


def _setting(namespace: dict[str, Any], path: Path, value: str) -> str:
    """Return the statement that does what `places.swap` does."""
    if len(path) == 1:
        return f"{path[0]} = {value}"
    step = path[-1]
    owner = places.value_at(namespace, path[:-1])
    name = _spelled(namespace, path[:-1])
    if isinstance(owner, tuple) and isinstance(step, int):
        return _setting(namespace, path[:-1], f"(*{name}[:{step}], {value}, *{name}[{step + 1}:])")
    if isinstance(owner, tuple):
        return _setting(namespace, path[:-1], f"{name}._replace({step}={value})")
    has_setter = inspect.isfunction(type(owner).__setattr__)  # as a frozen class has
    if has_setter and places.is_attribute(owner, step) and not isinstance(owner, Mapping):
        return f"object.__setattr__({name}, {step!r}, {value})"
    return f"{_spelled(namespace, path)} = {value}"
