"""What a spare imports, and the file through which a notebook says so before its first job."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from lakeshore.analysis.modules import namespace_of
from lakeshore.base import hooks, posix
from lakeshore.base.integrations.registry import package_of
from lakeshore.planes.place import short_id

if TYPE_CHECKING:
    from lakeshore.worker.options import Rules

OURS: Final = "lakeshore"
_INTEGRATIONS: Final = "lakeshore.integrations."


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
