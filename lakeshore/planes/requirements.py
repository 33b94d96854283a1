"""What a job requires of a worker, and how an inventory differs from that."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from lakeshore.inventory import Inventory, canonical, is_plain_text, minor
from lakeshore.wire.envelope import stored_envelope
from lakeshore.wire.ranks import ranks_of

PYTHON: Final = "Python"
_EXACT: Final = frozenset({"scikit-learn"})
"""Distributions that only support pickles from exactly the same version."""
_MOST_NAMED: Final = 6


class Package(NamedTuple):
    """A package that a job uses.

    Attributes
    ----------
    module : str
        Its top-level module, or "" if that does not identify the package.
    name, version : str
        The submitter's distribution. Both are "" if the submitter does not have the module.
    is_pinned : bool
        Whether the version matters. It does not for a value in lakeshore's own format, such as an array.
    is_from_index : bool
        Otherwise, a package of the same name on an index may be a stranger's.
    """

    module: str
    name: str
    version: str
    is_pinned: bool
    is_from_index: bool = True


class Difference(NamedTuple):
    """A requirement that is not met. `wanted` is "" for any version, and `found` is None if it is missing."""

    name: str
    wanted: str
    found: str | None
    is_from_index: bool = True

    def __str__(self) -> str:
        if self.found is None:
            return f"no {self.name}"
        return f"{self.name} {self.found} instead of {self.wanted}"


class Requirements(NamedTuple):
    """The Python version ("" for any) and the packages that a job uses, its ranks (0 if none) and its `v`."""

    python: str = ""
    packages: tuple[Package, ...] = ()
    ranks: int = 0
    wire_version: int = 1

    @classmethod
    def of(cls, fn: Mapping[str, Any]) -> Requirements:
        """Read the requirements from an envelope's `fn`, ignoring entries that are invalid."""
        runtime, uses = fn.get("runtime"), fn.get("uses")
        python = runtime.get("python") if type(runtime) is dict else ""
        packages = [
            Package(entry[0], entry[1], entry[2], *map(bool, entry[3:5]))
            for entry in (uses if type(uses) is list else ())
            if type(entry) is list and len(entry) >= 4 and all(map(is_plain_text, entry[:3]))
        ]
        return cls(str(python) if is_plain_text(python) else "", tuple(packages), ranks_of(fn))

    @classmethod
    def in_envelope(cls, data: bytes | None) -> Requirements:
        """Read the requirements from a serialized job. A plain payload has none."""
        envelope = stored_envelope(data)
        return cls() if envelope is None else cls.of(envelope.fn)._replace(wire_version=envelope.v)

    @classmethod
    def like(cls, inventory: Inventory) -> Requirements:
        """Return the requirements of a job that uses everything in an inventory."""
        versions = sorted(
            each for each in inventory.packages.items() if each[0] != "uv"
        )  # only for `connect`
        return cls(inventory.python, tuple(Package("", name, version, True) for name, version in versions))

    def lacks_gpus(self, inventory: Inventory) -> bool:
        """Return whether an inventory has GPUs, but not one for each rank."""
        return 0 < len(inventory.gpus) < self.ranks

    def waits_for_gpus(self, inventory: Inventory) -> bool:
        """Return whether an inventory has a GPU for each rank, but too many of them are unavailable."""
        n_gpus = len(inventory.gpus)
        return max(1, n_gpus - inventory.n_unavailable_gpus) < self.ranks <= n_gpus

    def lacks_python(self, inventory: Inventory) -> bool:
        """Return whether an inventory has another minor version of Python."""
        return bool(self.python) and minor(self.python) != minor(inventory.python)

    def unmet(self, inventory: Inventory) -> list[Difference]:
        """Return what an inventory lacks, or has in an incompatible version."""
        differences = []
        if self.lacks_python(inventory):
            differences.append(Difference(PYTHON, minor(self.python), minor(inventory.python)))
        for module, name, version, is_pinned, is_from_index in self.packages:
            wanted, found = version.partition("+")[0], inventory.packages.get(name or canonical(module))
            if found is None:
                if module not in inventory.modules:  # another distribution may provide the module
                    differences.append(Difference(name or module, wanted, None, is_from_index))
            elif is_pinned and not _is_compatible(name, wanted, found.partition("+")[0]):
                differences.append(Difference(name, wanted, found, is_from_index))
        return differences


def _is_compatible(name: str, wanted: str, found: str) -> bool:
    return wanted == found if name in _EXACT else minor(wanted) == minor(found)


def listed(differences: Sequence[Difference]) -> str:
    """Format differences to follow "has", as in ``numpy 1.26.4 instead of 2.1.0 and no torch``."""
    texts = [str(each) for each in differences[:_MOST_NAMED]]
    if len(differences) > _MOST_NAMED:
        texts.append(f"{len(differences) - _MOST_NAMED} more")
    return " and ".join(filter(None, [", ".join(texts[:-1]), texts[-1]]))


def worker_advice(differences: Sequence[Difference], place: str = "the worker's environment") -> str:
    """Return how to remove differences from a worker that the user started."""
    steps = [f"start a worker with Python {each.wanted}" for each in differences if each.name == PYTHON]
    packages = [each for each in differences if each.name != PYTHON]
    steps += [f"install the package that provides {each.name!r}" for each in packages if not each.wanted]
    steps += [
        f"install {each.name} from its source in {place}" for each in packages if not each.is_from_index
    ]
    if pins := [f"{each.name}=={each.wanted}" for each in packages if each.wanted and each.is_from_index]:
        restart = ", then restart the worker" if any(each.found for each in packages) else ""
        steps.append(f"run `pip install {shlex.join(pins)}` in {place}{restart}")
    return f"To fix this, {', and '.join(steps)}"
