"""Inspects a function: its kind, names, source code and source hash, and the lines shown in tracebacks."""

from __future__ import annotations

import functools
import hashlib
import inspect
import linecache
import re
import sys
import textwrap
import tokenize
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from importlib.machinery import SourceFileLoader
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any, Literal, NamedTuple
from weakref import WeakKeyDictionary

from lakeshore.analysis.bytecode import globals_of_class_bodies, nested_codes, string_literals
from lakeshore.analysis.code_objects import is_same_code
from lakeshore.analysis.excerpts import excerpt
from lakeshore.analysis.parsing import WORD
from lakeshore.base.locks import Lock
from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.deferred import annotation_state

if sys.version_info >= (3, 14):
    import annotationlib

_MAX_FILES = 256
_MAX_LINES = 20_000
_NO_SOURCE = (OSError, TypeError, IndentationError, SyntaxError, tokenize.TokenError)
_TYPING = ("typing", "types", "typing_extensions")
_CELL_FILE = re.compile(r"ipykernel_\d+[/\\]\d+\.py$|<ipython-input-")

Kind = Literal["sync", "async", "generator", "asyncgen"]


class Block(NamedTuple):
    """Consecutive source lines of one file, with the number of the first line."""

    file: str
    first: int
    text: str


class SourceHash(NamedTuple):
    """The hash of a function's source as imported, and whether its file was edited since."""

    hash: str | None
    edited: bool = False


def inner_function(fn: object) -> FunctionType | None:
    """Return the Python function that `fn` is or wraps, or None.

    Unwraps `functools.partial`, bound methods, callable objects and wrappers written in C, such as
    `functools.lru_cache`.
    """
    for _ in range(32):
        if isinstance(fn, FunctionType):
            return fn
        if isinstance(fn, BodyWrapper):
            fn = fn.fn
        elif isinstance(fn, functools.partial):
            fn = fn.func
        elif inspect.ismethod(fn):
            fn = fn.__func__
        elif isinstance(getattr(fn, "__wrapped__", None), Callable):  # type: ignore[arg-type]
            fn = fn.__wrapped__  # type: ignore[attr-defined]
        elif not isinstance(fn, type):
            call = getattr(type(fn), "__call__", None)  # noqa: B004 - the method itself is needed
            return call if isinstance(call, FunctionType) else None
        else:
            return None
    return None


def kind_of(fn: Callable[..., Any]) -> Kind:
    """Return a function's kind without calling it. A plain function that returns a generator is "sync"."""
    function = inner_function(fn)
    if inspect.isasyncgenfunction(function):
        return "asyncgen"
    if inspect.iscoroutinefunction(function):
        return "async"
    return "generator" if inspect.isgeneratorfunction(function) else "sync"


_hashes: WeakKeyDictionary[FunctionType, tuple[CodeType, SourceHash]] = WeakKeyDictionary()
_compiled: dict[str, tuple[int, CodeType]] = {}


def source_hash(fn: object) -> SourceHash:
    """Return the hash of `fn`'s source as it was imported. The hash is cached per function object.

    If the file no longer compiles to the code in memory, `edited` is True and the hash is None.
    """
    function = inner_function(fn)
    if function is None:
        return SourceHash(None)
    known = _hashes.get(function)
    if known is None or known[0] is not function.__code__:
        known = _hashes[function] = (function.__code__, _hash(function))
    return known[1]


def is_edited(fn: object) -> bool:
    """Return whether `fn` differs from its file now. `source_hash` keeps its first answer."""
    function = inner_function(fn)
    return function is not None and (source_hash(fn).edited or _hash(function).edited)


def _hash(function: FunctionType) -> SourceHash:
    file = function.__code__.co_filename
    module = sys.modules.get(function.__module__)
    try:
        lines, _ = inspect.findsource(function)
        # An import hook, such as pytest's assertion rewriting, produces code that differs from the file.
        loader = getattr(module, "__loader__", None)
        if type(loader) is SourceFileLoader and file == getattr(module, "__file__", None):
            code = _code_in_file(function.__code__, "".join(lines))
            if code is None:
                return SourceHash(None, edited=True)
            text = "".join(inspect.getblock(lines[code.co_firstlineno - 1 :]))
        else:
            text = inspect.getsource(function)
    except _NO_SOURCE:
        return SourceHash(None)
    digest = hashlib.sha256(textwrap.dedent(text).encode("utf-8", "surrogatepass")).hexdigest()
    return SourceHash(f"sha256:{digest[:16]}")


def _code_in_file(code: CodeType, text: str) -> CodeType | None:
    """Return the nearest code object in a file's `text` that equals `code`, or None if it was edited."""
    file = code.co_filename
    known = _compiled.get(file)
    if known is None or known[0] != hash(text):
        known = _compiled[file] = (hash(text), compile(text, file, "exec", dont_inherit=True))
    same = [
        other
        for other in nested_codes(known[1])
        if other.co_qualname == code.co_qualname and is_same_code(other, code)
    ]
    return min(same, key=lambda other: abs(other.co_firstlineno - code.co_firstlineno), default=None)


def source_text(fn: object) -> str | None:
    """Return the source of `fn`, or None if it is unavailable."""
    function = inner_function(fn)
    block = None if function is None else block_of(function.__code__)
    return None if block is None else block.text


def qualname_of(fn: object) -> str:
    """Return the qualified name of a function, or of the one that a callable wraps."""
    name = getattr(fn, "__qualname__", None)
    if isinstance(name, str):
        return name
    function = inner_function(fn)
    return type(fn).__qualname__ if function is None else function.__qualname__


def label_of(fn: object) -> str:
    """Return the name that messages show: the qualified name after the last ``<locals>``."""
    return qualname_of(fn).rpartition("<locals>.")[2]


def where(fn: object) -> str:
    """Return ``"qualname (file:line)"``."""
    function = inner_function(fn)
    if function is None:
        return f"{qualname_of(fn)} (builtin)"
    code = function.__code__
    return f"{qualname_of(fn)} ({shown_file(code.co_filename)}:{code.co_firstlineno})"


def annotations_of(owner: Any) -> dict[str, Any]:
    """Return the annotations of a function or class, as strings if they use names that are not defined."""
    try:
        return owner.__annotations__  # type: ignore[no-any-return]
    except Exception:
        if sys.version_info >= (3, 14):
            return annotationlib.get_annotations(owner, format=annotationlib.Format.STRING)
        raise


def written_annotations(owner: Any) -> list[Any]:
    """Return the annotations of a function or class, or the strings in those that are not evaluated yet."""
    state = annotation_state(owner)
    evaluator = state.get("__annotate__")
    if evaluator is None:
        return list(state["__annotations__"].values())
    if evaluator.__module__ in _TYPING:  # it has called the user's when it created the class
        return list(annotations_of(owner).values())
    return sorted(string_literals(evaluator.__code__))


def signature_of(fn: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of `fn`, even if its annotations use names that are not defined yet."""
    if sys.version_info >= (3, 14):
        return inspect.signature(fn, annotation_format=annotationlib.Format.FORWARDREF)
    return inspect.signature(fn)


def extra_globals(function: FunctionType) -> dict[str, Any]:
    """Return the globals that `function` needs and cloudpickle misses.

    These are names read in the body of a class that the function defines, and types that appear only in
    string annotations.
    """
    available = function.__globals__
    in_classes = globals_of_class_bodies(function.__code__)
    extra = {name: available[name] for name in in_classes if name in available}
    for text in written_annotations(function):
        for word in WORD.findall(text) if isinstance(text, str) else ():
            value = available.get(word)
            if isinstance(value, (type, ModuleType)) or type(value).__module__ in _TYPING:
                extra[word] = value
    return extra


_blocks: WeakKeyDictionary[CodeType, Block] = WeakKeyDictionary()


def block_of(code: CodeType) -> Block | None:
    """Return the lines that `code` was compiled from, or None."""
    block = _blocks.get(code)
    # Code objects from different files can compare equal.
    if block is None or block.file != code.co_filename:
        lines = _lines_around(code)[code.co_firstlineno - 1 :]
        if not lines:
            return None
        try:
            text = "".join(inspect.getblock(lines))
        except _NO_SOURCE:
            return None
        block = _blocks[code] = Block(code.co_filename, code.co_firstlineno, text)
    return block


def _lines_around(code: CodeType) -> list[str]:
    lines = linecache.getlines(code.co_filename)
    if code.co_name != "<lambda>" or not lines:
        return lines
    # A lambda shares its lines with other code, which may have a credential.
    return [f"{line}\n" for line in excerpt("".join(lines), frozenset([code])).split("\n")]


def shown_file(file: str) -> str:
    """Return the display name of a source file: ``cell 3``, or the last two components of its path."""
    if _CELL_FILE.search(file):
        number = _cell_number(file)
        return "cell" if number is None else f"cell {number}"
    if traveled := re.fullmatch(r"<lakeshore (?:.* )?(cell [\d.]+)>", file):
        return traveled[1]
    if file.startswith("<"):
        return file.strip("<>")
    return "/".join(PurePath(file).parts[-2:]).removeprefix("/")


def _cell_number(file: str) -> int | None:
    # IPython is looked up rather than imported, because this package must not depend on it.
    ipython = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
    number = getattr(getattr(ipython, "compile", None), "_filename_map", {}).get(file)
    if number is None and (match := re.match(r"<ipython-input-(\d+)-", file)):
        number = int(match[1])
    return number if isinstance(number, int) else None


def traveling_file(file: str, label: str) -> str:
    """Return the file name to use in the code of a by-value function: ``<lakeshore NAME cell 3>``."""
    if file.startswith("<lakeshore "):
        return file
    name = label.rpartition(".")[2].strip("<>")
    return f"<lakeshore {name} {shown_file(file)}>"


def show_texts(texts: Mapping[str, str]) -> None:
    """Let tracebacks and `inspect` find these texts under their file names."""
    for file, text in texts.items():
        # `linecache.checkcache` keeps an entry whose modification time is None.
        linecache.cache[file] = (len(text), None, [f"{line}\n" for line in text.split("\n")], file)


_registered: OrderedDict[str, list[str]] = OrderedDict()
_register_lock = Lock()


def register_lines(blocks: Iterable[Block]) -> None:
    """Add the source of by-value code to `linecache`, so that tracebacks show it with its line numbers.

    The blocks are merged with blocks of the same file from earlier jobs.
    """
    with _register_lock:
        for block in blocks:
            text = block.text.splitlines(keepends=True)
            if not block.file.startswith("<lakeshore ") or not 0 < block.first <= _MAX_LINES:
                continue
            lines = _registered.pop(block.file, [])
            last = block.first - 1 + len(text)
            lines.extend(["\n"] * (last - len(lines)))
            lines[block.first - 1 : last] = text
            _registered[block.file] = lines
            # With no mtime, linecache never looks for a real file with this name.
            linecache.cache[block.file] = (sum(map(len, lines)), None, lines, block.file)
        while len(_registered) > _MAX_FILES:
            linecache.cache.pop(_registered.popitem(last=False)[0], None)
