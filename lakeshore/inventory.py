"""The inventory of a Python environment: its version, platform, packages and GPUs."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import os
import platform
import re
import sys
import sysconfig
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from lakeshore.base.file_names import is_same_file, is_usable_path
from lakeshore.base.gpu_reports import USABLE, GpuReport
from lakeshore.base.text import plural

_METADATA: Final = re.compile(r"([^-]+)(?:-([^-]+).*)?\.(?:dist|egg)-info")
_LONGEST: Final = 4096
_MOST: Final = 20_000
_MOST_GPUS: Final = 256


@dataclass(frozen=True)
class Inventory:
    """What a process can run.

    Attributes
    ----------
    python, platform : str
        Such as ``"3.12.4"`` and ``"linux-x86_64"``.
    packages : mapping
        The version of each installed distribution, by its `canonical` name.
    modules : frozenset of str
        The top-level modules on the import path, other than the standard library and the working directory.
    paths : tuple of str
        The directories that contain the distributions.
    gpus : tuple of str
        The visible GPUs, by number or UUID. For an exclusive worker, they are all that one job can get.
    gpu_reports : tuple of GpuReport
        The GPUs that a worker was given, or that its job has or waits for.
    n_unavailable_gpus : int
        How many of `gpus` no job can get at present, for example because another program fills them.
    is_exclusive : bool
        Whether a worker with this inventory locks its GPUs for each job.
    takes_interrupts : bool
        Whether a worker with this inventory passes interrupts on to its jobs.
    notebook : str
        If the worker stops with a kernel, the path of that kernel's notebook.
    """

    python: str
    platform: str
    packages: Mapping[str, str] = field(default_factory=dict)
    modules: frozenset[str] = frozenset()
    paths: tuple[str, ...] = ()
    gpus: tuple[str, ...] = ()
    gpu_reports: tuple[GpuReport, ...] = ()
    n_unavailable_gpus: int = 0
    takes_interrupts: bool = True
    notebook: str = ""
    is_exclusive: bool = False

    @property
    def is_blocked(self) -> bool:
        """Whether the worker cannot start a job at present, because of its GPUs."""
        return any(report.condition not in USABLE for report in self.gpu_reports)

    def to_data(self) -> dict[str, Any]:
        """Return the inventory as data that JSON and msgpack can represent."""
        data: dict[str, Any] = {
            "python": self.python,
            "platform": self.platform,
            "packages": dict(sorted(self.packages.items())),
            "modules": sorted(self.modules),
            "paths": list(filter(is_plain_text, self.paths)),
            "gpus": list(self.gpus),
        }
        if self.takes_interrupts:
            data["takes_interrupts"] = True
        if self.notebook and is_plain_text(self.notebook):
            data["notebook"] = self.notebook
        if self.gpu_reports:
            data["gpu_reports"] = [report._asdict() for report in self.gpu_reports]
            data["n_unavailable_gpus"] = self.n_unavailable_gpus
        if self.is_exclusive:
            data["is_exclusive"] = True
        return data

    @classmethod
    def from_data(cls, data: object) -> Inventory:
        """Rebuild an inventory from the result of `to_data`, or raise `ValueError`."""
        match data:
            case {
                "python": python,
                "platform": system,
                "packages": dict(packages),
                "modules": list(modules),
                "paths": list(paths),
                "gpus": list(gpus),
                **optional,
            }:
                texts = [python, system, *packages, *packages.values(), *modules, *paths, *gpus]
                if len(texts) <= _MOST and all(map(is_plain_text, texts)):
                    made = cls(python, system, packages, frozenset(modules), tuple(paths), tuple(gpus))
                    made = replace(made, takes_interrupts=optional.get("takes_interrupts") is True)
                    made = replace(made, is_exclusive=optional.get("is_exclusive") is True)
                    if is_plain_text(optional.get("notebook")):
                        made = replace(made, notebook=str(optional["notebook"]))
                    return made._with_reports(optional)
        raise ValueError(
            "inventory: expected a map with the keys python, platform, packages, modules, paths and gpus, "
            f"got {data!r:.100}. The map may contain at most {_MOST:,} strings, and every string must be "
            "printable."
        )

    def _with_reports(self, data: object) -> Inventory:
        """Return a copy with the GPU reports in `data`. Invalid ones are left out."""
        match data:
            case {"gpu_reports": list(entries), "n_unavailable_gpus": int(n)} if 0 <= n <= _MOST:
                maps = (entry for entry in entries[:_MOST_GPUS] if isinstance(entry, dict))
                reports = (GpuReport._make(map(entry.get, GpuReport._fields)) for entry in maps)
                valid = tuple(report for report in reports if all(map(is_plain_text, report)))
                return replace(self, gpu_reports=valid, n_unavailable_gpus=n)
        return self

    @functools.cached_property
    def digest(self) -> str:
        """A hash of the whole inventory."""
        return _digest(self.to_data())

    @functools.cached_property
    def software(self) -> str:
        """A hash of the parts that decide whether a job can run. GPUs and paths are not among them."""
        return _digest([minor(self.python), sorted(self.packages.items()), sorted(self.modules)])

    def with_gpus(self) -> Inventory:
        """Return a copy with the GPUs of this process. Asking the driver can take seconds."""
        from lakeshore.base.gpus import visible_gpus  # a submit does not need it

        return replace(self, gpus=tuple(visible_gpus()))

    def __str__(self) -> str:
        n, gpus = len(self.packages), len(self.gpus)
        devices = f"{gpus} {plural(gpus, 'GPU')}" if gpus else "no GPU"
        return f"Python {self.python} on {self.platform}, {n} {plural(n, 'package')}, {devices}"


def is_plain_text(value: object) -> bool:
    """Return whether a value from another process is a string that is safe to display."""
    return type(value) is str and len(value) <= _LONGEST and value.isprintable()


def canonical(name: str) -> str:
    """Return the name of a distribution as package indexes spell it."""
    return re.sub(r"[-_.]+", "-", name).lower()


def minor(version: str) -> str:
    """Return the major and minor parts of a version."""
    return ".".join([*version.partition("+")[0].split("."), "0"][:2])


def _digest(data: object) -> str:
    return hashlib.sha256(json.dumps(data).encode()).hexdigest()[:32]


def current_inventory() -> Inventory:
    """Return the inventory of this process, without GPUs. It is the same object until a package changes."""
    stamps = []
    for entry in list(sys.path):
        with contextlib.suppress(OSError, TypeError, ValueError):
            stamps.append((os.fspath(entry), os.stat(entry).st_mtime_ns))  # noqa: PTH116 - faster
    return _read(tuple(stamps))


@functools.lru_cache(maxsize=1)
def _read(stamps: tuple[tuple[str, int], ...]) -> Inventory:
    """Read only the names in each directory, which is much faster than `importlib.metadata`."""
    packages: dict[str, str] = {}
    modules: set[str] = set()
    paths = []
    standard = sysconfig.get_path("stdlib")
    for folder in dict.fromkeys(entry for entry, _ in stamps):
        is_standard = standard in (folder, str(Path(folder).parent)) and "-packages" not in Path(folder).name
        if is_standard or not is_usable_path(folder):
            continue
        names = _names_in(folder)
        found = distributions_in(folder)
        if found:
            paths.append(folder)
        elif is_same_file(folder, "."):
            continue
        for name, (version, _) in found.items():
            packages.setdefault(name, version)
        stems = (
            name.partition(".")[0]
            for name in names
            if "." not in name or name.endswith((".py", ".so", ".pyd"))
        )
        modules.update(stem for stem in stems if stem.isidentifier() and not stem.startswith("__"))
    system = f"{sys.platform}-{platform.machine()}"
    return Inventory(platform.python_version(), system, packages, frozenset(modules), tuple(paths))


def distributions_in(folder: str) -> dict[str, tuple[str, Path]]:
    """Return the version and the metadata directory of each distribution in a directory, by name."""
    found = {}
    for name in sorted(_names_in(folder)):
        if name.isprintable() and (match := _METADATA.fullmatch(name)):
            place = Path(folder, name)
            found[canonical(match[1])] = match[2] or _version_in(place), place
    return found


def _names_in(folder: str) -> list[str]:
    try:
        return os.listdir(folder)  # noqa: PTH208 - faster
    except OSError:  # such as a zip file
        return []


def _version_in(place: Path) -> str:
    """Return the version in an egg-info directory whose name has none."""
    try:
        match = re.search(rb"^Version: *([!-~]{1,100})", (place / "PKG-INFO").read_bytes(), re.MULTILINE)
    except OSError:
        return "0"
    return match[1].decode() if match else "0"
