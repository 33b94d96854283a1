"""Pickles and loads by-value functions, using cloudpickle with different rules for what is included."""

from __future__ import annotations

import contextlib
import copyreg
import functools
import io
import operator
import pickle
import sys
from abc import ABCMeta
from collections.abc import Callable, Iterable, Sequence
from types import CellType, CodeType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any, Final, NamedTuple, Self, cast
from weakref import WeakValueDictionary

import cloudpickle
from cloudpickle import cloudpickle as engine

from lakeshore.analysis import bytecode, lazy_imports
from lakeshore.analysis.code_objects import constructor_arguments
from lakeshore.analysis.modules import find_own, is_installed, is_own, namespace_of
from lakeshore.base import panics
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Trait
from lakeshore.base.integrations.features import HEAP_TYPE
from lakeshore.base.patching import Assigned
from lakeshore.base.stored_code import before_code
from lakeshore.errors import TransportError
from lakeshore.functions import (
    built_modules,
    bundles,
    capture,
    copies,
    deferred,
    markers,
    named_types,
    outlines,
    reducers,
    registries,
    windows,
)
from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.columns import Columns
from lakeshore.functions.completions import COMPLETIONS, Completion, left_parts
from lakeshore.functions.layouts import LAYOUTS, Layout
from lakeshore.functions.library_modules import reduce_library_module
from lakeshore.functions.reference import by_reference, goes_by_value
from lakeshore.functions.source import Block, block_of, extra_globals, traveling_file
from lakeshore.functions.uses import module_of
from lakeshore.wire.large import LARGE

PROTOCOL = 5
"""The pickle protocol that every supported Python reads."""
SOURCE_BYTES = 256 * 1024
"""The maximum amount of source code that is sent with a function for use in tracebacks."""
_BUNDLED_BYTES = 2048
"""Arrays below this size stay inside the pickle."""
_SUBMODULES = "_cloudpickle_submodules"

_PLAIN_MODULES = frozenset((
    "builtins", "types", "functools", "collections", "datetime", "decimal", "fractions", "pathlib", "re",
    "enum", "uuid", "logging", "operator", "itertools", "abc",
))  # fmt: skip


@functools.cache
def always_loads(module: str) -> bool:
    """Return whether the instances of a module's classes always unpickle, so they need no trial load."""
    return registry.package_of(module) in _PLAIN_MODULES or registry.has_trait(module, Trait.ALWAYS_LOADS)


class Culprit(Exception):
    """Raised for an object that must not be sent to a worker, even if it can be pickled."""


class _Full(Exception):
    """Ends the pickling of a value that is better pickled in parts."""


class SmallFile(io.BytesIO):
    """The file for `Pickler.apart`. It stops the pickler as soon as the value turns out to be large."""

    is_too_large: Callable[[int], bool] | None = None
    is_full = False

    def write(self, data: Any) -> int:
        """Append bytes, unless the file would become too large."""
        if self.is_too_large is not None and self.is_too_large(self.tell() + memoryview(data).nbytes):
            self.is_full = True
            raise _Full
        return super().write(data)


class _Rules(NamedTuple):
    """How the instances of a class are pickled."""

    kind: type
    layout: Layout | None
    completion: Completion | None
    is_compiled_function: bool
    may_have_markers: bool


def _rules_for(kind: type) -> _Rules:
    completion = COMPLETIONS.for_class(kind) or reducers.completion_for(kind)
    if completion is not None and kind in copyreg.dispatch_table:  # the user has chosen another pickle
        completion = None
    is_compiled_function = kind.__name__ in built_modules.FUNCTION_TYPES
    return _Rules(
        kind, LAYOUTS.for_class(kind), completion, is_compiled_function, markers.may_have_markers(kind)
    )


class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles uninstalled code by value, rejects objects such as connections, and renames source files.

    Parameters
    ----------
    splits : callable, optional
        Returns whether large buffers may be stored out of band. Called only if there is a large buffer.
    least_bytes : int
        The minimum size of an out-of-band buffer.

    Attributes
    ----------
    buffers : list of memoryview
        The out-of-band buffers, in the order in which `loads` needs them.
    last : object
        The most recently visited object. After an error, this is the object that caused it.
    risky : bool
        Whether the pickle contains something that may fail to load.
    by_name_only : bool
        Whether everything except functions and built-in values was pickled by name.
    functions : list of function
        The functions that were pickled by value.
    used : set of str
        The modules of the functions, classes and instances in the pickle.
    blocks : dict
        The source code of those functions, keyed by file and first line.
    left_behind : set of str
        The labels of the parts that the pickle lacks, since they cannot be pickled.
    """

    dispatch_table = cloudpickle.Pickler.dispatch_table.new_child(reducers.BY_TYPE)
    is_for_variables = False
    """Whether the pickle may name the user's modules."""
    evaluates_annotations = False
    """Whether deferred annotations are replaced with their values, as in the stored digests of calls."""
    has_outlines = True
    """Whether classes have outlines. A digest needs none, since they only repeat the attributes."""

    def __init__(
        self,
        file: Any,
        label: str,
        buffer_callback: Callable[[Any], object] | None = None,
        *,
        splits: Callable[[], bool] | None = None,
        least_bytes: int = LARGE,
    ) -> None:
        self.buffers: list[memoryview] = []
        self.columns = Columns()
        if splits is not None:
            buffer_callback = functools.partial(_keep_inside, self.buffers, self.columns, splits, least_bytes)
        super().__init__(file, protocol=PROTOCOL, buffer_callback=buffer_callback)
        self._splits = splits
        self._least_bytes = least_bytes
        self.last: object = None
        self.risky = False
        self.by_name_only = True
        self.functions: list[FunctionType] = []
        self.used: set[str] = set()
        self.blocks: dict[tuple[str, int], Block] = {}
        self.left_behind: set[str] = set()
        self._source_bytes = 0
        self._has_whole_module = False
        self._of_managers: set[int] = set()  # the generator functions of context managers
        self._cells: dict[int, tuple[CellType, CellType]] = {}
        self._accepted: dict[int, _Rules] = {}  # by `id`, as a class may be unhashable
        self._named_types = named_types.NamedTypes()
        self._label = label
        self._files: dict[str, str] = {}
        self._local_modules = {"__main__": False, "builtins": False, engine.__name__: False}

    def dump(self, obj: object) -> None:
        """Pickle a value."""
        with panics.AsErrors():
            super().dump(obj)

    @property
    def keeps_structures(self) -> bool:
        """Whether the pickle is for a save or a snapshot."""
        return False

    def leave(self, label: str) -> None:
        """Record a part that the pickle lacks."""
        self.left_behind.add(label)
        if (collected := left_parts.get()) is not None:
            collected.add(label)

    def reducer_override(self, obj: Any) -> Any:
        """Return the reduction of `obj`. The pickler calls this for each object."""
        kind = type(obj)
        if kind is markers.Deferred:
            return obj.reduced
        if windows.IS_WINDOWS and (portable := windows.reduce(obj, may_be_unused=self._has_whole_module)):
            self.by_name_only = False
            return portable
        self.used.add(module_of(obj))
        if kind is FunctionType:
            if self._is_local(obj):
                return self._dynamic_function_reduce(obj)
        elif kind is CodeType:
            file = self._traveling_file(obj.co_filename)
            return CodeType, constructor_arguments(obj, file)
        elif issubclass(kind, type):
            if named_types.is_hidden_base(obj):
                return getattr, (sys.modules[obj.__module__], f"_{obj.__name__}")
            if _precedes_its_module(obj):
                return NotImplemented  # pickle imports the module, whereas cloudpickle would copy the class
            if (built := self._reduce_built(obj)) is not None:
                return built
            local = self._is_local(obj) and obj not in engine._BUILTIN_TYPE_NAMES
            reduced = engine._dynamic_class_reduce(obj) if local else super().reducer_override(obj)
            if isinstance(reduced, tuple) and reduced[0] in _CLASS_MAKERS:
                self.risky = True
                self.by_name_only = False
                complete = _complete_class(obj, reduced, evaluates=self.evaluates_annotations)
                return self._with_registration(obj, complete)
            return reduced
        elif issubclass(kind, ModuleType) and (named := reduce_library_module(obj)) is not None:
            self.used.add(namespace_of(obj)["__name__"])
            return named
        elif kind is ModuleType:
            if not is_installed(obj) or (goes_by_value(obj.__name__) and is_own(obj)):
                self.by_name_only = False
                return self._reduce_module(obj)
        elif kind is not CellType:
            self.by_name_only = False
            if kind is lazy_imports.LAZY_IMPORT:
                return self._reduce_lazy_import(obj)
            if type(kind) is type and kind in named_types.KINDS:
                return self._named_types.reduce(obj, is_local=self._is_local(obj))
            if isinstance(obj, BodyWrapper):
                is_named = by_reference(cast("Callable[..., Any]", obj)) is not None
                return NotImplemented if is_named else obj.by_parts()
            if self._is_standard_stream(obj):
                return getattr, (sys, "stdout" if obj is sys.stdout else "stderr")
            if not hasattr(kind, "__module__"):  # such as the pointers of SWIG
                self.last = obj
                return NotImplemented
            if kind.__module__ == "IPython.core.autocall":  # a kernel's own `exit` and `quit`
                return getattr, (sys, "exit")
            if isinstance(obj, BaseException) and reducers.is_plain(kind):
                return copyreg.__newobj__, (kind, *obj.args), vars(obj)  # type: ignore[attr-defined]
            if (kind.__module__, kind.__name__) == ("sqlite3", "Row"):
                return reducers.make_row, (obj.keys(), tuple(obj))
            if type(kind) is ABCMeta and kind in reducers.MANAGERS:
                self._of_managers.add(id(vars(obj).get("func")))
            self.last = obj
            if id(kind) not in self._accepted:
                if capture.is_refused(kind):
                    raise Culprit(f"a {capture.type_name(obj)} cannot be sent to another process")
                self._accepted[id(kind)] = _rules_for(kind)
            _, layout, completion, is_compiled_function, may_have_markers = self._accepted[id(kind)]
            if may_have_markers and (place := markers.place_of(obj)) is not None:
                return markers.reduce_marker(obj, place, self._defer)
            if is_compiled_function and (built := self._reduce_built(obj)) is not None:
                return built
            self.risky = self.risky or not always_loads(kind.__module__)
            if completion is not None and (completed := completion(obj, self)) is not None:
                return completed
            if layout is None:
                return NotImplemented
            self.columns.starts += layout.column_starts(obj)
            if self._splits is not None:
                reduce = layout.as_buffer(obj, self._least_bytes)
                if reduce is not None and self._splits():
                    return reduce()
            return layout.reduce(obj)
        return super().reducer_override(obj)

    def _defer(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> object:
        """Return a part of a reduction that loads as the result of a call."""
        return markers.Deferred(function, arguments)

    def _reduce_built(self, member: Any) -> Any:
        """Reduce a function or a class that the notebook has compiled. Return None for any other."""
        build = built_modules.build_of(getattr(member, "__module__", None))
        if build is None:
            return None
        self.by_name_only = False
        self._is_local(member)  # for variables, this adds the module with its Python variables
        changed = () if self.is_for_variables else built_modules.changed_globals(build)
        for name in (*build.hidden, *changed):
            self.leave(f"the current value of the compiled code's global variable `{name}`")
        return built_modules.reduce_member(build, member)

    def _with_registration(self, cls: type, reduced: tuple[Any, ...]) -> tuple[Any, ...]:
        """Add a class's outline and registry entries, in two places that cloudpickle itself ignores."""
        make, args, (attributes, *_), *rest = reduced
        if make is not engine._make_skeleton_class:
            return reduced
        if self.has_outlines and outlines.has_imported_hook(cls):
            args = (*args[:-1], outlines.outline_of(cls, attributes))
        return make, args, (attributes, registries.entries_of(cls)), *rest

    def apart(self, value: object, file: SmallFile) -> tuple[Self, bytes, list[memoryview]]:
        """Pickle a value into this pickler's `file`. Return the final pickler, the pickle and its buffers.

        The data of a large value is in buffers, which pickles that differ elsewhere share. Small buffers,
        such as the trees of a random forest, are combined.
        """
        file.is_too_large = self._needs_parts
        try:
            with contextlib.suppress(_Full):
                self.dump(value)
                return self, file.getvalue(), self.buffers
        finally:
            file.is_too_large = None  # a reference cycle would keep the value alive
        rest = io.BytesIO()
        finer = type(self)(rest, self._label, splits=self._splits, least_bytes=_BUNDLED_BYTES)
        try:
            finer.dump(value)
        finally:
            self.last = finer.last
        return finer, *bundles.bundled(rest.getvalue(), finer.buffers)

    def _needs_parts(self, size_bytes: int) -> bool:
        least_bytes = bundles.LEAST_BYTES if self.buffers else LARGE
        return size_bytes >= least_bytes and self._splits is not None and self._splits()

    def _is_standard_stream(self, obj: object) -> bool:
        """Return whether an object stands for the stream with the same name in the other process."""
        return obj is sys.stdout or obj is sys.stderr

    def _traveling_file(self, file: str) -> str:
        """Return the name that a source file has in the pickle."""
        if file not in self._files:
            self._files[file] = traveling_file(file, label=self._label)
        return self._files[file]

    def _is_local(self, obj: Any) -> bool:
        """Return whether a function or class belongs to a module that only this process can import."""
        name = getattr(obj, "__module__", "")
        is_local = self._local_modules.get(name)
        if is_local is None:
            module = sys.modules.get(name)
            is_local = self._local_modules[name] = module is not None and not is_installed(module)
        return is_local

    def _reduce_lazy_import(self, value: Any) -> Any:
        """Reduce an unresolved import to its statement, unless a worker may be unable to import it."""
        found = lazy_imports.read(value)
        if find_own(found.top) is None:
            return found.reduction()
        return operator.getitem, ([value.resolve()], 0)

    def _reduce_module(self, module: ModuleType) -> Any:
        if module.__name__ == "__main__":
            self.last = module
            raise Culprit(
                "the module __main__ cannot be sent to a worker, because that would send the whole "
                "notebook or script"
            )
        if (build := built_modules.build_of(module.__name__)) is not None:
            return built_modules.load, (build,)
        for name in lazy_imports.pending_in(module.__name__):  # a worker cannot import them later
            with contextlib.suppress(Exception):  # the job fails only if it uses the member
                getattr(module, name.removeprefix(f"{module.__name__}.").partition(".")[0])
        self._has_whole_module = True
        hidden = ("__builtins__", "__loader__", "__spec__", "__cached__")
        state = {name: value for name, value in vars(module).items() if name not in hidden}
        return ModuleType, (module.__name__,), state

    def _dynamic_function_reduce(self, func: FunctionType) -> Any:
        # cloudpickle would evaluate the annotations, so it gets a copy that has none.
        state, slots = engine._function_getstate(deferred.without_annotations(func))
        slots |= deferred.annotation_state(func) | deferred.generic_state(func)
        if "__annotate__" in slots:
            del slots["__annotations__"]
        code, space, *others = self._function_getnewargs(func)
        # A library's context manager must change the library's state, and not a copy of it.
        library = reducers.library_of(func) if id(func) in self._of_managers else None
        if library is not None:
            space = self._defer(vars, (library,))
        reduced = engine._make_function, (code, space, *others), (state, slots)
        self.functions.append(func)
        taken = slots["__globals__"]
        for name, value in extra_globals(func).items():
            taken.setdefault(name, value)
        slots[_SUBMODULES] += _pending_members(func.__code__, taken.values())
        if windows.IS_WINDOWS:
            file = func.__code__.co_filename
            taken |= {name: windows.as_imported(name, taken[name], func.__globals__, file) for name in taken}
        if library is not None:
            taken.clear()
        block = block_of(func.__code__)
        if block is not None and self._source_bytes + len(block.text) <= SOURCE_BYTES:
            block = block._replace(file=self._traveling_file(block.file))
            if self.blocks.setdefault(block[:2], block) is block:
                self._source_bytes += len(block.text)
        return *reduced, None, None, engine._function_setstate

    def _function_getnewargs(self, func: FunctionType) -> Any:
        code, space, name, defaults, closure = super()._function_getnewargs(func)
        if closure is not None:
            # Create one new cell per original cell, so that functions that share a variable still do.
            pairs = zip(deferred.closure_of(func) or (), closure, strict=True)
            closure = tuple(self._cells.setdefault(id(cell), (cell, new))[1] for cell, new in pairs)
        return code, space, name, defaults, closure


def _pending_members(code: CodeType, values: Iterable[Any]) -> list[Any]:
    """Return a lazy import for each pending member of an installed package that the code may read."""
    pending = lazy_imports.pending()
    if not pending:
        return []
    packages = [each.__name__ for each in values if issubclass(type(each), ModuleType) and is_installed(each)]
    prefixes = tuple(f"{name}." for name in packages)
    identifiers = bytecode.identifiers(code)
    return [
        lazy_imports.create(lazy_imports.naming(name).statement, [])
        for name in pending
        if name.startswith(prefixes) and name.rpartition(".")[2] in identifiers
    ]


def _keep_inside(
    outside: list[memoryview],
    columns: Columns,
    splits: Callable[[], bool],
    least_bytes: int,
    buffer: pickle.PickleBuffer,
) -> bool:
    view = columns.view_of(buffer)
    if view.nbytes < least_bytes or not splits():
        return True
    outside.append(view)
    return False


_CLASS_MAKERS = (engine._make_skeleton_class, engine._make_skeleton_enum)
_MEMBER_OWN = ("_value_", "_name_", "__objclass__", "_sort_order_")


def _precedes_its_module(cls: type) -> bool:
    """Return whether a class of Python itself is in use before its module, as those of t-strings can be."""
    if cls.__flags__ & HEAP_TYPE or getattr(cls, "__module__", "") in sys.modules:
        return False
    return registry.package_of(cls.__module__) in sys.stdlib_module_names


def _has_native_metaclass(cls: type) -> bool:
    """Return whether a class inherits the metaclass of a C++ binding, which no module exports."""
    return type(cls).__module__ in ("Boost.Python", "pybind11_builtins")


def _complete_class(cls: type, reduced: tuple[Any, ...], *, evaluates: bool) -> tuple[Any, ...]:
    """Add what cloudpickle omits to the reduction of a class: annotations, slots and enum member state."""
    make, args, (attributes, slot_state), *rest = reduced
    if sys.version_info >= (3, 14) and "__annotations__" not in attributes:
        for name in deferred.CLASS_ATTRIBUTES:
            attributes.pop(name, None)
        annotations = deferred.annotation_state(cls, evaluates=evaluates)
        attributes |= {name: value for name, value in annotations.items() if value}
    if make is engine._make_skeleton_enum:
        members = {
            name: own
            for name, member in cls.__members__.items()  # type: ignore[attr-defined]
            if (own := {key: value for key, value in vars(member).items() if key not in _MEMBER_OWN})
        }
        if members:
            return make, args, (attributes, slot_state, members), None, None, reducers.set_enum_state
    elif "__slots__" in vars(cls) and not issubclass(cls, tuple):
        args[3]["__slots__"] = vars(cls)["__slots__"]
        attributes = {
            name: value for name, value in attributes.items() if not isinstance(value, MemberDescriptorType)
        }
        attributes.pop("__slots__", None)
    if make is engine._make_skeleton_class and _has_native_metaclass(cls):
        args = (type, *args[1:])  # Python then takes the metaclass from the bases
    return make, args, (attributes, slot_state), *rest


def dumps(value: object) -> bytes:
    """Pickle a value by the same rules as the captures of a by-value function."""
    file = io.BytesIO()
    Pickler(file, "").dump(value)
    return file.getvalue()


class ByteCounter:
    """A file-like object that counts the bytes written to it and discards them."""

    size = 0

    def write(self, data: Any) -> None:
        """Count the bytes."""
        self.size += memoryview(data).nbytes


class BoundedFile(io.BytesIO):
    """A file in memory that stops a pickler by raising `error()`, before it exceeds `limit_bytes`."""

    def __init__(self, limit_bytes: int, error: Callable[[], Exception]) -> None:
        super().__init__()
        self._limit_bytes = limit_bytes
        self._error = error

    def write(self, data: Any) -> int:
        """Append bytes, unless the file would become too large."""
        view = pickle.PickleBuffer(data).raw()  # an array in Fortran order is written as it lies in memory
        if self.tell() + view.nbytes > self._limit_bytes:
            raise self._error()
        return super().write(view)


def size_of(value: object) -> int:
    """Return the pickled size of `value` in bytes, or 0 if it cannot be pickled."""
    counter = ByteCounter()
    try:
        Pickler(counter, "").dump(value)
    except Exception:  # noqa: BLE001 - a user's object may raise anything
        return 0
    return counter.size


class Unportable(Exception):
    """The pickle refers to a module that only this process can import."""


def loads(data: bytes | memoryview, buffers: Iterable[Any] = ()) -> Any:
    """Load a pickle from `dumps`. By-value classes are recreated even if this process has the originals."""
    unpickler = Unpickler(io.BytesIO(data), buffers=buffers)
    try:
        return unpickler.load()
    finally:
        unpickler.forget()


def _import_listed(name: str) -> Any:
    """Import a module that a pickle lists. Return None for one of ours that this release does not have.

    For a function that uses a package, cloudpickle lists each submodule whose name occurs anywhere in the
    code. With ``lakeshore.run`` and ``response.text``, that was the unused ``lakeshore.text``.
    """
    try:
        return engine.subimport(name)
    except ModuleNotFoundError as error:
        if not str(error.name).startswith("lakeshore."):
            raise
        return None


new_module: Final[Callable[[str, dict[str, Any]], ModuleType]] = engine.dynamic_subimport
make_module = new_module
"""Returns the module for one that a pickle has by value. `lakeshore.calls.earlier` replaces it."""
made_classes: Final[WeakValueDictionary[object, type]] = WeakValueDictionary()
"""The latest copy of each class by cloudpickle's id, for the settings of a call that 0.6.0 has stored."""


class Unpickler(windows.Unpickler):
    """Creates each by-value class afresh, whereas cloudpickle would find and modify an existing class.

    Parameters
    ----------
    trial : bool
        Whether to raise `Unportable` for names that other processes cannot import.
    quiet : bool
        Whether to avoid calling `__init_subclass__` of base classes, if possible.
    """

    def __init__(
        self, file: Any, *, trial: bool = False, quiet: bool = False, buffers: Iterable[Any] | None = None
    ) -> None:
        super().__init__(file, buffers=buffers)
        self._trial = trial
        self._quiet = quiet
        self._classes: set[type] = set()
        self._finalizing: list[type] = []
        # Pass None for the tracking id, which cloudpickle would use to find an existing class.
        self._makers: dict[str, Callable[..., Any]] = {
            "_make_skeleton_class": self._make_class,
            "_class_setstate": self._fill_class,
            "_make_skeleton_enum": self._make_enum,
            "_make_typevar": lambda *args: engine._make_typevar(*args[:5], None),
            "subimport": _import_listed,
            "dynamic_subimport": engine.dynamic_subimport if trial else make_module,
        }

    def forget(self) -> None:
        """Drop what was loaded. The memo has methods of this object, so it would wait for a collection."""
        self.memo.clear()
        self._makers.clear()

    def persistent_load(self, loaded: Any) -> Any:
        """Return a large container of a stored pickle, whose persistent id loads as the container itself."""
        return loaded

    def load(self) -> Any:
        """Return the next value."""
        try:
            with panics.AsErrors():
                return super().load()
        finally:
            if self._finalizing and (collected := copies.collected.get()) is not None:
                kinds = set(map(id, self._finalizing))
                collected += [obj for obj in self.memo.copy().values() if id(type(obj)) in kinds]

    def _note_finalizer(self, found: Any) -> None:
        if issubclass(type(found), type) and any("__del__" in vars(base) for base in found.__mro__):
            self._finalizing.append(found)

    def find_class(self, module: str, name: str) -> Any:
        """Resolve a name in the pickle. The unpickler calls this method."""
        if module == "cloudpickle.cloudpickle" and name == "_make_function":
            before_code.get()()
        if module == "cloudpickle.cloudpickle" and name in self._makers:
            return self._makers[name]
        if self._trial:
            owner = sys.modules.get(module)
            if module == "__main__" or (owner is not None and not is_installed(owner)):
                raise Unportable(
                    f"a worker cannot load {name!r}, because its module {module!r} is not part of an "
                    "installed package"
                )
        found = super().find_class(module, name)
        self._note_finalizer(found)
        return found

    def _is_by_value(self, cls: type) -> bool:
        """Return whether a class was loaded by value, which includes the effects of its hooks."""
        return cls in self._classes

    def _remember(self, id: object, cls: type) -> type:
        if not self._trial:
            made_classes[id] = cls
        return cls

    def _make_enum(self, *args: Any) -> type:
        return self._remember(args[5], engine._make_skeleton_enum(*args[:5], None, *args[6:]))

    def _make_class(
        self,
        meta: Any,
        name: str,
        bases: tuple[Any, ...],
        kwargs: dict[str, Any],
        id: object,
        outline: outlines.Outline | None,
    ) -> Any:
        """Create a by-value class. Its attributes are set later in the pickle.

        That makes the hooks of a by-value base or metaclass unnecessary, and they may fail because the pickle
        lacks the class keywords. Those of a library, which may keep a registry, run unless `quiet` is set.
        """

        def with_hooks(body: dict[str, Any]) -> Any:
            return engine._make_skeleton_class(meta, name, bases, body | kwargs, None, None)

        makers: list[Callable[[], Any]] = [lambda: with_hooks({})]
        if outline is not None and not self._trial:  # a trial must not replace the original in a registry
            makers.insert(0, lambda: outlines.make_from(outline, with_hooks))
        owner = reducers.hook_owner(bases)
        metaclasses = reducers.active_metaclasses(meta)
        if owner is not None:
            is_needless = meta in (type, ABCMeta) and (self._quiet or self._is_by_value(owner))
            place = 0 if is_needless else len(makers)
            makers.insert(place, lambda: reducers.make_without_hook(meta, name, bases, kwargs))
        elif metaclasses and all(map(self._is_by_value, metaclasses)):
            makers.insert(0, lambda: reducers.make_without_metaclass(meta, name, bases, kwargs))
        error: Exception | None = None
        for make in makers:
            try:
                cls = make()
            except Exception as raised:  # noqa: BLE001 - a user-defined hook may raise anything
                error = error or raised
            else:
                self._classes.add(cls)
                return self._remember(id, cls)
        raise TransportError(f"cannot rebuild the class {name!r}: {type(error).__name__}: {error}") from error

    def _fill_class(self, cls: type, state: tuple[dict[str, Any], dict[str, registries.Entry]]) -> None:
        _, entries = state
        engine._class_setstate(cls, state)
        self._note_finalizer(cls)
        if not self._trial:
            registries.register(cls, entries)


def try_load(blob: bytes, buffers: Sequence[memoryview] = ()) -> None:
    """Load a pickle as a worker would, so that errors surface at submit time.

    The first attempt skips class hooks. It uses the user's own memory as buffers, so they are read-only.
    """
    made: list[Any] = []
    with Assigned(copies.collected, made):
        try:
            Unpickler(
                io.BytesIO(blob), trial=True, quiet=True, buffers=[view.toreadonly() for view in buffers]
            ).load()
        except Unportable:
            raise
        except Exception:  # noqa: BLE001 - loading without hooks can fail even if the worker would succeed
            Unpickler(io.BytesIO(blob), trial=True, buffers=map(bytearray, buffers)).load()
        finally:
            copies.discard(made)
