"""Save a generator as a copy of its frame. It is never replayed, so its side effects happen once."""

from __future__ import annotations

import importlib.util
import inspect
import sys
from collections.abc import Callable, Iterator
from types import BuiltinMethodType, FunctionType, MethodDescriptorType, MethodType, ModuleType
from typing import Any, Final

from lakeshore.analysis import suspended, suspended_trial
from lakeshore.base.integrations import libraries
from lakeshore.cells.resume import flow
from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.features import SUPPORT
from lakeshore.cells.resume.iterators import counted
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.functions.self_checks import SelfCheck

CHECK: Final = SelfCheck("save generators", suspended_trial.trial)
_LISTS_DIRECTORIES: Final = frozenset({"glob", "os", "pathlib"})
"""Modules whose generators read a whole directory before they yield, and keep the closed `os.scandir`."""


def reduce_generator(generator: Any, namespace: dict[str, Any]) -> Rebuild:
    """Reduce a generator in any state. `namespace` is that of the cell."""
    if generator.gi_frame is None:
        return Rebuild(_finished, ())
    subject = f"the generator `{generator.__qualname__}`"
    if problem := CHECK.problem():
        raise Obstacle(f"{subject} cannot be saved, since {problem}. Put its items in a `list(...)`")
    module = str(generator.gi_frame.f_globals.get("__name__"))
    of_library = [each.reduce_generator for each in SUPPORT.for_module(module) if each.reduce_generator]
    for reduce in (counted.reduce, *of_library):
        rebuild: Rebuild | None = reduce(generator)
        if rebuild is not None:
            return rebuild
    try:
        frame = suspended.read(generator)
    except suspended.Unreadable as error:
        raise Obstacle(f"{subject} cannot be saved, since {error}. Put its items in a `list(...)`") from None
    for manager in _managers(frame.stack):
        flow.check(manager, f"line {generator.gi_frame.f_lineno} of {subject}")
    home = _home_of(frame.function, namespace)
    if module in _LISTS_DIRECTORIES:
        _drop_listings(frame.variables)
    arguments = (frame.position, home, importlib.util.MAGIC_NUMBER)
    return Rebuild(_blank, arguments, frame.values(), suspended.fill)


def _finished() -> Iterator[None]:
    generator = (item for item in (None,))
    generator.close()
    return generator


def _managers(stack: list[Any]) -> Iterator[Any]:
    """Yield the managers of a generator's open `with` blocks, which leave their ``__exit__`` on its stack."""
    for index, value in enumerate(stack):
        if type(value) in (MethodType, BuiltinMethodType):
            yield value.__self__
        elif type(value) in (FunctionType, MethodDescriptorType):  # since Python 3.14, it is not bound
            yield from stack[index + 1 : index + 2]


def _drop_listings(variables: dict[str, Any]) -> None:
    for name, value in variables.items():
        if type(value).__name__ == "ScandirIterator":
            variables[name] = None


def _home_of(function: Callable[..., Any], namespace: dict[str, Any]) -> Any:
    """Return the object whose pickle leads to a function's globals."""
    names = function.__globals__
    if names is namespace:
        return namespace
    module = sys.modules.get(names.get("__name__", ""))
    if isinstance(module, ModuleType) and libraries.attributes_of(module) is names:
        return module
    return function


def _blank(position: suspended.Position, home: Any, bytecode_version: bytes) -> Any:
    if bytecode_version != importlib.util.MAGIC_NUMBER:
        raise CannotResume("it was saved by another version of Python")
    if problem := CHECK.problem():
        raise CannotResume(f"the generator `{position.code.co_qualname}` cannot be loaded, since {problem}")
    if inspect.ismodule(home):
        return suspended.blank(position, vars(home))
    if inspect.isfunction(home):
        return suspended.blank(position, home.__globals__)
    return suspended.blank(position, home)
