"""Collects the sources of the user's modules that a call may import, as this process runs them."""

from __future__ import annotations

import contextlib
import os
import re
import sys
import weakref
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate, islice
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.analysis import modules
from lakeshore.analysis.modules import Location, namespace_of
from lakeshore.analysis.source_scan import strings_in
from lakeshore.base import caching, posix
from lakeshore.base.file_names import is_usable_path
from lakeshore.functions.project.bundle import Bundle, ModuleSource
from lakeshore.functions.project.import_path import has_entry, own_path, stamp_of
from lakeshore.functions.project.mentions import IMPORTS_BY_NAME, READS_PACKAGE_DATA
from lakeshore.functions.project.module_origins import current_origin
from lakeshore.functions.submitter import of_job
from lakeshore.planes.place import short_id, working_folder
from lakeshore.shipping.hidden import HiddenFiles, is_hidden
from lakeshore.shipping.project import without_private
from lakeshore.tracking import accesses

_UNLOADED_BYTES: Final = 8 * 1024 * 1024
"""Above this total, modules that the submitter has not imported are left to the worker's files."""
_DATA_BYTES: Final = 4 * 1024 * 1024
_DATA_FILE_BYTES: Final = 1024 * 1024
_MOST_FILES: Final = 1000
"""The limit for listing one package."""
_MOST_BUNDLES: Final = 16


class Wanted(NamedTuple):
    """What decides a call's bundle.

    Attributes
    ----------
    needed, possible : frozenset of str
        The names that the call imports, and those that it may import.
    imports_by_name, reads_data : bool
        Whether its pickled code may import any module, and whether it may read the files of a package.
    """

    needed: frozenset[str]
    possible: frozenset[str] = frozenset()
    imports_by_name: bool = False
    reads_data: bool = False


class _Known(NamedTuple):
    bundle: Bundle
    paths: list[str]
    state: list[object]


_known: dict[Wanted, _Known] = {}


@accesses.unobserved()
def bundle_for(wanted: Wanted) -> Bundle:
    """Return the bundle for a call. It is the same object for as long as nothing has changed."""
    known = _known.get(wanted)
    is_in_job = bool(of_job.modules)
    if known is not None and not is_in_job and known.state == _state_of(known.bundle, known.paths):
        return known.bundle
    search = _Search()
    bundle = search.run(wanted)
    paths = sorted(search.paths)
    if not is_in_job:
        caching.remember(_known, wanted, _Known(bundle, paths, _state_of(bundle, paths)), most=_MOST_BUNDLES)
    return bundle


def _state_of(bundle: Bundle, paths: list[str]) -> list[object]:
    loaded = [name for name in bundle.modules if namespace_of(sys.modules.get(name)).get("__spec__")]
    origins = [weakref.ref(current_origin(name)) for name in loaded]
    return [len(sys.modules), own_path(), *origins, *map(stamp_of, paths)]


def source_of(name: str) -> ModuleSource | None:
    """Return the version of one of the user's modules that this process has, or would import."""
    if name in of_job.modules and name not in sys.modules:
        return of_job.modules[name]
    location = _locate(name)
    if location is None or not (location.file or ".py").endswith(".py"):
        return None
    if location.file is None and len(set(location.folders)) > 1:  # only an ordinary import finds all parts
        return None
    file = (location.file or f"{location.folders[0]}/__init__.py").replace(os.sep, "/")
    module = sys.modules.get(name)
    if module is not None and modules.is_own(module):
        origin = current_origin(name)
        if origin.source or location.file is None or origin.stamp is not None:
            return ModuleSource(file, origin.source, short_id(origin.outline), modules.is_installed(module))
    source = b"" if location.file is None else posix.read_file(location.file)
    if source is None:  # the job reports the missing module
        return None
    return ModuleSource(file, source, is_editable=modules.is_installed_package(name.partition(".")[0]))


def _locate(name: str) -> Location | None:
    module = sys.modules.get(name)
    if module is not None:
        is_alias = namespace_of(module).get("__name__") != name
        return modules.location_of(module) if modules.is_own(module) and not is_alias else None
    parent, _, leaf = name.rpartition(".")
    if parent:
        package = _locate(parent)
        return package and modules.find_in(package.folders, leaf)
    return modules.find_own(name) if has_entry(name) else None


def with_parents(name: str) -> Iterator[str]:
    """Yield the names that importing a dotted name imports, in order."""
    return accumulate(name.split("."), "{}.{}".format)


def named_by(strings: Iterable[str]) -> set[str]:
    """Return those strings that name something in the user's modules, as ``"models.resnet.Net"`` does."""
    found = set()
    for text in strings:
        top, _, rest = text.replace(":", ".").partition(".")
        module = source_of(top) if rest and has_entry(top) else None
        if module is None:
            continue
        member = rest.partition(".")[0]
        is_defined = re.search(rf"(?m)(^|def |class |import .*){member}\b".encode(), module.source)
        if is_defined or _locate(f"{top}.{member}"):  # unlike "model.pt"
            found.add(f"{top}.{rest}")
    return found


class _Search:
    """Follows imports through the user's sources. `paths` are the files and directories that it has read."""

    def __init__(self) -> None:
        self.paths = set(own_path())
        self._modules: dict[str, ModuleSource] = {}
        self._seen: set[str] = set()
        self._size_bytes = 0

    def run(self, wanted: Wanted) -> Bundle:
        self._add(wanted.needed)
        needed = frozenset(self._modules)
        self._add(wanted.possible)
        if wanted.imports_by_name or self._mentions(IMPORTS_BY_NAME, needed):
            strings = {text for module in self._modules.values() for text in strings_in(module.source)}
            self._add([*named_by(strings), *modules.loaded_own_modules()])
            files = [name for name in self._package_files(only_with_code=False) if name.endswith(".py")]
            self._add(name.removesuffix(".py").removesuffix("/__init__").replace("/", ".") for name in files)
        data = {}
        if wanted.reads_data or self._mentions(READS_PACKAGE_DATA, needed):
            data = {
                name: file
                for name, file in self._package_files(only_with_code=True).items()
                if not name.endswith(".py")
            }
        spare = {name: module.file for name, module in self._modules.items() if name not in needed}
        for name in spare.keys() - _public(spare):
            del self._modules[name]
        return Bundle(self._modules, needed, self._read(_public(data)))

    def _mentions(self, words: Iterable[str], names: Iterable[str]) -> bool:
        return any(word.encode() in self._modules[name].source for name in names for word in words)

    def _add(self, names: Iterable[str]) -> None:
        waiting = sorted(names)
        for wanted in waiting:  # the list grows in this loop
            for name in with_parents(wanted):
                if name not in self._seen:
                    waiting += sorted(self._add_one(name))
                if name not in self._modules or not self._modules[name].is_package:
                    break

    def _add_one(self, name: str) -> frozenset[str]:
        """Add a module if it is the user's, and return what it imports."""
        self._seen.add(name)
        module = source_of(name)
        if module is None or (not module.mark and self._size_bytes > _UNLOADED_BYTES):
            return frozenset()
        self._modules[name] = module
        self._size_bytes += len(module.source)
        self.paths.add(module.file.rpartition("/")[0])
        if not module.mark:
            self.paths.add(module.file)
        return module.imports(name)

    def _package_files(self, *, only_with_code: bool) -> dict[str, str]:
        """Return the files in the packages, by their paths below an import root."""
        found = {}
        parents = {name.partition(".")[0] for name in self._modules if "." in name}
        for name, module in self._modules.items():
            # Any directory passes for a namespace package, also one with the user's data.
            has_code = not only_with_code or name in parents or os.access(module.file, os.F_OK)
            if "." not in name and module.is_package and has_code:
                top = Path(module.file).parent
                for file in islice(self._files_in(top), _MOST_FILES):
                    found[f"{name}/{file.relative_to(top).as_posix()}"] = str(file)
        return found

    def _files_in(self, top: Path) -> Iterator[Path]:
        folders = [top]
        for folder in islice(folders, _MOST_FILES):  # the list grows in this loop
            self.paths.add(str(folder))
            with contextlib.suppress(OSError), os.scandir(folder) as listing:
                entries = [each for each in islice(listing, _MOST_FILES) if not is_hidden(each.name)]
                folders += sorted(Path(each) for each in entries if each.is_dir(follow_symlinks=False))
                yield from sorted(Path(each) for each in entries if each.is_file())

    def _read(self, files: Mapping[str, str]) -> dict[str, bytes]:
        """Return the contents of the files that fit."""
        data = {}
        room_bytes = _DATA_BYTES
        for name, file in files.items():
            with contextlib.suppress(OSError):
                fits = Path(file).stat().st_size <= min(room_bytes, _DATA_FILE_BYTES)
                if fits and is_usable_path(name) and not name.endswith(".ipynb"):
                    data[name] = Path(file).read_bytes()
                    room_bytes -= len(data[name])
                    self.paths.add(file)
        return data


def _public(files: Mapping[str, str]) -> dict[str, str]:
    """Return the files that may be stored although the call does not name them. The keys are their names."""
    hidden = HiddenFiles(Path(working_folder() or os.sep), excludes_any=True)
    by_root = defaultdict[Path, dict[str, str]](dict)
    for name, file in files.items():
        with contextlib.suppress(OSError, ValueError):  # it is on another drive
            if hidden.withholds(Path(os.path.relpath(file)).as_posix()):
                continue
        root = Path(
            max((each for each in own_path() if Path(file).is_relative_to(each)), default=Path(file).parent)
        )
        by_root[root][Path(file).relative_to(root).as_posix()] = name
    allowed = {names[path] for root, names in by_root.items() for path in without_private(root, list(names))}
    return {name: file for name, file in files.items() if name in allowed}
