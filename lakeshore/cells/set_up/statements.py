"""Find the parts of a statement that may change a library, and make a `Call` of one that can be repeated."""

from __future__ import annotations

import ast
import builtins
import copy
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from types import FunctionType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import bytecode, set_up_names
from lakeshore.analysis.modules import is_installed, is_standard_or_ours, namespace_of
from lakeshore.analysis.scopes import DEFINITIONS, loads
from lakeshore.analysis.set_up_names import is_setter, is_untracked
from lakeshore.analysis.side_effects import side_effects_of
from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.facts import Trait
from lakeshore.base.integrations.registry import facts_of, has_trait, package_of
from lakeshore.cells.resume.process.addresses import Address
from lakeshore.cells.resume.process.user_code import home_of, ignoring_errors, layers_of
from lakeshore.cells.set_up.record import Call, current, has_credential, is_plain, texts_in
from lakeshore.tracking import accesses

Locate = Callable[[str], Address | None]
"""Returns the part of a library that a variable is."""
_SQL_SETTING: Final = re.compile(r"(?im)(^|;)\s*(set|reset|load|use|pragma\s+(\w+\s*=|(en|dis)able))")
_SQL_CHANGE: Final = re.compile(r"(?im)(^|;)\s*(create|insert|update|delete|drop|alter|attach)\b")
__all__ = ["Probe", "is_seeding", "is_setter", "is_tracked", "may_set_up"]
_CONTAINERS: Final = (dict, list, set)
_MOST_ITEMS: Final = 1000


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
            if subject is None or not is_tracked(subject):
                continue
            if name is None or may_set_up(subject, name):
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
        if is_seeding(subject):  # unlike other calls, it has an effect each time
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


def is_tracked(address: Address) -> bool:
    """Return whether an address is in an installed library, and no other mechanism is responsible for it."""
    module = sys.modules.get(address.module)
    return module is not None and not is_untracked(str(address)) and is_installed(module)


def is_seeding(function: Address) -> bool:
    """Return whether a function seeds a random generator."""
    return "seed" in str(function).rpartition(".")[2].lower()


def may_set_up(function: Address, name: str) -> bool:
    """Return whether a call needs a closer look. `name` is its last attribute."""
    return set_up_names.may_set_up(str(function), name)


class Probe:
    """The state near a library's function before it is called: its modules, and the object that it is of.

    Attributes
    ----------
    is_opaque : bool
        Whether a change cannot be seen, because the function is compiled or of the standard library.
    is_of_container : bool
        Whether it is a method of a list, a set or a dict.
    patches_imports : bool
        Whether it assigns an attribute of something that it imports, as ``tqdm.pandas`` does.
    """

    def __init__(self, function: Address) -> None:
        self._package = package_of(function.module)
        self._owners: list[Any] = []
        self.is_of_container = False
        functions = []
        with ignoring_errors():
            receiver = function.parent.follow()
            if not is_standard_or_ours(self._package):  # its modules are full of caches
                functions = [each for each in layers_of(function.follow()) if type(each) is FunctionType]
            self._owners = [each.__globals__ for each in functions]
            self.is_of_container = type(receiver) in _CONTAINERS
            if issubclass(type(receiver), _CONTAINERS) or (functions and not namespace_of(receiver)):
                self._owners.append({"receiver": receiver})
        self.is_opaque = not functions
        self.patches_imports = any(map(_patches_imports, functions))
        self._before = dict(self._state())

    def has_changed(self) -> bool:
        """Return whether that state has changed."""
        now = dict(self._state())
        return any(now.get(key) != value for key, value in self._before.items())

    def _state(self) -> Iterator[tuple[tuple[int, str], list[int]]]:
        for owner in self._owners:
            for name, value in dict(owner).items():
                if not name.startswith("__") and "cache" not in name.lower():
                    yield (id(owner), name), self._numbers_of(value, depth=1)

    def _numbers_of(self, value: Any, depth: int) -> list[int]:
        """Return the ids of a value and its items, or of the attributes of one of the library's objects."""
        numbers = [id(value)]
        kind: Any = next((each for each in _CONTAINERS if issubclass(type(value), each)), None)
        if kind is not None:
            numbers.append(kind.__len__(value))
            if kind.__len__(value) <= _MOST_ITEMS:
                numbers += map(id, list(dict.values(value) if kind is dict else kind.__iter__(value)))
        elif depth and type(value) is not FunctionType and package_of(home_of(value)) == self._package:
            for name, each in list(libraries.attributes_of(value).items()):
                is_class_data = type(each) in (int, dict) and issubclass(type(value), type)
                if not (is_class_data and is_untracked(f"{home_of(value)}.{value.__name__}.{name}")):
                    numbers += self._numbers_of(each, depth - 1)
        return numbers


def _patches_imports(function: FunctionType) -> bool:
    imported = bytecode.arguments_of([function.__code__], {"IMPORT_FROM"})
    return any(name.variable in imported for name in side_effects_of(function.__code__).assigned)
