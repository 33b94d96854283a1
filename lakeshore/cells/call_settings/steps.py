"""Find the imports and set-up statements of a notebook, and when a job can afford to repeat them.

A plug-in changes another library, and the job's code may never name it. So a step does not have to wait for
its own package, but only for the large packages that it would import.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Iterator
from types import FunctionType, ModuleType
from typing import Final, Literal

from lakeshore.analysis.modules import (
    is_among_packages,
    is_own,
    is_standard_or_ours,
    location_of,
    namespace_of,
)
from lakeshore.base.caching import remember
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.registry import package_of
from lakeshore.cells.call_settings.records import Step, has_code, small_pickle
from lakeshore.cells.resume.process.addresses import Address
from lakeshore.cells.set_up import effects
from lakeshore.cells.set_up.record import Assignment, Call, current
from lakeshore.functions import results

_LARGE_MODULES: Final = 50
"""A package with this many loaded modules takes a noticeable time to import."""
_ENTRY_POINT: Final = re.compile(r"(?:__main__|\{__name__\})[:.](\w+)")
_OF_THE_KERNEL: Final = frozenset({"IPython", "ipykernel", "ipywidgets", "lakeshore_widgets", "traitlets"})

_known: Final[dict[object, tuple[bytes, Step]]] = {}


@functools.lru_cache(maxsize=1)
def _modules_by_package(n_modules: int) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for name in list(sys.modules):
        found.setdefault(package_of(name), []).append(name)
    return found


def _modules_of(package: str) -> list[str]:
    return _modules_by_package(len(sys.modules)).get(package, [])


def _is_large(package: str) -> bool:
    return len(_modules_of(package)) >= _LARGE_MODULES


@functools.cache
def _is_library(package: str) -> bool:
    if is_standard_or_ours(package) or package in _OF_THE_KERNEL:
        return False
    return any(map(is_among_packages, location_of(sys.modules.get(package)).places))


@functools.cache
def _used_by(module: str) -> frozenset[str]:
    """Return the libraries from which a module has imported something."""
    homes = []
    for value in list(namespace_of(sys.modules.get(module)).values()):
        if issubclass(type(value), ModuleType):
            homes.append(namespace_of(value).get("__name__"))
        elif issubclass(type(value), (type, FunctionType)):
            homes.append(getattr(value, "__module__", None))
    packages = {package_of(home) for home in homes if type(home) is str}
    return frozenset(each for each in packages if each in sys.modules and _is_library(each))


def _needs(package: str) -> list[str]:
    """Return the large packages that importing a package would load."""
    reached = [package] if _is_library(package) else []
    for each in reached:
        if not _is_large(each):
            reached += frozenset().union(*map(_used_by, _modules_of(each))).difference(reached)
    return sorted(filter(_is_large, reached))


@functools.lru_cache(maxsize=1)
def of_imports(names: tuple[str, ...]) -> list[Step]:
    """Return the steps for the imports of libraries. The user's own modules travel with the call."""
    steps = []
    for name in names:
        package = package_of(name)
        if _is_library(package):
            needs = [package] if package in registry.packages() else _needs(package)
            if name != package or needs != [package]:
                steps.append(Step("import", package, name, needs))
    return steps


def of_set_up() -> Iterator[Step]:
    """Yield the steps for what statements have changed in libraries, apart from seeds."""
    try:
        calls, assignments = current.read()
    except KeyError:
        calls, assignments = [], []
    for call in calls:
        if not effects.is_seeding(call.subject):
            yield from _entry_points(call)
            yield _step("call", call, call.subject.module, f"the effect of `{call.subject}`")
    for each in assignments:
        if each.digest is not None:
            yield _step("assignment", each, each.address.module, f"the value of `{each.address}`")
    for label, omission in list(current.omissions.items()):
        # The call has the values of an editable package, or warns of those that it lacks.
        is_of_call = label.startswith("the value of") and is_own(sys.modules.get(omission.package))
        if "seed" not in label.lower() and not is_standard_or_ours(omission.package) and not is_of_call:
            yield Step("omission", omission.package, label, [omission.package])


def _entry_points(call: Call) -> Iterator[Step]:
    """Yield a step for each definition that a call names in a string, such as ``"__main__:Maze"``."""
    for name in _ENTRY_POINT.findall(call.source):
        value = current.shell.user_ns.get(name)
        if issubclass(type(value), (type, FunctionType)):
            definition = Assignment(call.digest, Address("__main__", (name,)), value)
            yield _step("assignment", definition, call.subject.module, f"the definition of `{name}`")


def _step(kind: Literal["call", "assignment"], change: Call | Assignment, module: str, label: str) -> Step:
    package = package_of(module)
    key = label, change.digest
    before, step = _known.get(key, (b"", None))
    if step is not None and not has_code(before):  # the digest lacks the globals of code
        return step
    try:
        state = small_pickle(change)
        if step is not None and state == before:
            return step
        pickled = bytes(results.pickled(change).data)  # it prefers the job's own copies of classes
    except Exception:  # noqa: BLE001 - a user's object may raise anything
        return Step("omission", package, label, [package])
    named = (each for each in registry.imported() if each.encode() in pickled)
    step = Step(kind, package, label, sorted({*_needs(package), *filter(_is_large, named)}), pickled)
    remember(_known, key, (state, step), most=256)
    return step
