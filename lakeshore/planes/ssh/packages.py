"""Describe this Python environment, so that a host can get the same packages.

A package from an index is described by its version. A package from anywhere else (a directory, git, a wheel
file) is sent as files, because a package of the same name on an index may be a different one. This includes
lakeshore. See https://packaging.python.org/specifications/direct-url/.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import sys
import sysconfig
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from importlib import metadata, util
from pathlib import Path
from typing import Final

from blake3 import blake3
from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name

from lakeshore.base.file_version import FileVersion
from lakeshore.base.graphs import reached_from
from lakeshore.base.install import NAME, install_command
from lakeshore.base.integrations.features import Feature
from lakeshore.base.text import size
from lakeshore.errors import NotSupported
from lakeshore.planes.place import short_id
from lakeshore.shipping.hidden import HiddenFiles, how_to_send

Files = dict[str, Path | bytes]
"""Files to send, by their paths in the archive."""

PYTHON: Final = (
    f"{sysconfig.get_python_version()}{'t' if sysconfig.get_config_var('Py_GIL_DISABLED') else ''}"
)
"""The minor version of this Python, as uv names it."""
LARGEST_BYTES: Final = 20 * 1024 * 1024
"""A larger file in an editable package is not sent. It is more likely a data set than a part of the code."""
_OWN_MODULES: Final = ("lakeshore", "lakeshore_widgets")
EXTRA: Final = "agent"
"""The extra with what lakeshore needs on a host."""
_METADATA: Final = ("METADATA", "entry_points.txt", "top_level.txt")
_NATIVE: Final = (".so", ".dylib", ".pyd")
BUILD_PARTS: Final = Feature[Callable[[str], bool]]("hosts")
"""Says whether a package belongs to this machine's build of a library, which a host may not share."""
_RULES: Final = "2"
"""Increase this when the same packages give a host a better copy, so that existing copies are replaced."""


@dataclass(frozen=True)
class Package:
    """An installed distribution."""

    name: str
    version: str
    distribution: metadata.Distribution

    @functools.cached_property
    def source(self) -> dict[str, dict[str, object]] | None:
        """Where the package came from, or None if it came from an index."""
        text = self.distribution.read_text("direct_url.json")
        # conda records the directory in which a package was built.
        return None if text is None or self.is_from_conda else json.loads(text)

    @property
    def is_from_conda(self) -> bool:
        """Whether conda installed the package."""
        return (self.distribution.read_text("INSTALLER") or "").strip() == "conda"

    @property
    def is_editable(self) -> bool:
        """Whether the package is imported from its source directory."""
        return self.source is not None and bool(self.source.get("dir_info", {}).get("editable"))

    @functools.cached_property
    def _required(self) -> list[str]:
        return self.distribution.requires or []  # each use parses the metadata, which has the whole README

    def requirements(self) -> Iterator[Requirement]:
        """Yield the package's requirements, including those of extras and other platforms."""
        for line in self._required:
            with contextlib.suppress(InvalidRequirement):  # old packages have lines that installers ignore
                yield Requirement(line)

    @functools.cached_property
    def roots(self) -> list[Path]:
        """The top-level modules and packages of an editable installation."""
        if self.name == NAME:
            return list(_locate(_OWN_MODULES))
        roots = list(_locate((self.distribution.read_text("top_level.txt") or "").split()))
        if roots:
            return roots
        for file in self.distribution.files or ():
            for line in file.read_text().splitlines() if file.suffix == ".pth" else ():
                if Path(line).is_absolute() and Path(line).is_dir():
                    roots += _importable_in(Path(line))
        return roots or list(_locate([self.name.replace("-", "_")]))

    def files(self) -> tuple[Files, list[Path]]:
        """Return the files that install the package on another machine, and those that are too large."""
        folder = f"{self.name.replace('-', '_')}-{self.version}.dist-info"
        texts = {name: self.distribution.read_text(name) for name in _METADATA}
        files: Files = {f"{folder}/{name}": text.encode() for name, text in texts.items() if text}
        large = []
        if self.name == NAME or self.is_editable:
            hidden = self.hidden_links()
            excludes = HiddenFiles(Path.cwd(), excludes_any=self.name != NAME).excludes
            for name, path in (each for root in self.roots for each in walk(root)):
                is_data = path.suffix != ".py" and path.drive == Path.cwd().drive
                if name in hidden or (is_data and excludes(os.path.relpath(path).replace(os.sep, "/"))):
                    continue
                if path.stat().st_size > LARGEST_BYTES:
                    large.append(path)
                else:
                    files[name] = path
            return files, large
        for file in self.distribution.files or ():
            path, top = Path(str(file.locate())), file.parts[0]
            if not (top in ("..", "/") or top.endswith("-info") or file.suffix == ".pyc") and path.is_file():
                files[file.as_posix()] = path
        return files, large

    def hidden_links(self) -> list[str]:
        """Return the files of an editable package that are not sent, because they link to hidden files."""
        if self.name == NAME or not self.is_editable:  # an installer may link any file to its own cache
            return []
        names = []
        for root in self.roots:
            hidden = HiddenFiles(root.parent)
            names += [name for name, path in walk(root) if path.is_symlink() and hidden.withholds(name)]
        return names


def _locate(modules: Iterable[str]) -> Iterator[Path]:
    """Yield the files or directories of top-level modules, without importing them."""
    for name in modules:
        with contextlib.suppress(ImportError, ValueError):
            if name.isidentifier() and (spec := util.find_spec(name)) is not None:
                places = spec.submodule_search_locations or [spec.origin or ""]
                yield from (Path(place) for place in places if Path(place).is_absolute())


def _importable_in(folder: Path) -> list[Path]:
    """Return the modules and packages in a directory. In a project's root, others are data or tools."""
    is_root = any((folder / name).exists() for name in ("pyproject.toml", "setup.py"))
    return [
        path
        for path in sorted(folder.iterdir())
        if path.name.partition(".")[0].isidentifier() and path.name != "__pycache__"
        if path.suffix in (".py", *_NATIVE)
        or (path / "__init__.py").exists()
        or (path.is_dir() and not is_root)
    ]


def walk(root: Path, skipped: Iterable[str] = ()) -> Iterator[tuple[str, Path]]:
    """Yield each file under `root`, named from the parent of `root`. Skip caches and hidden files."""
    if root.is_file():
        yield root.name, root
    ignored = {"__pycache__", *skipped}
    for here, folders, names in os.walk(root):
        folders[:] = sorted(name for name in folders if name not in ignored and not name.startswith("."))
        folder = Path(here)
        prefix = folder.relative_to(root.parent).as_posix()
        for name in sorted(names):
            if name not in ignored and not name.startswith(".") and (folder / name).is_file():
                yield f"{prefix}/{name}", folder / name


def has_native_code(files: Files) -> bool:
    """Return whether any of the files only works on this platform."""
    return any(suffix in _NATIVE for name in files for suffix in Path(name).suffixes)


def package_folders() -> list[str]:
    """Return the directories that packages are installed in. Others may hold the leftovers of a build."""
    return [entry for entry in map(str, sys.path) if entry.endswith(("site-packages", "dist-packages"))]


class Environment:
    """The packages that are installed in this Python environment at the time of the call.

    Raises
    ------
    NotSupported
        If lakeshore is importable, but not installed.
    """

    def __init__(self) -> None:
        self._modified = self._folders_modified()
        self.packages: dict[str, Package] = {}
        for distribution in metadata.distributions(path=package_folders()):
            fields = distribution.metadata
            if "Name" in fields and "Version" in fields:
                name = canonicalize_name(fields["Name"])
                self.packages.setdefault(name, Package(name, fields["Version"], distribution))
        if NAME not in self.packages:
            raise NotSupported(
                "cannot copy lakeshore to another machine, because lakeshore was imported from a directory "
                "on sys.path and is not installed as a package. To install it on this machine, run: "
                f"{install_command()}"
            )
        self._editable = [each for each in self.packages.values() if each.name != NAME and each.is_editable]
        self._sources = self._sources_modified()

    @staticmethod
    def _folders_modified() -> dict[str, int]:
        return {
            folder: Path(folder).stat().st_mtime_ns for folder in package_folders() if Path(folder).is_dir()
        }

    def editable_roots(self) -> list[Path]:
        """Return the top-level modules and packages of the editable installations, except for lakeshore."""
        return [root for package in self._editable for root in package.roots]

    def _sources_modified(self) -> dict[Path, FileVersion]:
        roots = self.editable_roots()
        return {path: FileVersion.of(path.stat()) for root in roots for _, path in walk(root)}

    @property
    def is_current(self) -> bool:
        """Whether no package was installed, removed or edited since this object was created."""
        try:
            return self._modified == self._folders_modified() and self._sources == self._sources_modified()
        except FileNotFoundError:
            return False

    def sent(self) -> list[Package]:
        """Return the packages other than lakeshore that are sent as files."""
        return [each for name, each in sorted(self.packages.items()) if name != NAME and each.source]

    @functools.cached_property
    def code(self) -> str:
        """A digest of lakeshore's own files."""
        return _digest(self.packages[NAME].files()[0])

    def packages_digest(self, python: str | None) -> str:
        """Return a digest of what `pins` installs. `python` is the host's own interpreter, if one is used."""
        own = sorted(map(str, self.own_requirements()))
        names = sorted(self.packages.keys() if python is None else self.own_packages())
        versions = (f"{name} {self.packages[name].version}" for name in names)
        return short_id(_RULES, python or PYTHON, *own, *versions, *(each.name for each in self.sent()))

    def digest(self, python: str | None) -> str:
        """Return a digest of the whole environment that a host gets."""
        sent = [_digest(each.files()[0]) for each in (self.sent() if python is None else ())]
        folders = package_folders() if python == sys.executable else []
        return short_id(self.packages_digest(python), self.code, *sent, *folders)

    def own_requirements(self) -> list[Requirement]:
        """Return what lakeshore needs on a host, where it is a server and runs every kind of job."""
        needed = []
        for requirement in self.packages[NAME].requirements():
            if requirement.marker is None or requirement.marker.evaluate({"extra": EXTRA}):
                requirement.marker = None
                needed.append(requirement)
        return [each for each in needed if each.name != "uv"]  # `install` sends it

    @property
    def can_be_agent(self) -> bool:
        """Whether all of `own_requirements` are installed."""
        found = ((each, self.packages.get(canonicalize_name(each.name))) for each in self.own_requirements())
        return all(
            package and each.specifier.contains(package.version, prereleases=True) for each, package in found
        )

    def own_packages(self) -> set[str]:
        """Return the installed packages that `own_requirements` need, directly or indirectly."""

        def installed(requirements: Iterable[Requirement]) -> set[str]:
            needed = (r for r in requirements if r.marker is None or r.marker.evaluate({"extra": ""}))
            return self.packages.keys() & {canonicalize_name(each.name) for each in needed}

        direct = installed(self.own_requirements())
        return reached_from(direct, lambda name: installed(self.packages[name].requirements()))

    def pins(self, markers: Mapping[str, str]) -> dict[str, str]:
        """Return the versions of the packages from an index that belong on a host.

        Local version labels such as ``+cpu`` are removed, since the host needs its own build.

        Parameters
        ----------
        markers : mapping
            The host's environment markers, such as ``sys_platform``.
        """
        here, there = set(), set()
        for requirement in (each for package in self.packages.values() for each in package.requirements()):
            name, marker = canonicalize_name(requirement.name), requirement.marker
            if marker is None or marker.evaluate({"extra": ""}):
                here.add(name)
            if marker is None or marker.evaluate({**markers, "extra": ""}):
                there.add(name)
        left = {NAME, "uv", *(here - there)}  # such as appnope, which only macOS needs
        for is_part in BUILD_PARTS.declared(self.packages):
            left.update(filter(is_part, here))
        for requirement in self.own_requirements():
            package = self.packages.get(canonicalize_name(requirement.name))
            if package is not None and not requirement.specifier.contains(package.version, prereleases=True):
                left.add(package.name)
        return {
            name: package.version.partition("+")[0]
            for name, package in sorted(self.packages.items())
            if name not in left and package.source is None
        }


def too_large(package: Package, files: list[Path]) -> str:
    """Return the note about the files of a package that were not sent."""
    names = ", ".join(path.name for path in files)
    return f"{package.name} was copied without its files that are larger than {size(LARGEST_BYTES)}: {names}"


def without_links(package: Package, names: list[str]) -> str:
    """Return the note about the `Package.hidden_links` of a package."""
    fix = how_to_send("the directory that contains the package")
    return f"{package.name} was copied without its links to hidden files: {', '.join(names)}. {fix}"


def _digest(files: Files) -> str:
    digest = blake3()
    for name, file in sorted(files.items()):
        content = blake3(file) if isinstance(file, bytes) else blake3().update_mmap(file)
        digest.update(os.fsencode(name) + b"\0" + content.digest())
    return digest.hexdigest(8)
