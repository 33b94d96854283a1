"""Pickle variables for the other process, and compute content digests that are equal across processes.

Unlike a by-value function, a notebook function is pickled without its globals: it is bound to the namespace
of the process that loads it. That process imports the user's modules and restores their global variables.
"""

from __future__ import annotations

import _thread
import builtins
import contextlib
import copyreg
import functools
import gc
import io
import math
import operator
import pickle
import subprocess
import sys
import threading
import weakref
from collections import OrderedDict
from collections.abc import Callable
from types import BuiltinFunctionType, CellType, CodeType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any, Final, Protocol

from blake3 import blake3

from lakeshore.analysis import lazy_imports
from lakeshore.analysis.code_objects import function_content
from lakeshore.analysis.modules import (
    MAIN_MODULES,
    find_own,
    is_installed,
    is_own,
    is_own_source,
    loaded_class,
    names_installed_module,
    namespace_of,
)
from lakeshore.analysis.parts import CACHED_FUNCTION
from lakeshore.analysis.primitives import ATOMS, SENTINEL
from lakeshore.base.integrations import libraries, registry
from lakeshore.base.integrations.features import HEAP_TYPE
from lakeshore.cells import arrays, rebuild, scripts
from lakeshore.cells.bulks import slices
from lakeshore.cells.bulks.reading import LEAST_ITEMS, ROOTS, Bulk, Seen, Slice, read_bulk
from lakeshore.cells.bulks.transfer import reduce_bulk
from lakeshore.cells.clients.kinds import CLIENTS
from lakeshore.cells.clients.standard import leaving_clients, reduce_client
from lakeshore.cells.module_state import imported_function, reduce_module
from lakeshore.cells.opened import reducers as opened
from lakeshore.cells.pickling import passes, stack
from lakeshore.cells.pickling.deferred import size_of_part
from lakeshore.cells.pickling.object_views import reduce_object_view
from lakeshore.cells.pickling.reducers import FUNCTION_REDUCERS, MODELS, REDUCERS
from lakeshore.cells.pickling.reductions import Call
from lakeshore.cells.pickling.table import LONG_TEXT, LONG_TUPLE, Table
from lakeshore.cells.trained.left_behind import LeftBehind, Unsent, hook_items, is_hook_table
from lakeshore.functions import built_modules, capture, deferred, named_types, windows
from lakeshore.functions.pickler import Culprit, Pickler
from lakeshore.functions.project.module_origins import (
    Place,
    is_as_imported,
    is_replacement,
    origin_of,
    recorded_origins,
)
from lakeshore.functions.project.module_places import is_data
from lakeshore.functions.reducers import copy_of_cache
from lakeshore.functions.reference import is_installed_global, reference_of
from lakeshore.functions.uses import module_of
from lakeshore.wire.large import LARGE

CLASS_CACHES: Final = frozenset({"__slotnames__", "__firstlineno__"})
"""Class attributes that do not affect the behavior of the class."""
_LOCKS: Final = (_thread.LockType, _thread.RLock)
_DISPLAYS: Final = ("IPython.core.display", "IPython.lib.display", "IPython.utils.")
"""IPython modules whose objects are plain values rather than parts of a kernel."""
_VIEWS: Final[tuple[type, ...]] = (type({}.keys()), type({}.values()), type({}.items()))
_STATE_HOOKS: Final = frozenset(
    {"__reduce__", "__reduce_ex__", "__getstate__", "__setstate__", "__slots__", "__new__"}
)
_SLOT_HOOKS: Final = (_STATE_HOOKS - {"__slots__"}) | {
    "__dict__", "__getattr__", "__getattribute__", "__getnewargs__", "__getnewargs_ex__",
}  # fmt: skip


class TooLarge(Exception):
    """A value has more bytes than the caller allows."""


class Copy:
    """Pickles as a shallow copy of a numbered object, whose parts are still referred to by number."""

    def __init__(self, original: object) -> None:
        self.original = original


class VariablePickler(Pickler):
    """Pickles one value, and refers to the objects of a table by number.

    Attributes
    ----------
    root : object
        The value.
    codes : set of CodeType
        The code of the notebook's functions in the value.
    modules : set of str
        The user's own modules that it refers to.
    files : set of str
        The files that it has open or maps into memory.
    by_value : set of int
        The `id` of each function, class and module that is pickled by value rather than by name.
    bulks : dict
        The large containers that it pickles in one call, by `id`.
    references : list of int
        The numbers by which it has referred to objects of the table, in order.
    own_numbers : dict
        What a save has in place of those numbers, so that its bytes do not depend on other variables.
    """

    is_for_variables = True

    def __init__(
        self, file: Any, table: Table, anchors: arrays.Anchors, buffer_callback: Callable[[Any], object]
    ) -> None:
        # The pickler looks up the class of each instance, for which a `ChainMap` runs Python code.
        self.dispatch_table = functools.reduce(operator.or_, reversed(Pickler.dispatch_table.maps))
        super().__init__(file, "", buffer_callback)
        self.table = table
        self.anchors = anchors
        self.codes: set[CodeType] = set()
        self.modules: set[str] = set()
        self.files: set[str] = set()
        self.by_value: set[int] = set()
        self.bulks: dict[int, Bulk] = {}
        self.references: list[int] = []
        self.own_numbers: dict[int, int] = {}
        self.root: object = None
        self._tried: dict[int, tuple[object, bool]] = {}

    @property
    def keeps_structures(self) -> bool:
        """Whether the pickle is for a save or a snapshot."""
        return self.table.refine is not None

    def dump(self, obj: object) -> None:
        """Pickle a value."""
        self.root = obj
        sets_depth = self.table.refine is not None or sys.getrecursionlimit() > stack.SAFE_DEPTH
        with stack.safe_depth() if sets_depth else contextlib.nullcontext():
            super().dump(obj)

    def try_dump(self, obj: object) -> bool:
        """Pickle a value, and return whether that has succeeded."""
        try:
            self.dump(obj)
        except Exception:  # noqa: BLE001 - a user's object may raise anything
            return False
        return True

    def persistent_id(self, obj: Any) -> object:
        """Return the number of an object of the table, or a bulk; called by the pickler for each object."""
        kind = type(obj)
        if kind is float:  # a NaN is only ever found by its identity
            return None if obj == obj else _module_of_nan(obj)
        if kind is int or obj is None or kind is bool:
            return None
        if kind is str and len(obj) < LONG_TEXT:
            place = self.table.text_markers.get(obj)
            return f"{place.module}:{place.steps[0]}" if place and place.read() is obj else None
        key = id(obj)
        number = self.table.numbers.get(key)
        if number is None:
            return (kind is dict and "__spec__" in obj and self._name_of_globals(obj)) or self.bulks.get(key)
        self.references.append(number)
        if self.table.is_for_save:
            return self.own_numbers.setdefault(number, len(self.own_numbers))
        return number

    def _name_of_globals(self, names: dict[Any, Any]) -> str | None:
        """Return the reference for a module's own dict, as from `globals`, if the reader has that module."""
        name = names.get("__name__")
        if type(name) is not str or name in MAIN_MODULES or namespace_of(sys.modules.get(name)) is not names:
            return None
        if is_own(sys.modules[name]):
            if self.table.copy_class is not None:
                return None
            self.modules.add(name)
        return f"{name}:__dict__"

    def reduction(self, obj: Any) -> Any:
        """Return what an object is pickled as, in the form of ``__reduce__``."""
        if type(obj) is OrderedDict and not vars(obj):
            return self._reduce_ordered(obj, reserves_ids=True)
        reduced = self.reducer_override(obj)
        if reduced is not NotImplemented:
            return reduced
        reduce = self.dispatch_table.get(type(obj))
        return obj.__reduce_ex__(5) if reduce is None else reduce(obj)

    def reducer_override(self, obj: Any) -> Any:
        """Return how to pickle `obj`. The pickler calls this for every object but plain containers."""
        kind = type(obj)
        if kind in self.table.ordinary or kind in self.table.slotted:
            return obj.__reduce_ex__(5)
        if kind is OrderedDict and not vars(obj):
            return self._reduce_ordered(obj, reserves_ids=True)
        if kind is Call:
            return obj.function, obj.arguments
        if kind is Bulk:
            return (
                slices.reduce(obj, with_numbers=not self.table.is_for_save)
                if obj.slices
                else reduce_bulk(obj)
            )
        if kind is Slice:
            return slices.reduce_slice(obj)
        if kind is Unsent:
            self.left_behind.add(obj.label)
            return LeftBehind, tuple(obj)
        passes.step()
        if windows.IS_WINDOWS and (portable := windows.reduce(obj)):
            return portable
        known = None if obj is self.root else self.table.self_pickled
        if known is not None and id(obj) in known:  # many variables may lead to one figure
            self.last = obj
            return NotImplemented
        self.used.add(module_of(obj))
        if kind is BuiltinFunctionType:
            live = self.table.reduce_live and self.table.reduce_live(obj)
            if not live and built_modules.build_of(obj.__module__) is not None:
                return super().reducer_override(obj)
            return live or NotImplemented
        if kind is Copy:
            reduced = self.reduction(obj.original)
            # The pickler would check the class of `obj` against the first argument of ``__newobj__``.
            return (
                (str, (reduced,))
                if isinstance(reduced, str)
                else (operator.call, (reduced[0], *reduced[1]), *reduced[2:])
            )
        if kind is FunctionType:
            return self._reduce_function(obj)
        if kind is CellType:
            try:
                return rebuild.cell, (), [obj.cell_contents], None, None, rebuild.set_cell
            except ValueError:  # the variable is not set
                return rebuild.cell, ()
        if kind in weakref.ProxyTypes:  # before `isinstance`, which asks the target
            return rebuild.weak, (obj.__repr__.__self__, True)
        if id(obj) in self.table.omitted:
            return str, (f"<not stored: {kind.__qualname__}>",)
        if self.table.copy_class is not None and (copied := self._reduce_copy(obj)) is not None:
            return copied
        if isinstance(obj, type):
            return self._reduce_class(obj)
        if isinstance(obj, ModuleType):
            return self._reduce_named_module(obj)
        if self.table.reduce_map is not None and arrays.mapping_of(obj) is not None:
            return self.table.reduce_map(obj)
        reduce_live = self.table.reduce_live
        if reduce_live is not None and arrays.writes_to_file(obj) and id(obj) not in self.table.numbers:
            return reduce_live(obj)
        if arrays.is_array(obj):
            return self._reduce_array(obj)
        if (view := self._reduce_object_view(obj)) is not None:
            return view
        if self.table.shares_files and self.table.copy_class is None and arrays.is_mapped(obj):
            self.files.add(str(obj.filename))
            return arrays.reduce_mapped(obj)
        if kind in _VIEWS:
            return operator.methodcaller(kind.__name__.removeprefix("dict_")), tuple(gc.get_referents(obj))
        if (tensors := arrays.tensors_like(obj)) is not None:
            return tensors.reduce_tensor(obj, self.can_send)
        reduced = self._reduce_instance(obj, kind)
        if self.table.refine is not None:
            reduced = self.table.refine(obj, reduced, self)
        if known is not None and reduced is NotImplemented and not arrays.is_object_array(obj):
            known[id(obj)] = obj
        return reduced

    def _reduce_copy(self, obj: Any) -> Any:
        """Reduce the user's classes and modules in a job's value, and return None for anything else."""
        assert self.table.copy_class is not None
        if isinstance(obj, type):
            return self.table.copy_class(obj, functools.partial(self._reduce_class, obj))
        if type(obj) is CACHED_FUNCTION and self._is_local(obj):
            return copy_of_cache(obj)
        by_value = functools.partial(Pickler.reducer_override, self, obj)
        if isinstance(obj, SENTINEL):
            return self.table.copy_class(obj, by_value)
        return by_value() if isinstance(obj, ModuleType) and not is_installed(obj) else None

    def _reduce_array(self, array: Any) -> Any:
        anchors = arrays.Anchors() if id(array) in self.table.unshared else self.anchors
        if not self.table.is_for_save or array.nbytes < LARGE:
            return arrays.reduce_array(array, anchors)
        anchor = anchors.around(array)
        if anchor is None or anchor is array:
            self.columns.starts += arrays.line_starts(array)
        return arrays.reduce_array(array, anchors, arrays.raw_or_deferred)

    def _reduce_object_view(self, obj: object) -> Any:
        is_shared = arrays.is_object_array(obj) and id(obj) not in self.table.unshared
        return reduce_object_view(obj, self.anchors) if is_shared else None

    def _reduce_ordered(self, obj: OrderedDict[Any, Any], *, reserves_ids: bool) -> Any:
        """Reduce an `OrderedDict` as it would itself, only faster, since each PyTorch module has a dozen."""
        if not is_hook_table(obj):
            return OrderedDict, (), None, None, iter(obj.items())
        items: Any = hook_items(obj, self.can_send)
        if reserves_ids:
            for models in MODELS.active():
                items = iter([(Call(models.reserve_hook_id, (key,)), hook) for key, hook in items])
        return OrderedDict, (), None, None, items

    def can_send(self, value: object) -> bool:
        """Return whether a part that may stay behind, such as a hook of a PyTorch module, can be pickled."""
        key = id(value)
        if key in self.table.numbers:
            return True
        if key not in self._tried:  # all layers of a model may share one configuration
            self._tried[key] = value, _Trial(self.table).try_dump([value])
        _, passes = self._tried[key]
        return passes

    def _defer(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> object:
        return Call(function, arguments)

    def _is_standard_stream(self, obj: object) -> bool:
        # While a cell runs, `redirect_stdout` may have put one of its variables there.
        return self.table.reduce_live is None and super()._is_standard_stream(obj)

    def _traveling_file(self, file: str) -> str:
        return file

    def _is_local(self, obj: Any) -> bool:
        """Record the user's module that defines a function or class, which is then pickled by name."""
        name = getattr(obj, "__module__", "")
        if self.table.copy_class is not None:
            return super()._is_local(obj) or is_own_source(sys.modules.get(name))
        if any(script.name == name for script in scripts.running) and name not in MAIN_MODULES:
            return True  # no other process can import a script
        if isinstance(name, str) and is_own(sys.modules.get(name)):
            self.modules.add(name)
        return False

    def _script_with(self, names: object) -> scripts.Script | None:
        """Return the running script that has these globals, if the pickle is for a snapshot."""
        if self.table.reduce_live is None or names is self.table.namespace:
            return None
        return scripts.with_names(names)

    def _reduce_function(self, function: FunctionType) -> Any:
        if self.table.copy_class is not None and self._is_local(function):
            return self._dynamic_function_reduce(function)  # with a copy of the globals that it reads
        # After `functools.wraps`, a patch has the name that means the original in the other process.
        script = self._script_with(function.__globals__)
        is_notebooks = function.__globals__ is self.table.namespace or script is not None
        if (
            not is_notebooks
            and is_installed_global(function)
            and not is_own(sys.modules[function.__module__])
        ):
            return NotImplemented
        self._is_local(function)
        if not self.table.is_for_call and is_as_imported(function):
            return imported_function, (function.__module__, function.__qualname__)
        if not is_notebooks and reference_of(function) is not None and not is_replacement(function):
            return super().reducer_override(function)
        self.by_value.add(id(function))
        names: Any = function.__globals__
        for reduce in FUNCTION_REDUCERS.for_module(names.get("__name__")):
            if (reduced := reduce(function, self)) is not None:
                return reduced
        if names is self.table.namespace:
            self.codes.add(function.__code__)
        elif script is not None:
            names = Call(getattr, (script, "names"))
        else:
            home = sys.modules.get(names.get("__name__"))
            if home is None or vars(home) is not names or home.__name__ == "__main__":
                return super().reducer_override(function)  # with a copy of the globals that it reads
            names = home.__name__
            if is_own(home):  # after `functools.wraps`, it is not the function's ``__module__``
                self.modules.add(names)
        made = function.__code__, names, function.__name__, deferred.closure_of(function)
        state = {name: getattr(function, name) for name in rebuild.FUNCTION_ATTRIBUTES}
        state |= deferred.annotation_state(function, evaluates=self.evaluates_annotations)
        state |= deferred.generic_state(function)
        if "__annotations__" in state:  # `functools.wraps` shares the dict, and stored digests have a copy
            state["__annotations__"] = dict(state["__annotations__"])
        state["__dict__"] = self.table.attributes_of(function)
        return rebuild.function, made, state, None, None, rebuild.set_attributes

    def _reduce_class(self, cls: type) -> Any:
        if self.table.reduce_class is not None and (of_job := self.table.reduce_class(cls)):
            return of_job
        if _is_renamed(cls):
            return rebuild.module_global, (cls.__module__, cls.__name__, type(cls).__name__)
        home = _module_that_exports(cls)
        if home is not None:
            return rebuild.module_global, (home, cls.__name__, type(cls).__name__)
        reduced = super().reducer_override(cls)
        if isinstance(reduced, tuple) and len(reduced) > 2:
            self.by_value.add(id(cls))
            make, args, (attributes, *state), *rest = reduced
            attributes = {name: value for name, value in attributes.items() if name not in CLASS_CACHES}
            # The second to last argument is a random id, by which cloudpickle would look up the class.
            return make, (*args[:-2], None, args[-1]), (attributes, *state), *rest
        return reduced

    def _reduce_lazy_import(self, value: Any) -> Any:
        found = lazy_imports.read(value)
        self.codes.add(found.code)  # its module is then sent like one that a function imports
        self._add_pending(found.top)
        return found.reduction()

    def _add_pending(self, package: str) -> None:
        """Count the pending members of the user's package as imports, so that their files are sent too."""
        members = lazy_imports.pending_in(package)
        if members and find_own(package.partition(".")[0]) is not None:
            self.codes.update(lazy_imports.naming(name).code for name in members)

    def _reduce_named_module(self, module: ModuleType) -> Any:
        if (script := self._script_with(namespace_of(module))) is not None:
            return getattr, (script, "module")
        if is_own(module):
            self.by_value.add(id(module))
            self.modules.add(module.__name__)
            self._add_pending(module.__name__)
        is_near = self.table.shares_files and not self.table.is_for_ranks
        reduce = functools.partial(reduce_module, is_near=is_near)
        if is_own(module) and module.__name__ in self.table.guessed_modules:
            reduce = functools.partial(reduce, is_guess=True)
        reduced = reduce(module, self.can_send)
        if reduced and (build := built_modules.build_of(module.__name__)) is not None:
            return built_modules.load, (build,), *reduced[2:]
        return reduced or super().reducer_override(module)

    def _reduce_editable_global(self, obj: Any, home: ModuleType, name: str) -> Any:
        """Reduce an instance that an editable package's import has made to its name and its attributes.

        Unlike a copy, it remains the package's object on a worker that applies no state to that package.
        """
        origin = origin_of(home.__name__)
        self.modules.add(origin.name)
        has_state = self.table.shares_files or origin.was_changed or origin.is_changed(Place(name, home, obj))
        if origin.imported(name) is not obj or (has_state and isinstance(obj, (dict, list, set))):
            return None
        by_name = rebuild.module_global, (origin.name, name, type(obj).__name__)
        if isinstance(self, _Trial) or not type(obj).__dictoffset__ or not is_data(obj):
            return by_name
        attributes = {}
        with leaving_clients():
            for key, value in libraries.attributes_of(obj).items():
                is_sent = has_state and self.can_send(value)
                attributes[key] = value if is_sent else Call(getattr, (obj, key, None))
        return *by_name, attributes, None, None, rebuild.set_dict

    def _reduce_instance(self, obj: Any, kind: type) -> Any:
        self.last = obj
        if not hasattr(kind, "__module__"):  # such as the pointers of SWIG
            raise Culprit(f"a {kind.__name__} cannot be sent to another process")
        if self.table.reduce_live is not None and (live := self.table.reduce_live(obj)) is not None:
            return live
        if named_types.is_own_constant(obj) and self.table.copy_class is None:
            self.modules.add(obj.__module__)
            return rebuild.module_global, (obj.__module__, obj.__name__, kind.__name__)
        is_of_package = names_installed_module(kind.__module__)
        if is_of_package and not self.table.is_constant(kind):
            # A library's own instance, such as a sentinel, stands for the one in the other process.
            home = sys.modules[kind.__module__]
            if "<locals>" in kind.__qualname__ and not self.table.name_in(home, obj):  # as for `sympy.test`
                home = sys.modules.get(kind.__module__.partition(".")[0], home)
            name = self.table.name_in(home, obj)
            if name and (self.table.is_for_call or not is_own(home)):
                return rebuild.module_global, (home.__name__, name, kind.__name__)
            is_named = name and self.table.copy_class is None  # a job's value changes no module
            if is_named and name and (reduced := self._reduce_editable_global(obj, home, name)) is not None:
                return reduced
        if kind.__name__ == "PyCapsule":  # `from numpy import *` gives one in NumPy 1
            for package in registry.imported():
                if name := self.table.name_in(sys.modules[package], obj):
                    return rebuild.module_global, (package, name, kind.__name__)
        reduce = None if kind in self.dispatch_table else REDUCERS.for_class(kind)
        reduce = reduce or opened.standard_reducer(kind)
        if reduce is None and CLIENTS.for_class(kind) and kind not in self.dispatch_table:
            reduce = reduce_client
        if reduce is not None and (reduced := reduce(obj, self)) is not None:
            return reduced
        if issubclass(kind, dict) and id(libraries.attributes_of(obj)) == id(obj):
            return rebuild.attribute_dict, (kind,), None, None, iter(dict.items(obj))
        name = self.table.shared_attributes(obj)
        if name is not None:
            return rebuild.sharing_instance, (kind, name), dict(vars(obj))
        if kind is subprocess.Popen and obj.returncode is None and self.table.reduce_live is None:
            raise Culprit("a running program cannot be sent to another process")  # a copy reports success
        if kind is weakref.ref:
            return rebuild.weak, (obj(),)
        if kind in _LOCKS:
            for origin in recorded_origins().values():  # as after ``from work import lock``
                path = self.table.name_in(origin.owners[""], obj) if obj is self.root else None
                if path and origin.imported(path) is obj:
                    self.modules.add(origin.name)
                    return imported_function, (origin.name, path)
            # A lock in a variable is for threads that stay in this process, unless all of them end with it.
            is_for_snapshot = self.table.reduce_live is not None and not self.table.is_for_save
            if (obj is self.root and not is_for_snapshot) or not _is_free(obj):
                raise Culprit(f"a {capture.type_name(obj)} cannot be sent to another process")
            return rebuild.lock, (kind is _thread.RLock,)
        if kind is threading.local:
            return rebuild.thread_local, (dict(vars(obj)),)
        if kind.__module__.startswith(_DISPLAYS):
            return NotImplemented
        reduced = super().reducer_override(obj)
        if reduced is not NotImplemented or reduce or is_of_package or kind in self.dispatch_table:
            return reduced
        if self.table.refine is not None and (runs_code_on_loading(kind) or self.table.may_write(kind)):
            return reduced
        if _has_plain_state(kind):
            self.table.ordinary.add(kind)
        elif names := _plain_slots(kind):
            self.table.slotted[kind] = names
        return reduced


def _module_of_nan(value: object) -> str | None:
    """Return the module whose ``nan`` is this very object, or None."""
    return next((module for module, nan in arrays.named_nans().items() if nan is value), None)


class _Discard:
    """A file that discards what is written to it."""

    def write(self, data: object) -> None:
        passes.step()


class _Trial(VariablePickler):
    """Finds out whether a value can be pickled, without reading the data of arrays and tensors."""

    def __init__(self, table: Table) -> None:
        sink = _Discard()
        super().__init__(sink, table, arrays.Anchors(), sink.write)

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        # Modules, tensors and tables of hooks try their own parts when they are pickled.
        has_own_trials = MODELS.for_class(kind) or (kind is OrderedDict and is_hook_table(obj))
        if has_own_trials or is_own(obj) or arrays.is_array(obj) or arrays.is_tensor(obj):
            return tuple, ()
        if libraries.is_active_bar(obj) and self.table.reduce_live is None:
            raise Culprit("a progress bar cannot be loaded")
        return super().reducer_override(obj)


def _is_renamed(cls: type) -> bool:
    """Return whether a library exports a class only under a new ``__name__``, like PyTorch's `SDPBackend`."""
    if "." in cls.__qualname__ or cls.__qualname__ == cls.__name__:
        return False
    if loaded_class(cls.__module__, cls.__qualname__) is cls:
        return False
    return loaded_class(cls.__module__, cls.__name__) is cls and names_installed_module(cls.__module__)


def _module_that_exports(cls: type) -> str | None:
    """Find an extension class that declares no module, like `safetensors.safe_open`."""
    if cls.__module__ != "builtins" or not cls.__flags__ & HEAP_TYPE or hasattr(builtins, cls.__name__):
        return None
    homes = [name for name in list(sys.modules) if loaded_class(name, cls.__name__) is cls]
    return min(filter(names_installed_module, homes), key=len, default=None)


def _has_plain_state(kind: type) -> bool:
    """Return whether the ``__dict__`` is all the state of an instance, and all that its pickle contains."""
    own = {name for owner in kind.__mro__[:-1] for name in vars(owner)}
    is_python = all(owner.__flags__ & HEAP_TYPE for owner in kind.__mro__[:-1])
    return is_python and "__dict__" in own and own.isdisjoint(_STATE_HOOKS)


def runs_code_on_loading(kind: type) -> bool:
    """Return whether the default pickle would call methods of an instance that is not complete yet."""
    names = ("__new__", "__getattr__", "__getattribute__")
    return any(name in vars(owner) for owner in kind.__mro__[:-1] for name in names)


def _plain_slots(kind: type) -> list[str]:
    """Return the names of an instance's slots if they are all its state and its pickle has nothing else."""
    for attributes in map(vars, kind.__mro__[:-1]):
        if "__slots__" not in attributes:
            return []
        # A frozen dataclass gets two hooks, which only copy its fields.
        hooks = (attributes[name] for name in _SLOT_HOOKS.intersection(attributes))
        if any(getattr(hook, "__module__", None) != "dataclasses" for hook in hooks):
            return []
    names: list[str] = copyreg._slotnames(kind)  # type: ignore[attr-defined]
    is_overridden = any(type(getattr(kind, name, None)) is not MemberDescriptorType for name in names)
    return [] if is_overridden else names


def _is_free(lock: Any) -> bool:
    if getattr(lock, "_is_owned", bool)() or not lock.acquire(blocking=False):
        return False
    lock.release()
    return True


def is_plain(value: object) -> bool:
    """Return whether a value is an atom, or a tuple of such values."""
    return type(value) in ATOMS or (type(value) is tuple and all(map(is_plain, value)))


class Hasher(Protocol):
    """The part of the interface of `hashlib` that a `Probe` uses."""

    def update(self, data: Any, /) -> object:
        """Add bytes."""

    def digest(self) -> bytes:
        """Return the digest."""


class _Hash:
    """A file that hashes and counts what is written to it."""

    def __init__(self, limit: float, hasher: Hasher) -> None:
        self.hash = hasher
        self.size = 0
        self._limit = limit

    def write(self, data: Any) -> None:
        view = data.raw() if hasattr(data, "raw") else memoryview(data)
        passes.step()
        self.count(size_of_part(view))
        self.hash.update(view)

    def count(self, size_bytes: int) -> None:
        self.size += size_bytes
        if self.size > self._limit:
            raise TooLarge


class Probe(VariablePickler):
    """Traverse a value as pickling would, to find its digest, size and parts without storing any bytes.

    The digest does not depend on the order of a set of plain values, on which strings are interned, or on
    the file and the line of a function.

    Parameters
    ----------
    limit : float
        Raise `TooLarge` if the value exceeds this number of bytes.
    hasher : Hasher, optional
        Used instead of BLAKE3. The probe then reads large containers as bulks, so its digest can only be
        compared with another one that had a `hasher`.

    Attributes
    ----------
    seen : dict
        The objects in the value whose identity matters and that are not numbered, by `id`, each after an
        index. The parts of a bulk have the index 0, and the `Bulk` in place of the object.
    arrays : list
        The arrays among them, and the memory of tensors.
    numbered : set of int
        The numbers of the table's objects that it holds.
    """

    has_outlines = False

    def __init__(
        self, table: Table, anchors: arrays.Anchors, limit: float = math.inf, hasher: Hasher | None = None
    ) -> None:
        self._hash = _Hash(limit, hasher or blake3())
        super().__init__(self._hash, table, anchors, self._hash.write)
        self.fast = True  # no memo: `persistent_id` detects repeated objects
        self.seen: Seen = {}
        self.arrays: list[Any] = []
        self.numbered: set[int] = set()
        self._attributes: set[int] = set()
        self._reads_bulks = hasher is not None

    @property
    def digest(self) -> bytes:
        """The digest of everything that was read."""
        return self._hash.hash.digest()[:16]

    @property
    def size(self) -> int:
        """The size of everything that was read, in bytes."""
        return self._hash.size

    def persistent_id(self, obj: Any) -> object:
        """Return a placeholder for an object that is numbered or was seen before."""
        kind = type(obj)
        if kind is str or kind is bytes:
            if len(obj) < LONG_TEXT:
                return None
        elif kind in ATOMS:
            return None
        key = id(obj)
        if (number := self.table.numbers.get(key)) is not None:
            self.numbered.add(number)
            return number
        if (seen := self.seen.get(key)) is not None:
            return self._seen_again(key, *seen)
        if kind is tuple and len(obj) <= LONG_TUPLE:
            return None
        if kind is dict and "__spec__" in obj and (name := self._name_of_globals(obj)):
            return name
        is_long = kind is tuple or kind in ATOMS
        if key not in self._attributes:
            if is_long or not self.table.is_constant(kind):
                self.seen[key] = len(self.seen) + 1, obj
            if kind in ROOTS and len(obj) >= LEAST_ITEMS and (bulk := self.read_bulk(obj)) is not None:
                return bulk.summary
        if (kind is set or kind is frozenset) and all(map(is_plain, obj)):
            return kind.__name__, *sorted(obj, key=repr)
        return None

    def _seen_again(self, key: int, index: int, found: Any) -> object:
        if index == 0:
            found.is_shared = True
            return found.root, found.positions[key]
        bulk = self.bulks.get(key)
        if bulk is not None and not bulk.is_shared:  # one of the objects outside may lead back to it
            bulk.is_shared = bool(bulk.outside)
        return -index

    def read_bulk(self, container: Any) -> Bulk | None:
        """Read a container as a bulk, apart from `Bulk.summary`. Return None if it is not one."""
        if not self._reads_bulks:
            return None
        key = id(container)
        self.seen.setdefault(key, (len(self.seen) + 1, container))
        bulk = self._read_slices(container)
        bulk = bulk or read_bulk(container, self.seen, self.table.numbers, self._is_ordinary)
        if bulk is not None:
            self.bulks[key] = bulk
            self._hash.count(bulk.size_bytes)
        return bulk

    def _read_slices(self, container: Any) -> Bulk | None:
        if self.table.sliced is None:
            return None
        return slices.read(container, self.table.sliced, self._is_row, keeps_order=bool(self.table.refine))

    def _is_row(self, obj: object) -> bool:
        """Return whether a slice can have an instance. In other bulks, slots would change stored digests."""
        return self._is_ordinary(obj) or self.is_slotted(obj)

    def is_slotted(self, obj: object) -> bool:
        """Return whether an object's class belongs in `Table.slotted`, and if so, add it."""
        kind = type(obj)
        if kind not in self.table.slotted and _plain_slots(kind):
            self._classify(obj)
        return kind in self.table.slotted

    def _is_ordinary(self, obj: object) -> bool:
        kind = type(obj)
        if kind not in self.table.ordinary and _has_plain_state(kind):
            self._classify(obj)
        return kind in self.table.ordinary

    def _classify(self, obj: object) -> None:
        if not names_installed_module(getattr(type(obj), "__module__", "")):
            self.reducer_override(obj)  # it finds out
            self.last = None  # a further reference would make it look shared

    def reducer_override(self, obj: Any) -> Any:
        """Return the parts of `obj` that the digest covers."""
        if type(obj) is OrderedDict and not vars(obj):
            return self._reduce_ordered(obj, reserves_ids=False)  # stored digests contain the plain ids
        if type(obj) is CodeType:
            return rebuild.cell, function_content(obj)
        if type(obj) not in self.table.ordinary and arrays.has_views(obj):
            if id(obj) not in self.table.unshared:
                self.arrays += arrays.with_surroundings(obj) if self.table.is_for_save else [obj]
        elif type(obj).__dictoffset__ and not isinstance(obj, type):
            # The other process copies the attributes into a dict of its own.
            try:  # noqa: SIM105 - for each object, and `suppress` costs more than the call
                self._attributes.add(id(object.__getattribute__(obj, "__dict__")))
            except (AttributeError, TypeError):
                pass
        reduced = super().reducer_override(obj)
        # A setter receives the object, and `persistent_id` does not recognize a constant.
        omits_setter = self.table.refine and type(reduced) is tuple and self.table.is_constant(type(obj))
        return reduced[:5] if omits_setter else reduced


def probe(
    value: object, table: Table, anchors: arrays.Anchors | None = None, limit: float = math.inf
) -> Probe:
    """Probe a value. Raises the same errors as pickling it would."""
    reader = Probe(table, anchors or arrays.Anchors(), limit)
    reader.dump(value)
    return reader


def _digest_with(table: Table, value: object, limit: float = math.inf) -> bytes | None:
    reader = Probe(table, arrays.Anchors(), limit)
    return reader.digest if reader.try_dump(value) else None


def can_pickle(value: object, table: Table) -> bool:
    """Return whether a value can be pickled."""
    return _digest_with(table, [value]) is not None


def digest_of(value: object, namespace: dict[str, Any], limit: float = math.inf) -> bytes | None:
    """Return the digest of a value, or None if it cannot be pickled or is larger than `limit` bytes."""
    return _digest_with(Table(namespace), value, limit)


def _is_flat(value: Any) -> bool:
    """Return whether a value is a number, a short text, or a digest with a few names."""
    kind = type(value)
    if kind is list and len(value) == 2 and type(value[0]) is bytes and type(value[1]) is list:
        digest, names = value
        return len(names) < LEAST_ITEMS and all(
            type(each) in (str, bytes) and _is_flat(each) for each in (digest, *names)
        )
    if kind is str or kind is bytes:
        return len(value) < LONG_TEXT
    return value is None or kind is bool or kind is int or kind is float


def call_digest(part: object, namespace: dict[str, Any]) -> bytes | None:
    """Return `digest_of` a part of a call. Such digests are stored, so they keep their earlier form."""
    if _is_flat(part):  # a probe writes the same bytes, but creating one for each job of a sweep is slow
        file = io.BytesIO()
        plain = pickle.Pickler(file, 5)
        plain.fast = True
        plain.dump(part)
        return blake3(file.getvalue()).digest()[:16]
    table = Table(namespace)
    table.is_for_call = table.is_for_any_folder = True
    reader = Probe(table, arrays.Anchors(), math.inf)
    reader.evaluates_annotations = True
    return reader.digest if reader.try_dump(part) else None
