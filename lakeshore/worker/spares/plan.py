"""What a spare imports ahead of a job, how a notebook says so, and the job's check of that."""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.analysis.modules import is_among_packages, namespace_of
from lakeshore.base import hooks, posix
from lakeshore.base.file_version import FileVersion
from lakeshore.base.integrations.registry import package_of
from lakeshore.functions.project.import_path import stamp_of
from lakeshore.planes.place import short_id
from lakeshore.worker.children import gpu_use
from lakeshore.worker.children.outdated import OutdatedProcess
from lakeshore.worker.options import Rules
from lakeshore.worker.os_process import ProcessState

OURS: Final = "lakeshore"
_INTEGRATIONS: Final = "lakeshore.integrations."
Changes = Mapping[str, str | None]


class Conditions(NamedTuple):
    """What the import of a library may depend on.

    Attributes
    ----------
    variables, file, kernel : str
        A job's environment variables and its notebook, as in `lakeshore.wire.parcel_calls`.
    folder : str
        Its working directory.
    """

    variables: str
    file: str | None
    folder: str
    kernel: str = ""

    def __repr__(self) -> str:
        return f"<conditions in {self.folder}>"  # without the values of variables

    def changes(self, rules: Rules) -> Mapping[str, str | None]:
        """Return how a child of a worker must change its environment."""
        return hooks.variables_for(self.variables.encode(), self.file, rules.is_own_worker_of(self.kernel))


class Plan(NamedTuple):
    """The `libraries` of a notebook in its order, and the `modules` of those and of lakeshore to import."""

    conditions: Conditions
    libraries: list[str]
    modules: list[str]

    def packed(self) -> bytes:
        """Return the form for a file or a message. Unlike msgpack, JSON can hold any path."""
        return json.dumps(self).encode()


def unpacked(data: bytes) -> Plan:
    """Undo `Plan.packed`."""
    conditions, libraries, modules, *_ = json.loads(data)
    return Plan(Conditions(*conditions[: len(Conditions._fields)]), libraries, modules)


def library_of(module: str) -> str:
    """Return a module's package. An integration may import its library, so it counts as a part of that."""
    return package_of(module.removeprefix(_INTEGRATIONS))


def loaded_modules(names: Iterable[str], packages: Sequence[str]) -> list[str]:
    """Return those of some modules that this process has imported from the files of these packages."""
    found = []
    for name in names:
        if library_of(name) in packages and not name.endswith("__main__"):
            spec = namespace_of(sys.modules.get(name)).get("__spec__")
            if getattr(spec, "name", None) == name and getattr(spec, "has_location", False):
                found.append(name)
    return found


def by_library(modules: Iterable[str], libraries: Sequence[str]) -> dict[str, list[str]]:
    """Return the modules of each of these libraries. Outer ones come first, as in users' own imports."""
    found: dict[str, list[str]] = {library: [] for library in libraries}
    for name in sorted(dict.fromkeys(modules), key=lambda name: (name.startswith(OURS), name.count("."))):
        found.get(library_of(name), []).append(name)
    return {library: names for library, names in found.items() if names}


def path_of(store: str, queue: str) -> Path:
    """Return the file with a notebook's plan for the workers of a queue.

    Raises
    ------
    OSError, LakeshoreError
        If this user has no private directory for it.
    """
    return posix.private_folder("preloads") / short_id(store, queue)


@dataclass
class _Imported:
    """The libraries that were imported ahead of this process's first job, and under which conditions.

    Attributes
    ----------
    changes : mapping
        The environment variables of the expected job.
    installations : dict
        The version of each directory of installed packages.
    packages : set of str
        All top-level modules that the imports have loaded.
    set_by_imports : dict
        The variables that they have set, which the job would otherwise lack.
    """

    changes: Changes
    folder: str
    path: list[str]
    installations: dict[str, FileVersion | None]
    libraries: set[str] = field(default_factory=set)
    packages: set[str] = field(default_factory=set)
    set_by_imports: dict[str, str] = field(default_factory=dict)


_imported: _Imported | None = None
_of_job = Plan(Conditions("", None, ""), [], [])
"""The conditions of the running job, and the libraries that a later process may import ahead."""


def import_ahead(library: str, modules: Iterable[str], conditions: Conditions, rules: Rules) -> str | None:
    """Import the modules of a library. Return one that has failed or opened a GPU, and spoiled the process.

    All calls must have the same conditions.
    """
    with contextlib.nullcontext() if library == OURS else _as_in_job(library, conditions, rules):
        for name in modules:
            if name not in sys.modules and (not _try_import(name) or gpu_use.is_used_here()):
                return name
    return None


@contextlib.contextmanager
def _as_in_job(library: str, conditions: Conditions, rules: Rules) -> Iterator[None]:
    global _imported
    if _imported is None:
        installations = {entry: stamp_of(entry) for entry in sys.path if is_among_packages(entry)}
        _imported = _Imported(conditions.changes(rules), conditions.folder, list(sys.path), installations)
    state = ProcessState(environ=True)
    modules_before = set(sys.modules)
    for name, value in _imported.changes.items():
        os.environ.pop(name, None) if value is None else os.environ.update({name: value})
    of_job = dict(os.environ)
    os.environ.update(_imported.set_by_imports)
    with contextlib.chdir(_imported.folder):
        yield
    _imported.set_by_imports = dict(os.environ.items() - of_job.items())
    _imported.libraries.add(library)
    _imported.packages.update(map(package_of, sys.modules.keys() - modules_before))
    state.put_back()


def _try_import(name: str) -> bool:
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        return f"{name}.".startswith(f"{error.name}.")  # this worker lacks it, so none of it has run
    except BaseException:  # noqa: BLE001 - a library that is half imported must not reach a job
        return False
    return True


def begin_job(
    libraries: list[str], conditions: Conditions, own_modules: Iterable[str], rules: Rules
) -> dict[str, str]:
    """Note a job whose import path is in place. Return the variables that imports have set on its behalf.

    Raises
    ------
    OutdatedProcess
        If the job might have imported the libraries differently.
    """
    global _imported, _of_job
    _of_job = Plan(conditions, libraries, [])
    imported, _imported = _imported, None
    if imported is None:
        return {}
    if (conditions.changes(rules), conditions.folder) != (imported.changes, imported.folder):
        raise OutdatedProcess("the process has imported libraries under other conditions")
    if not imported.libraries.issubset(libraries):
        raise OutdatedProcess("the process has imported other libraries than the notebook")
    if any(stamp_of(entry) != version for entry, version in imported.installations.items()):
        raise OutdatedProcess("packages have been installed since the process imported its libraries")
    if _is_shadowed(imported, set(map(package_of, own_modules))):
        raise OutdatedProcess("the job has its own version of a module that the process has imported")
    return imported.set_by_imports


def _is_shadowed(imported: _Imported, own_packages: Collection[str]) -> bool:
    """Return whether the job would have imported a module of its own in place of one that is loaded."""
    if not imported.packages.isdisjoint(own_packages):
        return True
    entries = [entry for entry in dict.fromkeys([*sys.path, imported.folder]) if entry not in imported.path]
    specs = (PathFinder.find_spec(name, entries) for name in imported.packages)
    return any(spec is not None and spec.has_location for spec in specs)


def plan_after_job(names: Iterable[str]) -> bytes:
    """Return the packed plan of the job that has ended, with the modules that it had to import itself."""
    return _of_job._replace(modules=loaded_modules(names, [OURS, *_of_job.libraries])).packed()
