"""Give the tasks of a joblib study their keys, and decide whether a stored result is still current."""

from __future__ import annotations

import math
import os
import sys
import warnings
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path, PurePath
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple, TypedDict

from lakeshore.analysis import bytecode, dynamic, imports, lazy_imports, modules
from lakeshore.analysis.editable import is_editable
from lakeshore.analysis.module_source import digests_of
from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.registry import package_of
from lakeshore.base.text import first_line
from lakeshore.cell_jobs.reuse import cell_identity
from lakeshore.cell_jobs.reuse.stale_files import LocalFiles, stale_files
from lakeshore.cells import arrays, rebuild
from lakeshore.cells.pickling.picklers import Probe, digest_of
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.settings import environment
from lakeshore.functions import capture, deferred
from lakeshore.functions.pickler import Pickler
from lakeshore.functions.project.module_origins import current_origin
from lakeshore.functions.project.module_places import outline
from lakeshore.functions.project.module_versions import source_of
from lakeshore.functions.reference import goes_by_value
from lakeshore.functions.source import extra_globals
from lakeshore.functions.uses import third_party
from lakeshore.planes.place import machine_id, working_folder
from lakeshore.shipping.module_sources import sources_of
from lakeshore.tracking import accesses
from lakeshore.tracking.stamps import FileUse, stamp_of

Task = tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]
"""A function with its arguments, as joblib passes them."""
_MOST_TEXTS: Final = 1000
"""The maximum number of a task's strings that are checked as names of files or environment variables."""
_NOT_CONTENT: Final = frozenset(
    {"__builtins__", "__loader__", "__spec__", "__cached__", "__warningregistry__"}
)


class LibraryTasks(NamedTuple):
    """How a library passes its tasks to joblib."""

    function_of: Callable[[Any], Any]  # returns the function in one of its wrappers
    settings_of: Callable[[Any], tuple[Any, list[str]]]  # the wrapper's configuration and warning filters
    ignored: Collection[str]  # the arguments of the library's own functions that do not affect a result


TASKS: Final = Feature[LibraryTasks]("studies")
"""The libraries that use joblib, by the module that defines their wrappers."""


class Instructions(TypedDict):
    """What a worker needs in order to run a task as its digest describes it, and to write its `TaskRecord`.

    Attributes
    ----------
    files, modules, variables
        Those of `TaskIdentity`. The paths of the files are encoded.
    process : list
        The result of `this_process` in the caller.
    folder : str or None
        The caller's working directory.
    """

    files: list[bytes]
    modules: dict[str, list[Any]]
    variables: environment.Changes
    process: list[Any]
    folder: str | None


class TaskRecord(TypedDict):
    """What a task has depended on, which is stored with its result.

    Attributes
    ----------
    folder : str or None
        The working directory of the caller that submitted it.
    has_variables : bool
        Whether the worker had the caller's values of the environment variables that the task names.
    read : list
        For each file that it read, the encoded path and the stored `FileUse`.
    """

    folder: str | None
    has_variables: bool
    read: list[list[Any]]


class Keyed(NamedTuple):
    """The key of a task's job, and its instructions."""

    key: str
    instructions: Instructions


def this_process() -> list[Any]:
    """Return a value that can be stored, and that differs in every other process."""
    return [machine_id(), os.getpid()]


class StudyCall:
    """The decisions of a study during one call of `Parallel`, which reads each file and package only once."""

    def __init__(self, study: str) -> None:
        self._study = study
        self._equal: Counter[str] = Counter()  # the number of tasks per digest
        self._packages: dict[str, object] = {}
        self._files = LocalFiles()

    def key_of(self, tasks: list[Task], initializer: object) -> Keyed:
        """Identify the tasks of one job.

        Raises
        ------
        Unidentified
            If their result cannot be reused.
        """
        parts = [_identifying(task) for task in tasks]
        identity = TaskIdentity((parts, initializer), self._packages)
        self._equal[identity.digest] += 1  # equal tasks may draw random numbers
        key = f"{self._study}/{identity.digest}/{self._equal[identity.digest]}"
        instructions = Instructions(
            files=[os.fsencode(path) for path in identity.files],
            modules=identity.modules,
            variables=identity.variables,
            process=this_process(),
            folder=working_folder(),
        )
        return Keyed(key, instructions)

    def is_current(self, record: TaskRecord | None) -> bool:
        """Return whether the result that was stored with this record, or without one, may be used."""
        if record is None or not record["has_variables"]:
            return False
        if record["read"] and record["folder"] != working_folder():  # a relative path may mean another file
            return False
        uses = {os.fsdecode(path): FileUse.from_stored(use) for path, use in record["read"]}
        return not stale_files(uses, self._files, is_finished=True)


def function_of(fn: Any) -> Any:
    """Return a task's function without a library's wrapper."""
    for library in TASKS.for_module(type(fn).__module__):
        fn = library.function_of(fn)
    return fn


def _identifying(task: Task) -> tuple[Any, ...]:
    """Return the parts of a task on which its result can depend. Stored keys cover these plain tuples."""
    fn, args, kwargs = task
    settings = None
    for library in TASKS.for_module(type(fn).__module__):
        settings = library.settings_of(fn)
        fn = library.function_of(fn)
    for library in TASKS.declared([package_of(getattr(fn, "__module__", ""))]):
        kwargs = {name: value for name, value in kwargs.items() if name not in library.ignored}
    return fn, settings, args, kwargs


# Identifies a study task by a digest of everything that it sends to the worker. The digest is based on the
# one for a cell's variables (`Probe`). It differs because a task is serialized differently: a function
# captures its globals, and the user's own modules are sent by value.


class Unidentified(Exception):
    """A task depends on something whose content cannot be determined. The message says what."""


class TaskIdentity:
    """The digest and the dependencies of one task.

    Parameters
    ----------
    packages : dict
        A cache of package digests, shared by the tasks of one call of `Parallel`.

    Attributes
    ----------
    digest : str
        The same in every process for tasks with the same content.
    files : list of str
        The existing files that the task's strings name.
    variables : dict
        The environment variables that the task's strings name, as returned by `variables_named`.
    modules : dict
        The sources of the user's modules, if the task imports one at run time.

    Raises
    ------
    Unidentified
        If the task's result cannot be reused.
    """

    def __init__(self, task: object, packages: dict[str, object]) -> None:
        found = _Found()
        probe = _TaskProbe(found)
        try:
            with warnings.catch_warnings(action="ignore"):
                probe.dump(task)
            for name in found.packages - packages.keys():
                packages[name] = _package(name)
        except Unidentified:
            raise
        except Exception as error:  # a user's object, or the import of a module, may raise anything
            raise Unidentified(first_line(f"{type(error).__name__}: {error}", 200)) from error
        self.modules = {}
        if found.imports:
            self.modules = sources_of(sorted(found.modules))
        self.variables = variables_named(found.texts)
        self.files = sorted(accesses.named_in(found.texts))
        sources = [(name, source) for name, (_, source) in self.modules.items()]
        versions = repr([(name, packages[name]) for name in sorted(found.packages)])
        probe.dump((sources, versions, sorted(self.variables.items())))
        self.digest = probe.digest.hex()


def variables_named(texts: Iterable[str]) -> environment.Changes:
    """Return the environment variables that the strings name, with possible credentials hashed."""
    variables = environment.named_in(texts)
    return variables | {name: digest.hex() for name, digest in cell_identity.digests_of(variables).items()}


def _package(name: str) -> object:
    """Return an installed package's version and, if it is editable, a digest of each source file.

    Stored keys depend on the `repr` of the result.
    """
    names = libraries.attributes_of(sys.modules[name])
    sources: list[Path] = []
    for place in names.get("__path__", [names.get("__file__")]):
        if not place or modules.is_fixed_path(place):
            continue
        if Path(place).is_dir():
            sources += Path(place).rglob("*.py")
        else:
            sources.append(Path(place))
    stamps = [stamp_of(str(source), hashed_bytes=math.inf) for source in sorted(sources)]
    files = libraries.version_of(name), [[stamp.digest] if stamp else [] for stamp in stamps]
    # Stored keys have this list even if it is empty.
    return (*files, list(_differences_from_files(name))) if is_editable(name) else files


def _differences_from_files(package: str) -> Iterator[object]:
    """Yield the older sources that this process runs of an editable package, and its changes to the state."""
    for name in sorted(modules.loaded_own_modules()):
        if name.partition(".")[0] != package:
            continue
        origin = current_origin(name)
        if origin.source != (source_of(sys.modules[name]) or b""):
            yield name, digests_of(origin.source).whole
        for place in filter(origin.is_changed, origin.places()):
            yield name, place.path, digest_of([place.value], {}) or outline(place.value)


@dataclass(slots=True)
class _Found:
    """The strings, modules and packages found while probing one task."""

    texts: set[str] = field(default_factory=set)
    modules: set[str] = field(default_factory=set)  # the user's own
    packages: set[str] = field(default_factory=set)
    imports: bool = False  # whether the task imports one of `modules` at run time

    def module(self, name: object) -> None:
        """Record one of the user's modules with its parents, or else the package of an installed one."""
        if not isinstance(name, str):  # the ``__module__`` of a function can be anything
            return
        while modules.is_own(sys.modules.get(name)) and not is_editable(name):
            self.modules.add(name)
            name = name.rpartition(".")[0]
        top = name.partition(".")[0]
        package = sys.modules.get(top)
        if package is not None and not modules.is_standard_or_ours(top) and modules.is_installed(package):
            self.packages.add(top)


class _TaskProbe(Probe):
    """Computes the digest of a task, following the rules of `lakeshore.functions.pickler`.

    The pickle is only hashed and never loaded, so `rebuild.cell` merely stands for any function.
    """

    evaluates_annotations = True

    def __init__(self, found: _Found) -> None:
        super().__init__(Table({}, shares_files=False), arrays.Anchors())
        self._found = found

    def persistent_id(self, obj: Any) -> object:
        kind = type(obj)
        if kind is str:
            self._note(obj)
        known = super().persistent_id(obj)
        if known is None and (kind is set or kind is frozenset):
            return kind.__name__, *sorted(map(self._digest_of_item, obj))
        return known

    def _note(self, text: str) -> None:
        if len(text) < accesses.LONGEST_PATH and len(self._found.texts) < _MOST_TEXTS:
            self._found.texts.add(text)

    def _digest_of_item(self, item: object) -> bytes:
        """Return the digest of one set item, because the order of a set differs between processes."""
        probe = _TaskProbe(self._found)
        probe.seen = dict(self.seen)  # the item may refer to the object that contains the set
        probe.dump(item)
        return probe.digest

    def reducer_override(self, obj: Any) -> Any:
        if arrays.mapping_of(obj) is not None:
            if arrays.writes_to_file(obj):
                raise Unidentified(
                    "the task uses a writable NumPy memmap, and reusing its result would skip any writes to "
                    "the file"
                )
            return rebuild.cell, (type(obj), arrays.unmapped(obj))
        if isinstance(obj, PurePath):
            self._note(str(obj))
        return super().reducer_override(obj)

    def _is_local(self, obj: Any) -> bool:
        self._found.module(obj.__module__)
        return Pickler._is_local(self, obj)

    def _reduce_instance(self, obj: Any, kind: type) -> Any:
        # A library's own instance, such as the generator behind `random.random`, is sent with its state.
        return Pickler.reducer_override(self, obj)

    def _reduce_lazy_import(self, value: Any) -> Any:
        found = lazy_imports.read(value)
        if _may_be_edited(found.top):
            return rebuild.cell, (value.resolve(),)
        self._found.packages.update(third_party([found.top]))
        return found.reduction()

    def _reduce_named_module(self, module: ModuleType) -> Any:
        self._found.module(module.__name__)
        if modules.is_installed(module) and not goes_by_value(module.__name__):
            return rebuild.module, (module.__name__,)
        if module.__name__ == "__main__":
            raise Unidentified("the task uses the module __main__, which lakeshore cannot check for changes")
        content = sorted(item for item in vars(module).items() if item[0] not in _NOT_CONTENT)
        return rebuild.module, (module.__name__, content)

    def _reduce_function(self, function: FunctionType) -> Any:
        self._found.module(function.__module__)
        if not (capture.travels(function) or goes_by_value(function.__module__)):
            return NotImplemented
        code = function.__code__
        names = function.__globals__
        used = {name: names[name] for name in bytecode.globals_read(code) if name in names}
        used |= extra_globals(function)
        attributes = [getattr(function, name) for name in ("__name__", *rebuild.FUNCTION_ATTRIBUTES)]
        imported: list[ModuleType] = []
        if not modules.is_fixed_path(code.co_filename):  # a package's version covers what it imports
            imported += self._imported(function)
        return rebuild.cell, (
            code,
            sorted(used.items()),
            deferred.closure_of(function),
            attributes,
            *deferred.annotation_state(function, evaluates=True).values(),
            vars(function),
            imported,
        )

    def _imported(self, function: FunctionType) -> Iterator[ModuleType]:
        """Import and yield the user's modules that a function imports at run time."""
        importer = dynamic.hidden_importer(function.__code__)
        if importer is not None:
            raise Unidentified(f"{function.__qualname__}() calls {importer}")
        for statement in imports.all_imports(function.__code__):
            name = statement.absolute(function.__globals__.get("__package__"))
            top = name.partition(".")[0]
            if _may_be_edited(top):
                __import__(name, fromlist=statement.members)
                self._found.imports = True
                yield sys.modules[top]
                yield sys.modules[name]


def _may_be_edited(top: str) -> bool:
    """Return whether a top-level module is the user's own or an editable package, without importing it."""
    if top == "__main__":
        raise Unidentified("the task imports __main__, which lakeshore cannot check for changes")
    if not modules.is_importable(top):
        raise Unidentified(f"the task imports {top}, which is not installed here")
    return not modules.is_fixed_module(top)
