"""Inspects what a by-value function captures, and explains which captured value cannot be serialized."""

from __future__ import annotations

import builtins
import contextlib
import functools
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from lakeshore.analysis import bytecode
from lakeshore.analysis.dynamic import may_use_undefined_names
from lakeshore.analysis.modules import is_fixed_module, is_installed, names_installed_module
from lakeshore.analysis.parts import closure_of
from lakeshore.base.integrations.registry import package_of
from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.reference import reference_of
from lakeshore.functions.source import block_of, extra_globals, inner_function, label_of, shown_file

MAX_SEARCHED = 20_000
"""The maximum number of objects that `path_to` visits."""
_SEQUENCES: tuple[Any, ...] = (list, tuple, set, frozenset, deque)


class LargeCaptureWarning(UserWarning):
    """A function that is sent by value captures more than 1 MiB of data."""


class UndefinedNameWarning(UserWarning):
    """A function that is sent by value uses an undefined name."""


class Captured(NamedTuple):
    """A name that the function `user` captures, with its current value.

    `kind` is ``global``, ``closure variable``, ``default`` or ``argument``. For an argument, `user` is None.
    """

    name: str
    kind: str
    value: Any
    user: Any  # mypy would treat a FunctionType field as a method


def travels(value: object) -> bool:
    """Return whether a function, class or module is sent by value."""
    if isinstance(value, BodyWrapper):
        value = value.fn
    if isinstance(value, ModuleType):
        return not is_installed(value)
    if not names_installed_module(getattr(value, "__module__", None)):
        return True
    return isinstance(value, (FunctionType, type)) and reference_of(value) is None


def names_of(function: FunctionType) -> Iterator[Captured]:
    """Yield the values that one function captures directly."""
    available = function.__globals__
    code = function.__code__
    used = {name: available[name] for name in bytecode.globals_captured(code) if name in available}
    for name, value in (used | extra_globals(function)).items():
        yield Captured(name, "global", value, function)
    for index, value in closure_of(function).items():
        yield Captured(bytecode.closure_variables(code)[index], "closure variable", value, function)
    positional = bytecode.positional_parameters(code)
    defaults = function.__defaults__ or ()
    for name, value in zip(positional[len(positional) - len(defaults) :], defaults, strict=True):
        yield Captured(name, "default", value, function)
    for name, value in (function.__kwdefaults__ or {}).items():
        yield Captured(name, "default", value, function)


def captured(fn: object, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Iterator[Captured]:
    """Yield the data that `fn` captures, directly or through other by-value functions and classes."""
    for index, argument in enumerate(args):
        yield Captured(f"args[{index}]", "argument", argument, None)
    for name, argument in kwargs.items():
        yield Captured(f'kwargs["{name}"]', "argument", argument, None)
    seen: set[int] = set()
    queue: deque[object] = deque([fn])
    while queue:
        item = queue.popleft()
        if id(item) in seen:
            continue
        seen.add(id(item))
        if isinstance(item, type):
            for name, value in vars(item).items():
                method = value.__func__ if isinstance(value, (staticmethod, classmethod)) else value
                if inner_function(method) is not None:
                    queue.append(inner_function(method))
                elif not (name.startswith("__") and name.endswith("__")):
                    yield Captured(f"{item.__name__}.{name}", "class attribute", value, None)
            continue
        function = inner_function(item)
        if function is None:
            continue
        if isinstance(item, MethodType) and not isinstance(item.__self__, type):
            yield Captured("self", "bound object", item.__self__, function)
        elif item is fn and not isinstance(item, (FunctionType, BodyWrapper, functools.partial, MethodType)):
            yield Captured(label_of(item), "callable", item, function)
        if _is_librarys_wrapper(function):
            yield Captured(label_of(item), "callable", function, None)
            queue += _users_functions_in(function)
            continue
        for used in names_of(function):
            value = used.value
            if isinstance(value, (type, FunctionType, MethodType, BodyWrapper)):
                if _is_librarys_wrapper(value):  # the user has named the wrapper, but none of its variables
                    yield used
                    queue += _users_functions_in(value)
                    continue
                if travels(value):
                    queue.append(value)
                if not isinstance(value, MethodType):
                    continue
            if not isinstance(value, ModuleType) or travels(value):
                yield used


def _is_librarys_wrapper(value: object) -> bool:
    """Return whether a function is sent by value, although its code is that of a library."""
    if type(value) is not FunctionType or not travels(value):
        return False
    home = value.__globals__.get("__name__")
    return type(home) is str and is_fixed_module(home) and package_of(home) != "lakeshore"


def _users_functions_in(wrapper: Any) -> list[object]:
    """Return the functions that a library has wrapped, in any number of layers, as far as they are sent."""
    wrappers = [wrapper]
    found: list[object] = []
    for each in wrappers:  # the list grows in this loop
        for value in closure_of(each).values():
            if _is_librarys_wrapper(value):
                wrappers += [] if value in wrappers else [value]
            elif isinstance(value, (type, FunctionType)) and travels(value):
                found.append(value)
    return found


def undefined(functions: Sequence[FunctionType]) -> Iterator[Captured]:
    """Yield the undefined global names that these functions of a notebook or script read."""
    codes = [function.__code__ for function in functions]
    if any(may_use_undefined_names(bytecode.identifiers(code)) for code in codes):
        return
    defined = set(dir(builtins)).union(*map(bytecode.globals_assigned, codes))
    for function in functions:
        if function.__module__ != "__main__":
            continue
        for name in bytecode.globals_required(function.__code__):
            if name not in defined and name not in function.__globals__:
                yield Captured(name, "global", None, function)


def _parts(value: Any) -> Iterator[tuple[str, object]]:
    """Yield each part of `value` together with the syntax that accesses it: ``.name`` or ``[key]``.

    Only what an object already holds is read, since a lazy registry or a proxy would compute its parts.
    """
    kind = type(value)
    if issubclass(kind, dict):
        for key, item in list(dict.items(value)):
            yield f"[{key!r}]" if len(repr(key)) < 60 else "[…]", item
    elif base := next((each for each in _SEQUENCES if issubclass(kind, each)), None):
        for index, item in enumerate(list(base.__iter__(value))):
            yield f"[{index}]", item
    elif issubclass(kind, functools.partial):
        yield ".func", value.func
        yield ".args", value.args
        yield ".keywords", value.keywords
    elif kind is MethodType:
        yield ".__self__", value.__self__
        yield ".__func__", value.__func__
    elif kind is FunctionType:
        for used in names_of(value):
            yield f" → {used.name}", used.value
    elif issubclass(kind, BodyWrapper):
        yield "", value.fn
    if kind is FunctionType or (issubclass(kind, ModuleType) and is_installed(value)):
        return
    with contextlib.suppress(AttributeError):
        for name, item in list(object.__getattribute__(value, "__dict__").items()):
            if not (issubclass(kind, (type, ModuleType)) and name.startswith("__")):
                yield f".{name}", item
    for owner in kind.__mro__:
        for name, slot in list(vars(owner).items()) if "__slots__" in vars(owner) else ():
            if type(slot) is MemberDescriptorType:
                with contextlib.suppress(AttributeError):  # it is empty
                    yield f".{name}", slot.__get__(value)


def path_to(root: object, culprit: object) -> str | None:
    """Return the path from `root` to `culprit` (``.guard``, ``['db'].conn``), or None."""
    if root is culprit:
        return ""
    # A logger, for one, leads to the shell, and from there to every variable. No pickle takes that way.
    barred = [vars(sys.modules["__main__"]), sys.modules["__main__"], sys.modules]
    seen = {id(each): each for each in (root, *barred)}  # the references prevent the ids from being reused
    queue: deque[tuple[object, str]] = deque([(root, "")])
    while queue and len(seen) < MAX_SEARCHED:
        value, path = queue.popleft()
        for step, part in _parts(value):
            if part is culprit:
                return path + step
            if id(part) not in seen and not issubclass(type(part), (str, bytes, int, float)):
                seen[id(part)] = part
                queue.append((part, path + step))
    return None


def line_of(name: Captured) -> str:
    """Return the first use of a captured name, as ``cell 3, line 2: `…```, or "" for an argument."""
    function = name.user
    if function is None:
        return ""
    code = function.__code__
    number = bytecode.first_line_reading(code, name.name)
    block = block_of(code)
    lines = block.text.splitlines() if block else []
    index = number - code.co_firstlineno
    text = f": `{lines[index].strip()}`" if 0 <= index < len(lines) else ""
    return f"{shown_file(code.co_filename)}, line {number}{text}"


# Types that cannot be serialized: the prefixes of their qualified names, a description, and the fix.
_KINDS: tuple[tuple[tuple[str, ...], str, str], ...] = (
    (("IPython.", "ipykernel."), "part of this kernel",
     "Read the values that you need first, and pass those."),
    (("ipywidgets.", "lakeshore_widgets."), "a widget of this kernel", "Pass its value instead: w.value."),
    (("lakeshore.worker.patches.prompts.", "lakeshore.worker.patches.ipython._Display",
      "lakeshore.worker.patches.ipython._BuiltinDisplay"), "", ""),
    (("lakeshore.queues.", "lakeshore.planes.", "lakeshore.worker.", "lakeshore.notebook.panels.live_panel",
      "lakeshore.notebook.panels.surface", "lakeshore.notebook.kernel_workers"),
     "a connection that belongs to this process", "Create it inside the function: SyncQueue('name')."),
    (("lakeshore.context.RunContext",), "the context of the current run",
     "Use `from lakeshore import run` inside the function."),
    (("_io.StringIO", "_io.BytesIO"), "", ""),
    (("_io.", "tempfile."), "an open file", "Pass its path, and open it inside the function."),
    (("socket.", "_socket.", "ssl.", "sqlite3.", "apsw.", "httpx.", "psycopg"), "an open connection",
     "Connect inside the function."),
    (("_thread.", "threading.", "multiprocessing.synchronize.", "asyncio.locks."),
     "tied to the threads of this process",
     "Create it inside the function, or exclude it in __getstate__."),
    (("concurrent.", "asyncio.", "_asyncio.", "subprocess.", "multiprocessing."), "running in this process",
     "Create it inside the function."),
    (("builtins.generator", "builtins.async_generator", "builtins.coroutine", "builtins.frame",
      "builtins.traceback"),
     "it holds execution state", "Create it inside the function, or convert it with list(...) first."),
    (("builtins.module",), "a module that exists only in this process",
     "Install it on the worker, or import it inside the function."),
)  # fmt: skip
_ANY_FIX = "Create it inside the function, or pass the values needed to create it."


def _describe_type(kind: type) -> tuple[str, str] | None:
    """Return the description and the fix for a type in `_KINDS`, or None for any other type."""
    for owner in kind.__mro__[:-1]:
        name = _full_name(owner)
        for prefixes, what, fix in _KINDS:
            if name.startswith(prefixes):
                return (what, fix) if what else None
    return None


_REFUSED = (
    "IPython.", "ipykernel.", "ipywidgets.", "lakeshore_widgets.", "lakeshore.queues.", "lakeshore.planes.",
    "lakeshore.worker.", "lakeshore.notebook.panels.live_panel", "lakeshore.notebook.panels.surface",
    "lakeshore.notebook.kernel_workers", "lakeshore.context.RunContext", "_io.", "asyncio.locks.",
    "asyncio.queues.",
)  # fmt: skip
_refused: WeakKeyDictionary[type, bool] = WeakKeyDictionary()


def is_refused(kind: type) -> bool:
    """Return whether instances of `kind` are rejected even if they can be pickled."""
    try:
        known = _refused.get(kind)
    except TypeError:  # an unhashable metaclass
        return False
    if known is None:
        names = map(_full_name, kind.__mro__[:-1])
        known = _describe_type(kind) is not None and any(name.startswith(_REFUSED) for name in names)
        _refused[kind] = known
    return known


def type_name(value: object) -> str:
    """Return a type's name as a user would write it."""
    kind = value if isinstance(value, type) else type(value)
    return _full_name(kind).removeprefix("builtins.").removeprefix("__main__.")


def _full_name(kind: type) -> str:
    module = getattr(kind, "__module__", "builtins")  # a class of SWIG may have none
    return f"{module}.{kind.__qualname__}"


def explain(
    fn: object,
    names: Sequence[Captured],
    culprit: object,
    reason: str,
    fails: Callable[[object], bool],
    obstacle: str | None = None,
) -> str:
    """Return an error message with the name, type and location of an unserializable value, and the fix.

    `culprit` is the object that could not be serialized, or None if it is unknown. If it is unknown or not
    reachable from `names`, each value is tested with `fails`, which returns whether serializing it fails.
    An `obstacle` is the state that keeps a client from being sent, and may end with its own fix.
    """
    paths = [(name, path_to(name.value, culprit)) for name in names] if culprit is not None else []
    candidates = [(name, path) for name, path in paths if path is not None]
    candidates = candidates or [(name, "") for name in names if fails(name.value)]
    label = label_of(fn)
    reason = obstacle or reason
    if not candidates:
        kind = "" if culprit is None else f" ({type_name(culprit)})"
        return f"cannot send {label}() by value: {reason}{kind}. {_ANY_FIX}"
    # A wrapper also leads to the variables of the user's function within it, which explain more.
    name, path = min(candidates, key=lambda each: (_is_librarys_wrapper(each[0].value), len(each[1])))
    culprit = culprit if path else name.value
    what, fix = _describe_type(type(culprit)) or ("", _ANY_FIX)
    if obstacle is not None:
        what, _, own_fix = obstacle.partition(". ")
        fix = f"{own_fix}." if own_fix else fix
    if isinstance(culprit, ModuleType) and culprit.__name__ == "__main__":
        what = "__main__, which is the whole notebook or script"
        fix = "Refer to the individual names that you need instead of the whole module."
    user = "" if name.user is None or inner_function(fn) is name.user else f" (in {name.user.__qualname__}())"
    line = line_of(name)
    part = f", in which {(name.name + path)!r} is a {type_name(culprit)}" if path else ""
    if path and _is_librarys_wrapper(name.value):
        part = (
            f", which {name.value.__globals__['__name__']} has made, and which holds a {type_name(culprit)}"
        )
    place = f" It is used in {line}." if line else ""
    return (
        f"cannot send {label}() by value: it captures the {name.kind} {name.name!r}{user} "
        f"of type {type_name(name.value)}{part} ({what or reason}).{place} {fix}"
    )
