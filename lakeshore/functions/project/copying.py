"""Pickles code by value so that all copies from one module share that module.

The pickle creates each module with cloudpickle's `dynamic_subimport`, which every release can call. The
unpickler of a job gives it the job's module instead.
"""

from __future__ import annotations

import io
import operator
import sys
from collections import defaultdict
from types import FunctionType, ModuleType
from typing import Any, Final

from cloudpickle import cloudpickle as engine

from lakeshore.analysis.modules import is_installed, is_own_source, is_standard_or_ours
from lakeshore.functions.pickler import Pickler
from lakeshore.functions.project import running
from lakeshore.functions.project.record import COPY, WHOLE
from lakeshore.functions.reference import goes_by_value

_MOST_STEPS: Final = 100
"""A `SeparatingPickler` would move a longer list into a pickle that knows nothing of the job's modules."""


class Step:
    """A call that the unpickler makes."""

    def __init__(self, function: Any, *arguments: Any) -> None:
        self.reduced = function, arguments


class _Rest:
    """Stands for the steps that are known only after everything before it has been pickled."""


class CopyingPickler(Pickler):
    """Puts each copied function and class into the copy of its module.

    Attributes
    ----------
    sent : dict
        For each copied module, the globals that the pickle gives it.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.sent: dict[str, set[str]] = {}
        self._modules: dict[str, Step] = {}
        self._namespaces: dict[str, Step] = {}
        self._originals: dict[object, dict[str, Any] | None] = {}
        self._pending = defaultdict[str, dict[str, Any]](dict)

    def framed(self, value: object) -> object:
        """Return what loads as `value`, and then takes the remaining steps."""
        return Step(operator.getitem, (value, _Rest()), 0)

    def original(self, name: Any) -> dict[str, Any] | None:
        """Return the globals of a module if a job gets a copy of it, and otherwise None."""
        if type(name) is not str:
            return None
        if name not in self._originals:
            self._originals[name] = vars(sys.modules[name]) if _can_be_copied(name) else None
        return self._originals[name]

    def copy_of(self, name: str) -> Step:
        """Return what loads as the copy of a module. Its packages are copied too."""
        if name not in self._modules:
            names = self.original(name) or {}
            first: dict[str, Any] = {key: names[key] for key in ("__package__", "__file__") if key in names}
            if "__path__" in names:
                first["__path__"] = list(names["__path__"])
            self._modules[name] = Step(engine.dynamic_subimport, name, first | {COPY: True})
            self._namespaces[name] = Step(vars, self._modules[name])
            self.sent[name] = set()
            parent = name.rpartition(".")[0]
            if self.original(parent) is not None:
                self.add_globals(parent, {})
        return self._modules[name]

    def add_globals(self, name: str, values: dict[str, Any]) -> None:
        """Give the copy of a module these globals at the end of the pickle."""
        self.copy_of(name)
        self._pending[name] |= values
        self.sent[name].update(values)

    def reducer_override(self, obj: Any) -> Any:
        """Return the reduction of `obj`. The pickler calls this for each object."""
        kind = type(obj)
        if kind is Step:
            return obj.reduced
        if kind is _Rest:
            steps = self._next_steps()
            return len, ([*steps, _Rest()] if steps else [],)
        if kind is FunctionType or issubclass(kind, type):
            self._add_definition(obj)
        return super().reducer_override(obj)

    def _add_definition(self, obj: Any) -> None:
        """Put a definition where pickle will look for it."""
        names = self.original(getattr(obj, "__module__", None))  # a compiled class may have none
        if names is None:
            return
        outer, _, inner = obj.__qualname__.partition(".")
        is_nested = bool(inner) and "<" not in inner and isinstance(obj, type)
        is_global = names.get(outer) is obj or (is_nested and isinstance(names.get(outer), type))
        if is_global and outer not in self.sent.get(obj.__module__, ()):
            self.add_globals(obj.__module__, {outer: names[outer]})

    def _with_registration(self, cls: type, reduced: tuple[Any, ...]) -> tuple[Any, ...]:
        make, arguments, *_ = reduced
        if make is engine._make_skeleton_class and "." in cls.__qualname__ and "<" not in cls.__qualname__:
            arguments[3]["__qualname__"] = cls.__qualname__  # cloudpickle drops it, but pickle needs it
        return super()._with_registration(cls, reduced)

    def _next_steps(self) -> list[Step]:
        names = list(self._pending)[:_MOST_STEPS]
        return [Step(operator.ior, self._namespaces[name], self._pending.pop(name)) for name in names]

    def _dynamic_function_reduce(self, func: FunctionType) -> Any:
        make, (code, space, *others), (state, slots), *rest = super()._dynamic_function_reduce(func)
        name = func.__globals__.get("__name__", "")
        if self.original(name) is func.__globals__:
            self.copy_of(name)
            space = self._namespaces[name]
            self.sent[name].update(slots["__globals__"])
        return make, (code, space, *others), (state, slots), *rest

    def _reduce_module(self, module: ModuleType) -> Any:
        reduced = super()._reduce_module(module)
        name = module.__name__
        if self.original(name) is not vars(module):
            return reduced
        copy = self.copy_of(name)
        state = self._state_of(name, reduced[-1])
        self.sent[name].update(state)
        return operator.getitem, ((copy,), 0), state

    def _state_of(self, name: str, names: dict[str, Any]) -> dict[str, Any]:
        """Return those of a module's globals that are pickled with the module object."""
        state = {key: value for key, value in names.items() if key not in ("__path__", "__file__")}
        return state if running.is_copy(name) else state | {WHOLE: True}


def _can_be_copied(name: str) -> bool:
    module = sys.modules.get(name)
    if module is None or is_standard_or_ours(name):  # a copy must not hide a module that the worker needs
        return False
    if name == "__main__" or running.is_copy(name):
        return True
    return is_own_source(module) and (not is_installed(module) or goes_by_value(name))


def dumps(value: object) -> bytes:
    """Pickle a value for `JobModules.load_missing`."""
    file = io.BytesIO()
    pickler = CopyingPickler(file, "")
    pickler.dump(pickler.framed(value))
    return file.getvalue()
