"""What an idle child imports, and the file through which a notebook says so before its first job."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.analysis.modules import namespace_of
from lakeshore.base import posix
from lakeshore.base.integrations.registry import package_of
from lakeshore.planes.place import short_id

_INTEGRATIONS: Final = "lakeshore.integrations."


class Conditions(NamedTuple):
    """What the import of a library may depend on.

    Attributes
    ----------
    variables, file : str
        A job's environment variables, as in `lakeshore.functions.project.surroundings.Contents`.
    folder : str
        Its working directory.
    """

    variables: str
    file: str | None
    folder: str

    def __repr__(self) -> str:
        return f"<conditions in {self.folder}>"  # without the values of variables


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


def loaded_modules(packages: Sequence[str]) -> list[str]:
    """Return the modules that this process has imported from the files of these packages."""
    names = []
    for name, module in sys.modules.copy().items():
        if package_of(name) in packages and not name.endswith("__main__"):
            spec = namespace_of(module).get("__spec__")
            if getattr(spec, "name", None) == name and getattr(spec, "has_location", False):
                names.append(name)
    return names


def in_import_order(modules: Iterable[str], packages: Sequence[str]) -> list[str]:
    """Return those modules that are in `packages`. Outer ones come first, as in users' own imports."""
    rank = {package: n for n, package in enumerate(packages)}
    # An integration may import its library, so it counts as a part of that.
    wanted = [name for name in dict.fromkeys(modules) if package_of(name.removeprefix(_INTEGRATIONS)) in rank]
    return sorted(wanted, key=lambda name: (rank[package_of(name)], name.count(".")))


def path_of(store: str, queue: str) -> Path:
    """Return the file with a notebook's plan for the workers of a queue.

    Raises
    ------
    OSError, LakeshoreError
        If this user has no private directory for it.
    """
    return posix.private_folder("preloads") / short_id(store, queue)
