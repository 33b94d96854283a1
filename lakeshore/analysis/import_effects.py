"""Lists what the source of a module does to other modules: its calls, decorators and assignments."""

from __future__ import annotations

import ast
import contextlib
import enum
import functools
import importlib.util
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from lakeshore.analysis.parsing import parse_source
from lakeshore.analysis.syntax import called_name

TOP_LEVEL: Final = ""
"""The key for the statements that an import runs."""

_MAIN_GUARD: Final = "__name__ == '__main__'"
_SINGLETON_GETTERS: Final = frozenset({"instance", "get_instance", "getInstance"})
_UNREPEATABLE: Final = re.compile(
    r"input|os\.(remove|system)|subprocess\.\w+"
    r"|(.*\.)?(dump|parse_args|rmtree|save|savetxt|savez|to_(csv|parquet|pickle)|unlink|write_(bytes|text))"
)
_REPLACING: Final = re.compile(r"[bt]?[wx][bt+]*")
_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)


class Form(enum.Enum):
    """How a statement uses a name."""

    STATEMENT = "It calls the name, and discards the result."
    VALUE = "It calls the name, and keeps the result."
    DECORATOR = "It decorates a definition."
    ASSIGNMENT = "It assigns the name, or an item of its value."


class Effect(NamedTuple):
    """One use of a name, such as ``omegaconf.OmegaConf.register_new_resolver``, with its module in front."""

    full_name: str
    form: Form


@functools.lru_cache(maxsize=1024)
def effects_in(source: bytes, module: str, package: str) -> Mapping[str, frozenset[Effect]]:
    """Return the effects of a module's `TOP_LEVEL`, and of each function there by its name."""
    tree = parse_source(source)
    if tree is None:
        return {}
    functions = {node.name: node for node in _evaluated(tree.body) if isinstance(node, _FUNCTIONS)}
    outer = {name: f"{module}.{name}" for name in functions}
    found = {TOP_LEVEL: _effects_of(tree.body, outer, package)}
    for name, function in functions.items():
        found[name] = _effects_of(function.body, dict(outer), package)
    return found


@functools.lru_cache(maxsize=1024)
def unrepeatable_line(source: bytes) -> int | None:
    """Return a line at which each import of a module replaces a file, runs a program or reads input."""
    tree = parse_source(source)
    waiting: list[ast.AST] = [] if tree is None else list(tree.body)
    for node in waiting:  # the list grows in this loop
        if isinstance(node, ast.Call) and _is_unrepeatable(node):
            return node.lineno
        if not isinstance(node, (*_FUNCTIONS, ast.Lambda, ast.If)):
            waiting += ast.iter_child_nodes(node)
    return None


def _is_unrepeatable(call: ast.Call) -> bool:
    name = called_name(call)
    if _UNREPEATABLE.fullmatch(ast.unparse(call.func)):
        return name != "parse_args" or not (call.args or call.keywords)
    modes = [each.value for each in call.keywords if each.arg in ("mode", "filemode")]
    modes += call.args[:2] if name in ("open", "File", "FileHandler") else []
    return any(_REPLACING.fullmatch(str(getattr(each, "value", ""))) for each in modes)


def _effects_of(body: list[ast.stmt], aliases: dict[str, str], package: str) -> frozenset[Effect]:
    """Return the effects of a block, and add the names that it imports to `aliases`."""
    effects = set()
    for node in _evaluated(body):
        aliases.update(_aliases_from(node, aliases, package))
        for target, form in _uses_in(node):
            if (full_name := _full_name(target, aliases)) is not None:
                effects.add(Effect(full_name, form))
    return frozenset(effects)


def _evaluated(body: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yield the statements that a block runs itself, in order."""
    for node in body:
        yield node
        if isinstance(node, ast.If) and ast.unparse(node.test) == _MAIN_GUARD:
            yield from _evaluated(node.orelse)
        elif not isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
            blocks = (ast.stmt, ast.ExceptHandler, ast.match_case)
            yield from _evaluated(each for each in ast.iter_child_nodes(node) if isinstance(each, blocks))


def _aliases_from(node: ast.AST, aliases: Mapping[str, str], package: str) -> dict[str, str]:
    """Return the variables that a statement binds to parts of modules, each with its full name."""
    match node:
        case ast.Import(names=names):
            tops = {each.name.partition(".")[0] for each in names if not each.asname}
            return {top: top for top in tops} | {each.asname: each.name for each in names if each.asname}
        case ast.ImportFrom(module=module, names=names, level=level):
            with contextlib.suppress(ImportError):  # a relative import outside a package
                home = importlib.util.resolve_name("." * level + (module or ""), package)
                return {each.asname or each.name: f"{home}.{each.name}" for each in names}
        case ast.Assign(targets=[ast.Name(id=variable)], value=value):
            if (full_name := _full_name(value, aliases)) is not None:
                return {variable: full_name}
    return {}


def _uses_in(node: ast.AST) -> Iterator[tuple[ast.expr, Form]]:
    match node:
        case ast.Expr(value=ast.Call(func=function)):
            yield _callee(function), Form.STATEMENT
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            yield from ((_callee(each), Form.DECORATOR) for each in node.decorator_list)
        case ast.Assign() | ast.AnnAssign() | ast.AugAssign():
            if isinstance(node.value, ast.Call):
                yield _callee(node.value.func), Form.VALUE
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                if isinstance(target, ast.Attribute):
                    yield target, Form.ASSIGNMENT
                elif isinstance(target, ast.Subscript):
                    yield target.value, Form.ASSIGNMENT


def _callee(node: ast.expr) -> ast.expr:
    """Return the first function that is called, as in ``register("name")(Model)``."""
    return _callee(node.func) if isinstance(node, ast.Call) else node


def _full_name(node: ast.expr, aliases: Mapping[str, str]) -> str | None:
    match node:
        case ast.Name(id=variable):
            return aliases.get(variable)
        case ast.Attribute(value=owner, attr=attribute):
            start = _full_name(owner, aliases)
            return start and f"{start}.{attribute}"
        case ast.Call(func=ast.Attribute(value=owner, attr=method)) if method in _SINGLETON_GETTERS:
            return _full_name(owner, aliases)
    return None
