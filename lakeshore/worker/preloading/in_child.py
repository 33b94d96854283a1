"""A child's side: it imports what its worker asks for, and checks that its first job suits those imports."""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from importlib.machinery import PathFinder

from lakeshore.analysis.modules import is_among_packages
from lakeshore.base import hooks
from lakeshore.base.file_version import FileVersion
from lakeshore.base.integrations.registry import package_of
from lakeshore.functions.project.import_path import stamp_of
from lakeshore.worker.children.outdated import OutdatedProcess
from lakeshore.worker.os_process import ProcessState
from lakeshore.worker.preloading import gpu_guard
from lakeshore.worker.preloading.plan import Conditions, Plan, in_import_order, loaded_modules

Changes = Mapping[str, str | None]


@dataclass
class _Preloaded:
    """What this process has imported ahead of its first job, and under which conditions.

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
    libraries: list[str] = field(default_factory=list)
    packages: set[str] = field(default_factory=set)
    set_by_imports: dict[str, str] = field(default_factory=dict)


_preloaded: _Preloaded | None = None
_last_job: Plan | None = None
"""The conditions and libraries of the running job, if a later process may import those libraries ahead."""
_reported: object = None


def preload(
    plan: Plan, *, is_automatic: bool, announce: Callable[[str], object], is_wanted: Callable[[], bool]
) -> None:
    """Import the modules of a plan for as long as that `is_wanted`. Exit if an import fails.

    A second plan must have the same conditions. Each module is announced before its import.
    """
    global _preloaded
    conditions = plan.conditions
    changes = hooks.variables_for(conditions.variables.encode(), conditions.file, is_automatic)
    if _preloaded is None:
        _preloaded = _Preloaded(changes, conditions.folder, list(sys.path), _installations())
    with _as_in_job(_preloaded), gpu_guard.guarded():
        for name in plan.modules:
            if name in sys.modules:
                continue
            if not is_wanted():
                break
            announce(name)
            _import(name)
            gpu_guard.check()
    _preloaded.libraries = [name for name in plan.libraries if name in sys.modules]
    if is_wanted():
        gc.collect()  # otherwise the job's first allocations would cause this


@contextlib.contextmanager
def _as_in_job(preloaded: _Preloaded) -> Iterator[None]:
    state = ProcessState(environ=True)
    modules_before = set(sys.modules)
    _apply(preloaded.changes)
    of_job = dict(os.environ)
    _apply(preloaded.set_by_imports)
    with contextlib.chdir(preloaded.folder):
        yield
    preloaded.set_by_imports = dict(os.environ.items() - of_job.items())
    preloaded.packages.update(map(package_of, sys.modules.keys() - modules_before))
    state.put_back()


def _apply(changes: Changes) -> None:
    for name, value in changes.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def _import(name: str) -> None:
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        if not f"{name}.".startswith(f"{error.name}."):
            gpu_guard.give_up()
    except BaseException:  # noqa: BLE001 - a library that is half imported must not reach a job
        gpu_guard.give_up()


def _installations() -> dict[str, FileVersion | None]:
    return {entry: stamp_of(entry) for entry in sys.path if is_among_packages(entry)}


def begin_job(
    libraries: list[str], conditions: Conditions, own_modules: Iterable[str], *, is_automatic: bool
) -> dict[str, str]:
    """Note a job whose import path is in place. Return the variables that imports have set on its behalf.

    Raises
    ------
    OutdatedProcess
        If the job might have imported the preloaded modules differently.
    """
    global _preloaded, _last_job
    _last_job = Plan(conditions, libraries, []) if libraries else None
    preloaded, _preloaded = _preloaded, None
    if preloaded is None:
        return {}
    changes = hooks.variables_for(conditions.variables.encode(), conditions.file, is_automatic)
    if (changes, conditions.folder) != (preloaded.changes, preloaded.folder):
        raise OutdatedProcess("the process has imported libraries under other conditions")
    if [name for name in libraries if name in preloaded.libraries] != preloaded.libraries:
        raise OutdatedProcess("the process has imported other libraries than the notebook")
    if any(stamp_of(entry) != version for entry, version in preloaded.installations.items()):
        raise OutdatedProcess("packages have been installed since the process imported its libraries")
    if _is_shadowed(preloaded, set(map(package_of, own_modules))):
        raise OutdatedProcess("the job has its own version of a module that the process has imported")
    return preloaded.set_by_imports


def _is_shadowed(preloaded: _Preloaded, own_packages: Collection[str]) -> bool:
    """Return whether the job would have imported a module of its own in place of a preloaded one."""
    if not preloaded.packages.isdisjoint(own_packages):
        return True
    entries = [entry for entry in [*sys.path, preloaded.folder] if entry not in preloaded.path]
    specs = (PathFinder.find_spec(name, entries) for name in preloaded.packages)
    return any(spec is not None and spec.has_location for spec in specs)


def take_plan() -> bytes | None:
    """Return the packed plan that follows from the last job, or None if that is unchanged."""
    global _last_job, _reported
    plan, _last_job = _last_job, None
    if (plan, len(sys.modules)) == _reported:
        return None
    _reported = plan, len(sys.modules)
    if plan is None:
        return b""
    packages = [*plan.libraries, "lakeshore"]
    modules = in_import_order(loaded_modules(packages), packages)
    return plan._replace(modules=modules).packed()
