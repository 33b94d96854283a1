"""Keep this process on the version of lakeshore that it started with, whatever an installer does meanwhile.

Most modules are imported on first use, which may be days after pip has replaced the installed files. A wheel
therefore contains an archive of its own files, which hatch_build.py creates. A process reads that archive
into memory when it first needs a part of lakeshore. From then on, it follows one rule for every module and
data file: read the installed file, and then check that the installed archive is still the same. If the file
is missing or the archive has changed, use the archive in memory instead.

The order makes the rule safe during an upgrade, because pip and uv remove all old files before they write
new ones. A module keeps its installed path as ``__file__`` in both cases. `lakeshore.base.own_copy` gives the
same version to other processes. An editable installation has no archive, and always uses its current files.

The same import finder applies the table of `lakeshore.stored_names`, in every kind of installation.

``import lakeshore`` loads this module, so it must import little.
"""

from __future__ import annotations

import functools
import io
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType
from typing import Final, NamedTuple, TypeVar

from lakeshore import stored_names
from lakeshore.base.file_version import FileVersion

T = TypeVar("T")

_PACKAGE: Final = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
ROOT: Final = os.path.dirname(_PACKAGE)
"""The directory that contains lakeshore's packages."""
_PACKAGES: Final = ("lakeshore", "lakeshore_widgets")
ARCHIVE: Final = os.path.join(_PACKAGE, "_sources.zip")
"""Its name sorts before those of the subpackages, so an installer removes the archive before them."""


class _Archive(NamedTuple):
    """The content of the archive, and the version that its file had when it was read."""

    content: bytes
    version: FileVersion


def _version(status: os.stat_result) -> FileVersion:
    return FileVersion.of(status).ignoring_status()  # uv links the same file into other environments


@functools.cache
def archive() -> _Archive | None:
    """Return the archive of this process's version, or None if the installation has none."""
    try:
        with open(ARCHIVE, "rb") as file:
            return _Archive(file.read(), _version(os.fstat(file.fileno())))
    except OSError:
        return None


def is_replaced() -> bool:
    """Return whether an installer has removed or replaced the files that this process started with."""
    started_with = archive()
    if started_with is None:
        return False
    try:
        return _version(os.stat(ARCHIVE)) != started_with.version
    except OSError:
        return True


@functools.cache
def archived_files() -> Mapping[str, bytes]:
    """Return the content of each file of this process's version, by its installed path."""
    import zipfile  # only needed after an upgrade

    started_with = archive()
    if started_with is None:
        return {}
    with zipfile.ZipFile(io.BytesIO(started_with.content)) as files:
        return {os.path.join(ROOT, *name.split("/")): files.read(name) for name in files.namelist()}


def _of_this_version(installed: Callable[[], T], archived: Callable[[], T]) -> T:
    """Apply the rule in this module's docstring."""
    if is_replaced():  # a new file may be half written
        return archived()
    try:
        found = installed()
    except OSError:
        if archive() is None:
            raise
        return archived()
    return archived() if is_replaced() else found


def _archived_file(path: str) -> bytes:
    try:
        return archived_files()[path]
    except KeyError:
        raise FileNotFoundError(f"this version of lakeshore has no file {path}") from None


def read_text(module_file: str, *names: str) -> str:
    """Return the text of a data file, whose path is given from the directory of a module's file."""
    path = os.path.abspath(os.path.join(module_file, os.pardir, *names))

    def installed() -> bytes:
        with open(path, "rb") as file:
            return file.read()

    content = _of_this_version(installed, lambda: _archived_file(path))
    return content.decode().replace("\r\n", "\n")  # git may have converted a checkout on Windows


def submodules(package: str) -> set[str]:
    """Return the names in the directory of one of our packages, without suffixes. A module has none."""
    folder = os.path.join(ROOT, *package.split("."), "")

    def installed() -> list[str]:
        return os.listdir(folder) if os.path.isdir(folder) else []

    def archived() -> list[str]:
        inside = (path.removeprefix(folder) for path in archived_files() if path.startswith(folder))
        return [path.partition(os.sep)[0] for path in inside]

    return {name.partition(".")[0] for name in _of_this_version(installed, archived)}


class _Loader(SourceFileLoader):
    """Loads one of our modules from its installed file and cached bytecode, or else from the archive."""

    def get_code(self, fullname: str) -> CodeType | None:
        def archived() -> CodeType:
            return compile(_archived_file(self.path), self.path, "exec", dont_inherit=True)

        return _of_this_version(functools.partial(super().get_code, fullname), archived)


def _spec_of_file(name: str) -> ModuleSpec | None:
    """Return the spec of a module that this version has, in an installation with an archive."""
    base = os.path.join(ROOT, *name.split("."))
    of_package = os.path.join(base, "__init__.py")
    candidates = (f"{base}.py", of_package)
    file = next(filter(os.path.isfile, candidates), None)
    if file is None or is_replaced():
        file = next(filter(archived_files().__contains__, candidates), None)
    if file is None:
        return None
    spec = ModuleSpec(name, _Loader(name, file), origin=file)
    spec.has_location = True
    spec.submodule_search_locations = [base] if file == of_package else None
    return spec


class _Finder:
    """Finds our modules, also by their old names. Python finds the files of an editable installation."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        if name.partition(".")[0] not in _PACKAGES:
            return None
        spec = None if archive() is None else _spec_of_file(name)
        if stored_names.concerns(name):
            if spec is None and not is_replaced():
                spec = PathFinder.find_spec(name, path)
            return stored_names.with_moves(name, spec)
        if spec is None and is_replaced():  # Python would go on to find the module of another version
            message = f"No module named {name!r} in the version of lakeshore that this process started with"
            raise ModuleNotFoundError(message, name=name)
        return spec


def keep() -> None:
    """Make all further imports of our modules follow the rule. This reads no file."""
    if _Finder not in sys.meta_path:
        place = sys.meta_path.index(PathFinder) if PathFinder in sys.meta_path else 0
        sys.meta_path.insert(place, _Finder)
