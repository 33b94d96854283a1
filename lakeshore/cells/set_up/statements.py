"""Find the parts of a statement that may change a library, and make a `Call` of one that can be repeated."""

from __future__ import annotations

import ast
import builtins
import copy
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from lakeshore.analysis.scopes import DEFINITIONS, loads
from lakeshore.base.integrations.facts import Trait
from lakeshore.base.integrations.registry import facts_of, has_trait, package_of
from lakeshore.cells.resume.process.addresses import Address
from lakeshore.cells.set_up import effects
from lakeshore.cells.set_up.record import Call, current, has_credential, is_plain, texts_in
from lakeshore.tracking import accesses

Locate = Callable[[str], Address | None]
"""Returns the part of a library that a variable is."""

_SQL_SETTING: Final = re.compile(r"(?im)(^|;)\s*(set|reset|load|use|pragma\s+(\w+\s*=|(en|dis)able))")
_SQL_CHANGE: Final = re.compile(r"(?im)(^|;)\s*(create|insert|update|delete|drop|alter|attach)\b")


class Part(NamedTuple):
    """A simple statement that may change a library.

    Attributes
    ----------
    subject : Address
        The function that it calls, or the object that it changes.
    name : str or None
        The name of the function, or None if the statement certainly changes `subject`.
    """

    statement: ast.stmt
    subject: Address
    name: str | None


def parts_of(statement: ast.stmt, locate: Locate) -> Iterator[Part]:
    """Yield the calls whose results are discarded, and the changes of items."""
    for each in _statements_in(statement):
        for node, name in _subjects_of(each):
            subject = _address_of(node, locate)
            if subject is None or not effects.is_tracked(subject):
                continue
            if name is None or effects.may_set_up(subject, name):
                yield Part(each, subject, name)


def registrations_of(definition: ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) -> Iterator[ast.stmt]:
    """Yield the decorators that register a function or class, each as a call."""
    for decorator in definition.decorator_list:
        if _name_of(decorator).startswith("register"):
            yield ast.Expr(ast.Call(decorator, [ast.Name(definition.name, ast.Load())], []))


def _statements_in(node: ast.AST) -> Iterator[ast.stmt]:
    if isinstance(node, ast.stmt):
        yield node
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, (ast.expr, *DEFINITIONS)):
            yield from _statements_in(child)


def _subjects_of(statement: ast.stmt) -> Iterator[tuple[ast.expr, str | None]]:
    targets: list[ast.expr] = []
    if isinstance(statement, (ast.Assign, ast.Delete)):
        targets = statement.targets
    elif isinstance(statement, ast.AugAssign):
        targets = [statement.target]
    for target in targets:
        # A plain attribute travels by its value instead.
        if any(isinstance(node, (ast.Subscript, ast.Call)) for node in ast.walk(target)):
            yield target, None
    call = getattr(statement, "value", None)
    if isinstance(call, ast.Call) and not isinstance(statement, (ast.AnnAssign, ast.AugAssign)):
        name = _name_of(call)
        if name in ("setattr", "delattr") and call.args:
            yield call.args[0], None
        elif all(isinstance(target, ast.Name) and target.id == "_" for target in targets):
            yield _callee_of(call), name


def _callee_of(node: ast.expr) -> ast.expr:
    while isinstance(node, ast.Call):
        node = node.func
    return node


def _name_of(node: ast.expr) -> str:
    callee = _callee_of(node)
    return str(getattr(callee, "attr", None) or getattr(callee, "id", ""))


def _address_of(node: ast.expr, locate: Locate) -> Address | None:
    """Return the address of the dotted name with which an expression starts, if it stays in the library."""
    attributes: list[str] = []
    while isinstance(node, (ast.Attribute, ast.Call, ast.Subscript)):
        if isinstance(node, ast.Attribute):
            attributes.insert(0, node.attr)
            node = node.value
        elif isinstance(node, ast.Subscript):
            attributes = []
            node = node.value
        elif _name_of(node).startswith("get") and not node.args and not node.keywords:
            attributes = []
            node = node.func
        else:  # it makes a new object, as in ``px.bar(df).update()``
            return None
    start = locate(node.id) if isinstance(node, ast.Name) else None
    return start and start.then(*attributes)


class Arguments:
    """The variables and strings of a part.

    Attributes
    ----------
    has_data : bool
        Whether a variable is neither a part of a library nor a plain value.
    sets_database, changes_tables : bool
        Whether it does so in the library's default connection, whose state is in compiled code.
    """

    def __init__(self, part: Part, namespace: Mapping[str, Any], locate: Locate) -> None:
        self._part = part
        self._locate = locate
        self._nodes = list(ast.walk(part.statement))
        self._libraries: dict[str, Address] = {}
        self._values: dict[str, Any] = {}
        self.has_data = False
        for name in sorted(loads(part.statement) & namespace.keys()):
            address = locate(name)
            if address is not None:
                self._libraries[name] = address
            elif is_plain(namespace[name]):
                self._values[name] = namespace[name]
            else:
                self.has_data = True
        constants = [node.value for node in self._nodes if isinstance(node, ast.Constant)]
        self._texts = texts_in([constants, list(self._values.values())])
        sql = "\n".join(self._texts) if has_trait(part.subject.module, Trait.HAS_DEFAULT_DATABASE) else ""
        self.sets_database = bool(_SQL_SETTING.search(sql))
        self.changes_tables = bool(_SQL_CHANGE.search(sql))

    def call(self) -> Call | None:
        """Return the call that repeats the part, or None if that is unsafe or may give another result."""
        statement = self._part.statement
        subject = self._part.subject
        source = ast.unparse(statement)
        if self.has_data or self.changes_tables or isinstance(statement, ast.AugAssign):
            return None
        if accesses.named_in(self._texts):  # compiled code may read or write a file that it is given
            return None
        if re.match(facts_of(package_of(subject.module)).unrepeatable_calls, str(subject)):
            return None
        if has_credential(source, self._texts) or not all(map(self._is_repeatable, self._nodes)):
            return None
        digest = current.digest_of([source, self._libraries, self._values])
        if digest is None:
            return None
        if effects.is_seeding(subject):  # unlike other calls, it has an effect each time
            digest += str(len(current.calls)).encode()
        # Later statements may change a list or a dict.
        return Call(digest, subject, source, self._libraries, copy.deepcopy(self._values))

    def _is_repeatable(self, node: ast.AST) -> bool:
        """Return False for a call of anything but the library itself and conversions, such as a clock."""
        if not isinstance(node, ast.Call):
            return not isinstance(node, ast.Await)
        name = _name_of(node)
        callee = _address_of(_callee_of(node), self._locate)
        if callee is None:
            return False
        package = package_of(callee.module)
        if package == "builtins":
            return name in ("setattr", "delattr") or isinstance(getattr(builtins, name, None), type)
        return package in ("pathlib", package_of(self._part.subject.module))
