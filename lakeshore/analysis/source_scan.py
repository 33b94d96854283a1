"""Answers questions about a module's source for a submitted call.

Most answers come from patterns, because parsing a whole project takes longer than a sweep of small jobs. A
pattern may also match within a string or a comment, so use them where one name too many does no harm.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import importlib.util
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, Final

from lakeshore.analysis.module_source import digests_of
from lakeshore.analysis.parsing import WORD, parse_source, without_warnings

_IMPORT: Final = re.compile(r"import\b[ \t]*(\((?:#[^\n]*+|[^)#]){0,10000}+\)|[^\n;#]*)")
_BEFORE_IMPORT: Final = re.compile(r"(?:^|[:;])\s*+(?:lazy\s+)?(?:from\s*+([\w.]++)\s*+)?$")
_LONGEST_START: Final = 400
_COMMENT: Final = re.compile(r"#.*")
_STRING: Final = re.compile(r"""["']([\w.:]{1,200})(?=["'{])""")
_CONSTANT: Final = re.compile(r"\n(\w+)(?: *:[^=\n]+)? *= *([-\d.'\"TFN][^\n]{0,200})(?=\n)")
_ASSIGNED: Final = re.compile(r"\n[ \t]*+(\w++)(?: *:[^=\n]+)? *[-+*/|]*=")
_OF_MACHINE: Final = re.compile(
    rb"environ|getenv|is_available|device_count|cpu_count|get_rank|get_world_size|gethostname|getpid|"
    rb"Accelerator|PartialState|devices\(|expanduser|home\(|cwd\("
)
_HARMLESS: Final = frozenset((
    "Enum", "NamedTuple", "NewType", "Path", "SimpleNamespace", "TypeVar", "abspath", "abstractmethod",
    "auto", "cache", "cached_property", "classmethod", "contextmanager", "dataclass", "defaultdict", "dict",
    "dirname", "field", "float", "frozenset", "getLogger", "int", "join", "len", "list", "lru_cache",
    "namedtuple", "no_grad", "overload", "partial", "property", "range", "resolve", "set", "setter", "sorted",
    "staticmethod", "str", "tuple", "udf",
))  # fmt: skip
"""The functions and decorators that only create a value."""
_REGISTRATION: Final = re.compile(rb"\n(@?)[\w.]*register")
_MAIN_GUARD: Final = "__name__ == '__main__'"
_CACHED: Final = 4096


def _text(source: bytes) -> str:
    try:
        return importlib.util.decode_source(source)
    except (SyntaxError, UnicodeError):  # its import fails
        return ""


@functools.lru_cache(maxsize=_CACHED)
def imports_in(source: bytes, package: str) -> frozenset[str]:
    """Return the full names of everything that the source, or a function in it, may import as a module."""
    text = _text(source).replace("\\\n", " ")
    names = set()
    for found in _IMPORT.finditer(text):
        line = text[max(0, found.start() - _LONGEST_START) : found.start()].rpartition("\n")[2]
        start = _BEFORE_IMPORT.search(line)
        if start is None:
            continue
        listed = _COMMENT.sub("", found[1]).strip("()").split(",")
        members = [each.split()[0] for each in listed if each.strip()]
        if start[1] is None:
            names.update(members)
            continue
        with contextlib.suppress(ImportError):  # a relative import outside a package
            module = importlib.util.resolve_name(start[1], package)
            names.update([module, *(f"{module}.{member}" for member in members)])
    return frozenset(names)


@functools.lru_cache(maxsize=_CACHED)
def words_in(source: bytes) -> frozenset[str]:
    """Return everything in the source that may be a name."""
    return frozenset(WORD.findall(_text(source)))


@functools.lru_cache(maxsize=_CACHED)
def strings_in(source: bytes) -> frozenset[str]:
    """Return the string literals that may be the name of a module or of an environment variable."""
    return frozenset(_STRING.findall(_text(source)))


@functools.lru_cache(maxsize=_CACHED)
def constants_in(source: bytes) -> Mapping[str, Any]:
    """Return the globals whose only assignment is a number, a string or the like, with those values."""
    text = f"\n{_text(source)}\n"
    found = _CONSTANT.findall(text)
    if not found or "import *" in text:
        return {}
    assignments = Counter(_ASSIGNED.findall(text))
    constants = {}
    for name, literal in found:
        if assignments[name] == 1:
            with contextlib.suppress(SyntaxError, ValueError, TypeError), without_warnings():
                constants[name] = ast.literal_eval(literal)
    return constants


def depends_on_machine(source: bytes) -> bool:
    """Return whether the source may compute other globals on a worker, such as a device or a rank."""
    return _OF_MACHINE.search(source) is not None


@functools.lru_cache(maxsize=_CACHED)
def registers(source: bytes, *, by_decorator: bool) -> bool:
    """Return whether the top level calls a function such as ``register``, perhaps as a decorator."""
    return b"register" in source and any(by_decorator or not sign for sign in _REGISTRATION.findall(source))


def has_set_up(source: bytes) -> bool:
    """Return whether the source has a statement that is there to change another module."""
    return not is_inert(source) and digests_of(source).set_up != digests_of(b"").set_up


@functools.lru_cache(maxsize=_CACHED)
def is_inert(source: bytes) -> bool:
    """Return whether the top level only defines things, so that a process can safely run it twice."""
    tree = parse_source(source)
    for node in _at_import(tree) if tree else ():
        called = [node.func] if isinstance(node, ast.Call) else getattr(node, "decorator_list", [])
        if not all(map(_is_harmless, called)):
            return False
        if isinstance(node, (ast.Attribute, ast.Subscript)) and not isinstance(node.ctx, ast.Load):
            return False
    return True


def _is_harmless(function: ast.expr) -> bool:
    match function:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name in _HARMLESS
        case ast.Call(func=inner):
            return _is_harmless(inner)
    return False


def _at_import(tree: ast.Module) -> Iterator[ast.AST]:
    """Yield the nodes that an import evaluates."""
    left: list[ast.AST] = [tree]
    while left:
        node = left.pop()
        yield node
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)):
            left += [*node.args.defaults, *filter(None, node.args.kw_defaults)]
        elif isinstance(node, ast.If) and ast.unparse(node.test) == _MAIN_GUARD:
            left += node.orelse
        else:
            left += ast.iter_child_nodes(node)
