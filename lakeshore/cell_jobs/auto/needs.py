"""Find out whether Python code needs the kernel, from the objects that its names refer to."""

from __future__ import annotations

import ast
import builtins
import functools
import re
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import bytecode
from lakeshore.analysis.imports import all_imports
from lakeshore.analysis.modules import namespace_of
from lakeshore.analysis.name_flow import required_names
from lakeshore.analysis.parsing import compile_tree
from lakeshore.analysis.scopes import bindings, name_of_alias
from lakeshore.analysis.search import Search
from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.registry import facts_of, package_of
from lakeshore.base.patching import tolerating
from lakeshore.cell_jobs.client.code import INSTALLS, names_in
from lakeshore.notebook.submit.source import FUTURES

KERNEL_NEEDS: Final = Feature[Callable[[], str | None]]("auto")
"""Functions that return why code that uses their library now needs the kernel, after "because it"."""

INSTALLS_PACKAGES: Final = "installs packages"
_ASKS: Final = "asks for input"
_SUBMITS: Final = "uses lakeshore's Python API"
_USES_SHELL: Final = "uses the kernel's IPython shell"
_NEEDS: Final = {
    _ASKS: (
        "builtins.input", "getpass.getpass", "getpass.unix_getpass", "getpass.win_getpass",
        "ipykernel.kernelbase.raw_input", "ipykernel.kernelbase.getpass",
    ),
    "starts the debugger": ("builtins.breakpoint", "pdb", "ipdb", "IPython.core.debugger"),
    "uses widgets": ("ipywidgets",),
    "uses `google.colab`": ("google.colab",),
    _USES_SHELL: ("IPython.core.autocall", "IPython.core.magic"),
    _SUBMITS: (
        "lakeshore.queues", "lakeshore.planes", "lakeshore.executor", "lakeshore.pools",
        "lakeshore.notebook_jobs", "lakeshore.operations.connect", "lakeshore.functions.thunk",
        "lakeshore.functions.udf", "lakeshore.worker.thread", "lakeshore.worker.loop",
    ),
}  # fmt: skip
"""For each reason to run in the kernel, the modules and definitions that give it."""
_CHOOSE_BACKEND: Final = frozenset({"parallel_config", "parallel_backend", "Parallel"})
_SHELL_OF_A_JOB: Final = frozenset({"system", "getoutput", "run_line_magic", "run_cell_magic", "__class__"})
"""The attributes of ``get_ipython()`` that code can also use in a job."""
_ENTERED: Final = (list, tuple, dict, MethodType, staticmethod, classmethod, functools.partial)
"""Other objects only count by their class, since a cell may well leave their attributes unused."""
_MOST_ITEMS: Final = 100
"""How many items of a container are examined. A widget among the others is found when pickling fails."""
_MOST_OBJECTS: Final = 5000


class Imported(NamedTuple):
    """One item of an import statement: what it imports, the variable that it assigns, and what that holds."""

    full_name: str
    variable: str
    target: str


def imported_names(statement: ast.Import | ast.ImportFrom) -> Iterator[Imported]:
    """Yield the items of an import statement."""
    for alias in statement.names:
        variable = name_of_alias(alias)
        if isinstance(statement, ast.ImportFrom):
            full_name = f"{statement.module}.{alias.name}"
            yield Imported(full_name, variable, full_name)
        else:
            yield Imported(alias.name, variable, alias.name if alias.asname else variable)


def need_of_name(full_name: str) -> str | None:
    """Return why a module or definition, such as ``getpass.getpass``, needs the kernel, or None."""
    if re.match(facts_of(package_of(full_name)).prompts, full_name):
        return _ASKS
    for reason, names in _NEEDS.items():
        if any(f"{full_name}.".startswith(f"{name}.") for name in names):
            return reason
    return None


class Names:
    """The meaning of the names in one cell: its own imports, and otherwise the notebook's variables."""

    def __init__(self, shell: Any, cell: ast.Module) -> None:
        self._shell = shell
        self._imports: dict[str, list[str]] = {}
        for tree in (cell, *names_in(shell, cell).inner):
            for node in ast.walk(tree):
                if isinstance(node, (ast.Import, ast.ImportFrom)):
                    for imported in imported_names(node):
                        self._imports[imported.variable] = imported.target.split(".")

    def full_name(self, expression: ast.expr) -> str:
        """Return the full name, such as ``os.chdir``, of a module's member. Return "" for other values."""
        if isinstance(expression, ast.Attribute):
            owner = self.full_name(expression.value)
            return owner and f"{owner}.{expression.attr}"
        if not isinstance(expression, ast.Name):
            return ""
        if expression.id in self._imports:
            return ".".join(self._imports[expression.id])
        value = self._shell.user_ns.get(expression.id)
        if issubclass(type(value), (ModuleType, FunctionType)):
            return next(_full_names(value))
        return ""

    def need_of(self, tree: ast.Module) -> str | None:
        """Return why some statements of the cell need the kernel, as the words after "because it"."""
        flags = self._shell.compile.flags & FUTURES
        trees = [tree, *names_in(self._shell, tree).inner]
        if any(map(_uses_shell, trees)):
            return _USES_SHELL
        try:
            with warnings.catch_warnings(action="ignore"):  # IPython shows them
                codes = [compile_tree(each, flags) for each in trees]
        except SyntaxError:  # `%%lakeshore run` reports it before any statement has run
            return None
        own: set[str] = set()
        for each in trees:
            own |= bindings(each).keys() - required_names(each, flags=flags).keys()
        with tolerating("check whether a cell needs the kernel"):  # a metaclass may raise anything
            uses = _Uses(self._shell.user_ns)
            uses.add_cell(codes, own, self._imports)
            return uses.first_need()
        return None


class _Uses:
    """What a cell uses, also through the notebook's functions, classes and containers.

    It does not enter modules. Those often contain a prompt or a breakpoint that a normal run never reaches.
    """

    def __init__(self, namespace: Mapping[str, Any]) -> None:
        self._namespace = namespace
        self._full_names: list[str] = []
        self._values: list[Any] = []
        self._needs: list[str] = []

    def add_cell(self, codes: list[CodeType], own: set[str], imports: Mapping[str, list[str]]) -> None:
        """Add what a cell uses. `own` has the variables that it assigns before it reads them."""
        definitions: dict[str, list[CodeType]] = {}
        running = list(codes)
        for code in codes:
            for inner in bytecode.inner_codes(code):
                if inner.co_name.isidentifier():  # a function or class only counts once the cell uses it
                    definitions.setdefault(inner.co_name, []).extend(bytecode.all_codes(inner))
                else:
                    running += bytecode.all_codes(inner)
        for code in running:  # the list grows while this loop runs
            self._check_literals(code)
            for variable, *attributes in bytecode.dotted_reads(code):
                running += definitions.pop(variable, [])
                if variable in imports:
                    package, *members = imports[variable]
                    self._add_member(package, [*members, *attributes])
                elif variable not in own:
                    self._add_variable(variable, attributes)
            if bytecode.is_function(code):  # its imports are local variables, which `dotted_reads` omits
                self._add_imports(code)

    def first_need(self) -> str | None:
        """Return the first reason to run in the kernel that the added code gives, or None."""
        search = Search(
            _MOST_OBJECTS,
            most_items=_MOST_ITEMS,
            code=_definition_parts,
            skips=lambda kind: kind not in _ENTERED,
        )
        while self._values:  # the code that is found adds further values
            values = self._values
            self._values = []
            for value in search.through(values):
                self._note(value)
        full_names = dict.fromkeys(self._full_names)
        self._needs += filter(None, map(need_of_name, full_names))
        checks = KERNEL_NEEDS.declared({package_of(name) for name in full_names if "." in name})
        self._needs += filter(None, (check() for check in checks))
        return next(iter(self._needs), None)

    def _add_variable(self, variable: str, attributes: Sequence[str]) -> None:
        if variable in self._namespace:
            self._add_value(self._namespace[variable], attributes)
        elif variable in vars(builtins):
            self._full_names.append(f"builtins.{variable}")

    def _add_member(self, module: str, attributes: Sequence[str]) -> None:
        """Add a member of a module that need not be loaded."""
        self._full_names.append(".".join([module, *attributes]))
        loaded = sys.modules.get(module)
        if loaded is None or not attributes:
            return
        name, *rest = attributes
        members = namespace_of(loaded)
        if name in members:
            self._add_value(members[name], rest)
        elif module == "lakeshore":  # it imports its members on first use
            self._add_value(getattr(loaded, name, None), rest)

    def _add_value(self, value: Any, attributes: Sequence[str] = ()) -> None:
        if issubclass(type(value), ModuleType):
            self._add_member(next(_full_names(value)), attributes)
        else:
            self._values.append(value)

    def _add_imports(self, function: CodeType) -> None:
        for imported in all_imports(function):
            if not imported.is_optional:
                for member in imported.members or bytecode.identifiers(function):
                    self._add_member(imported.module, [member])

    def _check_literals(self, code: CodeType) -> None:
        """Note if code selects lakeshore as the backend of joblib, or starts pip."""
        identifiers = bytecode.identifiers(code)
        literals = bytecode.string_literals(code)
        if _CHOOSE_BACKEND & identifiers and "lakeshore" in literals:
            self._needs.append(_SUBMITS)
        if "subprocess" in identifiers and {"pip", "install"} <= literals:
            self._needs.append(INSTALLS_PACKAGES)

    def _note(self, value: Any) -> None:
        kind = type(value)
        if not issubclass(kind, ModuleType):
            self._full_names += _full_names(value)
        if kind is FunctionType and value.__globals__ is self._namespace:
            self._enter_function(value.__code__)
        elif getattr(kind, "__module__", "") == "__main__":
            self._values.append(kind)

    def _enter_function(self, function: CodeType) -> None:
        for code in bytecode.all_codes(function):
            for variable, *attributes in bytecode.dotted_reads(code):
                self._add_variable(variable, attributes)
        self._add_imports(function)
        self._check_literals(function)
        has_magics = "get_ipython" in bytecode.globals_read(function)
        if has_magics and any(map(INSTALLS.search, bytecode.string_literals(function))):
            self._needs.append(INSTALLS_PACKAGES)


def _full_names(value: Any) -> Iterator[str]:
    """Yield the full name of a module or function, or those of a class and its bases. No code runs."""
    kind = type(value)
    if issubclass(kind, ModuleType):
        yield str(namespace_of(value).get("__name__"))
    elif kind is FunctionType or kind is BuiltinFunctionType:
        yield f"{value.__module__}.{value.__name__}"
    else:
        for base in (value if issubclass(kind, type) else kind).__mro__:
            yield f"{base.__module__}.{base.__name__}"


def _definition_parts(definition: Any) -> list[Any]:
    """Return what a function may call besides its globals, or the members of a class of the notebook."""
    if type(definition) is FunctionType:
        return [vars(definition).get("__wrapped__"), *(definition.__defaults__ or ())]
    if issubclass(type(definition), type) and definition.__module__ == "__main__":
        return [*definition.__bases__, *vars(definition).values()]
    return []


def _uses_shell(tree: ast.Module) -> bool:
    """Return whether code keeps or changes the shell, rather than only looking at its type."""
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=ast.Call(func=ast.Name(id="get_ipython")), attr=attribute):
                if attribute not in _SHELL_OF_A_JOB:
                    return True
            case ast.Assign(value=ast.Call(func=ast.Name(id="get_ipython"))):
                return True
    return False
