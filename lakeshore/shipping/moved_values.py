"""Move the absolute paths in a job's values to the host, and those in its results back.

Containers and objects are changed in place. A value that the job leaves alone gets its very original back,
so the move is no change of the job's.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import operator
import os
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator
from contextvars import ContextVar
from itertools import islice
from pathlib import PurePath
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from lakeshore.analysis.constants import with_constants
from lakeshore.analysis.modules import is_own, is_users_definition, loaded_own_modules, namespace_of
from lakeshore.analysis.parts import CONTENTS, instance_dict, is_of_the_process, slots_of
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.patching import Assigned
from lakeshore.shipping.manifest import MOST_FILES
from lakeshore.shipping.moved_paths import Move, moved, relocate
from lakeshore.shipping.own_folders.paths import OwnMove, own_move

_MOST_OBJECTS: Final = 100_000
_MOST_ITEMS: Final = 500_000
"""The limits of a walk. A path beyond them stays as it is, and its use fails with an explanation."""
_WITHOUT_PATHS: Final = ATOMS - {str}
_of_modules: ContextVar[OwnMove | None] = ContextVar("lakeshore_of_modules", default=None)


class MovedValues:
    """Moves values in both directions for one job."""

    def __init__(self, move: Move | OwnMove) -> None:
        self._move = move
        self._originals: dict[int, tuple[object, object]] = {}
        """The original of each moved value by its `id`, with the value, so that the `id` is not reused."""

    @property
    def has_moved(self) -> bool:
        """Whether `to_host` has found a path."""
        return bool(self._originals)

    def to_host(self, value: Any) -> Any:
        """Return a value with the paths of the host."""
        return _Walk(self._move, self._originals, is_return=False).through(value)

    def to_submitter(self, value: Any) -> Any:
        """Return a value with the paths of the submitter's machine."""
        return _Walk(self._move, self._originals, is_return=True).through(value)


MoveBack = Callable[[Any], Any]
MoveCall = Callable[[object], MoveBack]


def move_call(call: object, *, modules: Collection[str], move: Move) -> MoveBack:
    """Move the paths in a job's function and arguments in place. Return what moves its result back."""
    relocate(call, modules, move)
    values = MovedValues(move)
    if move.old != move.new:
        values.to_host(call)
    # A call that got no path from its submitter returns those of the host as they are.
    return values.to_submitter if values.has_moved else lambda result: result


class _Walk:
    """One pass through a value, to the host or, if it `is_return`, back."""

    def __init__(
        self, move: Move | OwnMove, originals: dict[int, tuple[object, object]], *, is_return: bool
    ) -> None:
        self._move = move
        self._originals = originals
        self._is_return = is_return
        self._waiting: deque[Any] = deque()
        self._n_items_left = _MOST_ITEMS
        self._seen: dict[int, object] = {}

    def through(self, value: Any) -> Any:
        result = self._replacement(value)
        while self._waiting:
            with contextlib.suppress(Exception):  # a user's object may raise anything
                self._enter(self._waiting.popleft())
        return result

    def _replacement(self, value: Any) -> Any:
        """Return what replaces an immutable value. Any other is entered later."""
        kind = type(value)
        if kind in _WITHOUT_PATHS or (kind is str and os.sep not in value):
            return value
        if self._is_return and id(value) in self._originals:
            original = self._originals[id(value)][1]
            if issubclass(kind, tuple):  # it may also contain mutable values
                self._rebuilt(value, kind)
            return original
        if kind is str or issubclass(kind, (PurePath, tuple, frozenset, CodeType)):
            try:
                new = self._rebuilt(value, kind)
            except Exception:  # noqa: BLE001 - a subclass may have another constructor
                return value
            if new is not None and not self._is_return:
                self._originals[id(new)] = (new, value)
            return value if new is None else new
        if id(value) not in self._seen and len(self._seen) < _MOST_OBJECTS:
            self._seen[id(value)] = value
            self._waiting.append(value)
        return value

    def _convert(self, text: str) -> str | None:
        """Return the replacement of a string, or None if it has no path."""
        returned = self._move.to_submitter(text)
        changed = returned if self._is_return else self._move.to_host(text)
        # A path of the host that the user has written counts as moved, so that it stays on the way back.
        return changed if text != changed or text != returned else None

    def _rebuilt(self, value: Any, kind: Any) -> Any:
        if kind is str:
            return self._convert(value)
        if issubclass(kind, PurePath):
            text = self._convert(str(value))
            return None if text is None else kind(text)
        if kind is CodeType:
            return with_constants(value, self._changed)
        items = self._changed(value)
        return items and getattr(kind, "_make", kind)(items)

    def _changed(self, items: Any) -> list[Any] | None:
        """Return the replacements of all items, or None if there is none."""
        old = list(islice(items, MOST_FILES + 1))
        if len(old) > min(MOST_FILES, self._n_items_left):
            return None
        kinds = set(map(type, old)) - _WITHOUT_PATHS
        if not kinds or (kinds == {str} and not any(os.sep in item for item in old if type(item) is str)):
            return None
        self._n_items_left -= len(old)
        new = list(map(self._replacement, old))
        return new if any(map(operator.is_not, old, new)) else None

    def _enter(self, obj: Any) -> None:
        kind = type(obj)
        contents = CONTENTS.for_class(kind)
        if issubclass(kind, ModuleType):
            return
        if issubclass(kind, type):
            if is_users_definition(obj):
                self._enter_attributes(vars(obj), functools.partial(setattr, obj))
        elif kind is FunctionType:
            self._enter_function(obj)
        elif kind in (MethodType, staticmethod, classmethod):
            self._replacement(obj.__func__)
        elif contents and contents.replace and not is_users_definition(kind):
            contents.replace(obj, self._changed)
        elif not is_of_the_process(kind, "lakeshore.", "threading.", "importlib.", "os."):
            self._enter_container(obj, kind)
            self._replacement(kind)
            if is_users_definition(kind):
                self._enter_attributes(slots_of(obj), functools.partial(object.__setattr__, obj))
            if kind.__dictoffset__:
                self._replacement(instance_dict(obj))

    def _enter_container(self, obj: Any, kind: type) -> None:
        if issubclass(kind, list):
            if items := self._changed(list.__iter__(obj)):
                list.__setitem__(obj, slice(None), items)
        elif kind is set:
            if items := self._changed(obj):
                obj.clear()
                obj.update(items)
        elif issubclass(kind, dict) and dict.__contains__(obj, "__builtins__"):  # the globals of some code
            if dict.get(obj, "__name__") == "__main__" or is_own(sys.modules.get(obj.get("__name__"))):
                self._enter_attributes(obj, obj.__setitem__)
        elif issubclass(kind, dict):
            if values := self._changed(dict.values(obj)):
                dict.update(obj, zip(list(dict.keys(obj)), values, strict=True))
            if kind in (dict, defaultdict) and (keys := self._changed(obj)):
                pairs = list(zip(keys, obj.values(), strict=True))
                obj.clear()
                obj.update(pairs)

    def _enter_attributes(self, attributes: Any, assign: Callable[[str, Any], object]) -> None:
        for name, value in list(attributes.items()):
            if not name.startswith("__") or type(value) is FunctionType:
                new = self._replacement(value)
                if new is not value:
                    assign(name, new)

    def _enter_function(self, function: Any) -> None:
        if is_users_definition(function):
            # The functions of an imported module keep their code, which `moved_code` has moved.
            if not is_own(sys.modules.get(function.__globals__.get("__name__"))):
                function.__code__ = self._replacement(function.__code__)
                self._replacement(function.__globals__)
            function.__defaults__ = self._replacement(function.__defaults__)
            self._replacement(function.__kwdefaults__)
            for cell in function.__closure__ or ():
                cell.cell_contents = self._replacement(cell.cell_contents)


def moved_code(code: CodeType) -> CodeType:
    """Return code whose literals have the paths of the running job's host, if it is on one."""
    move = moved.get()
    if move is None:
        return code
    result: CodeType = MovedValues(move).to_host(code)
    return result


class _MovedLiterals(ast.NodeTransformer):
    def __init__(self, move: Move | OwnMove) -> None:
        self._move = move

    def visit_Constant(self, node: ast.Constant) -> ast.Constant:
        if type(node.value) is str:
            node.value = self._move.to_host(node.value)
        return node


@contextlib.contextmanager
def with_paths_of_host(shell: Any) -> Iterator[None]:
    """Move the paths in a shell's variables, the user's modules, the environment and the shell's code."""
    with _with_paths(shell, moved.get()), _with_paths(shell, own_move.get()), _with_own_modules():
        yield


@contextlib.contextmanager
def _with_own_modules() -> Iterator[None]:
    """Let the modules of a sweep's job find its own files, through the import path and ``__file__``."""
    move = own_move.get()
    if move is None:
        yield
        return
    _move_modules(move.to_host)
    try:
        with Assigned(_of_modules, move):
            yield
    finally:
        _move_modules(move.to_submitter)


def moved_file(file: str) -> str:
    """Return the ``__file__`` of a module that is imported now from a source that was sent."""
    move = _of_modules.get()
    return file if move is None else move.to_host(file)


def _move_modules(convert: Callable[[str], str]) -> None:
    sys.path[:] = [convert(entry) if type(entry) is str else entry for entry in sys.path]
    for names in _of_own_modules():
        if type(names.get("__file__")) is str:
            names["__file__"] = convert(names["__file__"])
        if type(names.get("__path__")) is list:
            names["__path__"][:] = map(convert, map(str, names["__path__"]))


def _of_own_modules() -> list[Any]:
    return [namespace_of(sys.modules[name]) for name in loaded_own_modules()]


@contextlib.contextmanager
def _with_paths(shell: Any, move: Move | OwnMove | None) -> Iterator[None]:
    if move is None or move.old == move.new:
        yield
        return
    values = MovedValues(move)
    literals = _MovedLiterals(move)
    namespaces = [shell.user_ns, *_of_own_modules()]
    values.to_host(namespaces)
    environment = {name: text for name, text in os.environ.items() if move.to_host(text) != text}
    if isinstance(move, OwnMove):
        environment.pop("HOME", None)  # new caches there are no results of the job
    os.environ.update({name: move.to_host(text) for name, text in environment.items()})
    before = dict(os.environ)
    shell.ast_transformers.append(literals)
    try:
        yield
    finally:
        shell.ast_transformers.remove(literals)
        if isinstance(move, OwnMove):  # the next job gets the modules that this one has imported
            namespaces += _of_own_modules()
        values.to_submitter([shell.values, *namespaces])
        for name, text in list(os.environ.items()):
            if text != before.get(name):
                os.environ[name] = move.to_submitter(text)
            elif name in environment:
                os.environ[name] = environment[name]
