"""Recognize the statements that set up the kernel or act on it: most magics, and their Python equivalents."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from typing import Any, Final

from lakeshore.analysis.cell_names import Magic, magic_of
from lakeshore.analysis.scopes import as_module, own_nodes
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Trait
from lakeshore.cell_jobs.auto.needs import INSTALLS_PACKAGES, Names, imported_names, need_of_name
from lakeshore.cell_jobs.client.code import INSTALLS, names_in, parse_inner, refusal_of

_WRAPPERS: Final = frozenset({"time", "capture"})
_SCRIPTS: Final = frozenset({
    "bash", "sh", "script", "python", "python3", "perl", "ruby", "pypy", "sx", "system", "sc", "!",
})  # fmt: skip
_RUN_CODE: Final = _WRAPPERS | _SCRIPTS | {"", "timeit", "prun", "run"}
"""The magics that run the user's code or commands. The empty name stands for ``!command``."""
_OF_THE_KERNEL: Final = ("IPython.", "ipykernel.", "google.colab.")
_PATH_CALLS: Final = frozenset({"os.chdir", "sys.path.append", "sys.path.insert", "sys.path.extend"})
"""Calls whose effect would not return from a job on another machine."""
_SWITCHES_ON: Final = re.compile(r"\s*auto\s+(?!off\b)[^\s#;]")


class Setup:
    """Classifies a top-level statement of a cell, or several that share a line."""

    def __init__(self, shell: Any, names: Names) -> None:
        self._shell = shell
        self._names = names

    def is_for_kernel(self, statements: list[ast.stmt]) -> bool:
        """Return whether the statements run in the kernel, without the code around them."""
        return self._only_sets_up(statements) or self._obstacle(statements) is not None

    def reason_to_mention(self, statements: list[ast.stmt]) -> str | None:
        """Return why the statements run in the kernel, if they also do work that belongs in a job."""
        if self._only_sets_up(statements):
            return None
        return self._obstacle(statements)

    def _only_sets_up(self, statements: list[ast.stmt]) -> bool:
        steps = [step for step in self._steps(statements) if not self._is_neutral(step)]
        if not steps:
            return False
        # Under a condition, a variable may depend on the hardware, which only the worker knows.
        return all(
            self._sets_up(step) or (step in statements and self._sets_variable(step)) for step in steps
        )

    def _steps(self, statements: list[ast.stmt]) -> Iterator[ast.stmt]:
        """Yield the statements, or those within them for ``if``, ``try``, ``%%time`` and ``%%capture``."""
        for statement in statements:
            if isinstance(statement, ast.If) and not self._may_ask_for_gpu(statement.test):
                yield from self._steps([*statement.body, *statement.orelse])
            elif isinstance(statement, ast.Try):
                handlers = [each for handler in statement.handlers for each in handler.body]
                yield from self._steps([*statement.body, *handlers, *statement.orelse, *statement.finalbody])
            elif wrapped := self._wrapped_by(statement):
                yield from self._steps(wrapped)
            else:
                yield statement

    def _may_ask_for_gpu(self, condition: ast.expr) -> bool:
        """Return whether a condition may differ on the worker, like ``torch.cuda.is_available()``."""
        names = (self._names.full_name(node) for node in ast.walk(condition) if isinstance(node, ast.Name))
        return any(registry.has_trait(name, Trait.USES_GPUS) for name in names)

    def _wrapped_by(self, statement: ast.stmt) -> list[ast.stmt]:
        magic = _magic_in(statement)
        if magic is None or magic.name not in _WRAPPERS:
            return []
        tree = parse_inner(self._shell, magic.python_texts()[0])
        return [] if tree is None else tree.body

    def _is_neutral(self, statement: ast.stmt) -> bool:
        """Return whether it makes no difference where a statement runs, as for ``IN_COLAB = True``."""
        match statement:
            case ast.Pass() | ast.FunctionDef() | ast.Assign(value=ast.Constant(value=bool())):
                return True
            case ast.Import() | ast.ImportFrom():
                return _need_of_import(statement) is None
            case ast.Expr(value=ast.Call(func=ast.Name(id="print"), args=arguments)):
                return all(isinstance(argument, ast.Constant) for argument in arguments)
        return False

    def _sets_up(self, statement: ast.stmt) -> bool:
        magic = _magic_in(statement)
        if magic is not None:
            if refusal_of(magic) is not None:
                return True
            return not self._runs_code(magic) and not self._is_added(magic)
        match statement:
            case ast.Import() | ast.ImportFrom():
                return _need_of_import(statement) is not None
            case ast.Expr(value=ast.Call() as call):
                name = self._names.full_name(call.func)
                if re.match(registry.facts_of(registry.package_of(name)).logins, name):
                    return not call.args and not call.keywords
                return (
                    name in _PATH_CALLS
                    or name.endswith(".notebook_login")
                    or name.startswith("google.colab.")
                )
        return False

    def _sets_variable(self, statement: ast.stmt) -> bool:
        """Return whether it sets an environment variable. A job would not return a credential."""
        match statement:
            case ast.Assign(targets=[ast.Subscript(value=target)], value=value):
                is_computed = any(isinstance(node, ast.Call) for node in ast.walk(value))
                return self._names.full_name(target) == "os.environ" and not is_computed
        return False

    def _obstacle(self, statements: list[ast.stmt]) -> str | None:
        """Return what keeps the statements from running in a job, as the words after "because it"."""
        tree = as_module(*statements)
        for magic in names_in(self._shell, tree).magics:
            if _installs(magic):
                return INSTALLS_PACKAGES
            if refusal_of(magic) is not None or self._is_added(magic):
                return f"uses `%{magic.name}`"
        imports = (node for node in own_nodes(tree) if isinstance(node, (ast.Import, ast.ImportFrom)))
        return next(filter(None, map(_need_of_import, imports)), None)

    def _runs_code(self, magic: Magic) -> bool:
        return magic.name in _RUN_CODE or magic.name in dict(self._shell.alias_manager.default_aliases)

    def _is_added(self, magic: Magic) -> bool:
        """Return whether an extension or the notebook defined the magic. It may keep state here."""
        if self._runs_code(magic):
            return False
        function = self._shell.find_magic(magic.name, "cell" if magic.body else "line")
        return function is not None and not str(function.__module__).startswith(_OF_THE_KERNEL)


def switches_auto_on(statement: ast.stmt) -> bool:
    """Return whether a statement is ``%lakeshore auto QUEUE``."""
    magic = _magic_in(statement)
    return magic is not None and magic.name == "lakeshore" and bool(_SWITCHES_ON.match(magic.arguments))


def _installs(magic: Magic) -> bool:
    if magic.name in _SCRIPTS:
        return bool(INSTALLS.search(magic.body))
    return not magic.name and bool(INSTALLS.search(magic.arguments))


def _magic_in(statement: ast.stmt) -> Magic | None:
    """Return the magic or shell command of a statement such as ``%who`` or ``files = !ls``."""
    if isinstance(statement, (ast.Expr, ast.Assign)) and isinstance(statement.value, ast.Call):
        return magic_of(statement.value)
    return None


def _need_of_import(statement: ast.Import | ast.ImportFrom) -> str | None:
    """Return why an import must run in the kernel. A worker has its own `getpass`, and may lack Colab."""
    names = (imported.full_name for imported in imported_names(statement))
    return next(filter(None, map(need_of_name, names)), None)
