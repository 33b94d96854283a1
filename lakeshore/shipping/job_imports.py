"""The import context of a job, in which it gets the submitter's version of the user's own modules.

On another machine, the modules are imported from source that was sent with the job. On the same machine,
they are imported from the submitter's `sys.path`.
"""

from __future__ import annotations

import contextlib
import importlib.util
import linecache
import sys
from collections.abc import Container, Hashable, Iterator, Mapping, Sequence
from importlib.abc import SourceLoader
from importlib.machinery import FileFinder, ModuleSpec, SourceFileLoader
from importlib.readers import FileReader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final

from lakeshore.analysis.editable import is_editable
from lakeshore.analysis.modules import is_own_source, location_of
from lakeshore.shipping.manifest import SentModule, modules_in
from lakeshore.shipping.moved_values import moved_code, moved_file

_INTERPRETER: Final = (sys.prefix, sys.base_prefix)

_kept: dict[str, Hashable] = {}
"""The modules that stayed loaded after a job, each with the owner of that job."""
_running: list[Hashable] = []
"""The owners of the contexts that have been entered and not left."""
_last_owner: Hashable = None


class SentImporter(SourceLoader):
    """A finder and loader for the modules whose source was sent with a job, or saved with a kernel.

    The modules in `unedited` are loaded from their files as usual, so that later edits are noticed.
    """

    def __init__(self, modules: Mapping[str, SentModule], unedited: Container[str] = ()) -> None:
        self._unedited = unedited
        self._modules = modules
        self._sources = {self.get_filename(name): module.source for name, module in modules.items()}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the spec of a module that was sent."""
        if fullname not in self._modules:
            return None
        if fullname in self._unedited:
            return importlib.util.spec_from_file_location(fullname, self.get_filename(fullname))
        return importlib.util.spec_from_loader(fullname, self)

    def get_filename(self, name: str) -> str:
        """Return a module's file. A loader recognizes a package by its name, which a namespace lacks."""
        file = self._modules[name].file
        return file or str(self._namespace_folder(name) / "__init__.py")

    def _namespace_folder(self, name: str) -> Path:
        """Return the directory of a namespace package, as far as a relative of it tells."""
        for other, module in self._modules.items():
            if module.file is not None and other.partition(".")[0] == name.partition(".")[0]:
                n_levels = module.import_path(other).count("/")
                with contextlib.suppress(IndexError):  # it was not imported from a directory of its name
                    return Path(module.file).parents[n_levels].joinpath(*name.split("."))
        return Path(*name.split("."))

    def get_data(self, path: str) -> bytes:
        """Return a source, or the content of another file."""
        if path in self._sources:
            return bytes(self._sources[path])
        return Path(path).read_bytes()  # for `pkgutil.get_data`

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the compiled source, with the paths of the job's host."""
        code = super().get_code(fullname)
        return code and moved_code(code)

    def exec_module(self, module: ModuleType) -> None:
        """Run a module."""
        if module.__file__ is not None:
            module.__file__ = moved_file(module.__file__)
        super().exec_module(module)

    def get_resource_reader(self, fullname: str) -> FileReader:
        """Let `importlib.resources` find the files beside a package's modules."""
        return FileReader(SourceFileLoader(fullname, self.get_filename(fullname)))


def is_sent(name: str) -> bool:
    """Return whether the running job has got a module with its files, at its place in the project."""
    return any(type(each) is SentImporter and name in each._modules for each in sys.meta_path)


@contextlib.contextmanager
def importing(
    path: Sequence[str], modules: Mapping[str, Sequence[Any]], *, owner: Hashable = None
) -> Iterator[None]:
    """Import from the sources in `modules`, and then from `path`, before any other place.

    Parameters
    ----------
    modules : mapping
        The fields of a `SentModule` for each name. Another version that is loaded is set aside meanwhile.
    owner : hashable, optional
        Consecutive jobs with an equal owner share the user's modules that they import, as the calls of a
        process pool do. Without an owner, the modules are unloaded after the block.
    """
    _running.append(owner)
    try:
        _change_owner(owner, path)
        with _first_on_path(path, owner), _sent_first(modules_in(modules), owner):
            before = list(sys.modules)
            try:
                yield
            finally:
                if list(sys.modules) != before:
                    _keep_or_unload(set(sys.modules).difference(before), owner)
    finally:
        _running.remove(owner)


@contextlib.contextmanager
def importing_saved(sources: Mapping[str, Sequence[Any]]) -> Iterator[None]:
    """Import modules as they were, even if their files have been edited since. They remain loaded."""
    modules = modules_in(sources)
    edited = show_edited(modules, is_final=False)
    importer = SentImporter(modules, unedited=modules.keys() - edited)
    sys.meta_path.insert(0, importer)
    try:
        yield
    finally:
        sys.meta_path.remove(importer)


def show_edited(modules: Mapping[str, SentModule], *, is_final: bool) -> dict[str, str]:
    """Make tracebacks show the old text of the modules whose files now differ. Return those files by name.

    Unless the text `is_final`, `linecache.checkcache` drops it, since the module may have been reloaded.
    """
    edited = {}
    for name, (file, source) in modules.items():
        if file is None:  # a namespace package
            continue
        with contextlib.suppress(OSError):
            if Path(file).read_bytes() == source:
                continue
        show_source(file, source, is_final=is_final)
        edited[name] = file
    return edited


def show_source(file: str, source: bytes, *, is_final: bool) -> None:
    """Make tracebacks show a text for a file, which need not exist."""
    with contextlib.suppress(SyntaxError, UnicodeError):  # the import reports it
        lines = importlib.util.decode_source(bytes(source)).splitlines(keepends=True)
        linecache.cache[file] = (len(source), None if is_final else 0, lines, file)


def unload_kept_modules() -> None:
    """Unload the modules that earlier jobs left loaded, since their files may have been edited since."""
    for name, owner in list(_kept.items()):
        if owner not in _running:
            _kept.pop(name, None)
            sys.modules.pop(name, None)


def _change_owner(owner: Hashable, path: Sequence[str]) -> None:
    global _last_owner
    if owner is not None and owner == _last_owner:
        return
    _last_owner = owner
    unload_kept_modules()
    # A module may be new, and the working directory may have changed.
    with contextlib.suppress(OSError):  # the working directory was deleted
        for entry in [*path, ""]:
            finder = sys.path_importer_cache.get(entry or str(Path.cwd()))
            if isinstance(finder, FileFinder) and not entry.startswith(_INTERPRETER):
                finder.invalidate_caches()


def _keep_or_unload(names: set[str], owner: Hashable) -> None:
    own = [name for name in names if is_own_source(sys.modules.get(name)) and not is_editable(name)]
    for name in own:
        if owner is None:
            sys.modules.pop(name, None)
        else:
            _kept[name] = owner


@contextlib.contextmanager
def _first_on_path(path: Sequence[str], owner: Hashable) -> Iterator[None]:
    if owner is None:
        before = list(sys.path)
        sys.path[:] = dict.fromkeys([*path, *before])
        try:
            yield
        finally:
            sys.path[:] = before
        return
    # The modules that stay loaded may have extended the path, so only our own entries are removed.
    sys.path[:0] = path
    try:
        yield
    finally:
        for entry in path:
            with contextlib.suppress(ValueError):  # the job has removed it
                sys.path.remove(entry)


@contextlib.contextmanager
def _sent_first(modules: Mapping[str, SentModule], owner: Hashable) -> Iterator[None]:
    if not modules:
        yield
        return
    aside = {}
    importer = SentImporter(modules)
    # An editable package may allow only one import. After an edit, its job gets a new process instead.
    editable = set(filter(is_editable, modules))
    for name in modules:
        is_this_version = name in _kept and _kept[name] == owner
        is_in_place = (
            name in editable and importer.get_filename(name) == location_of(sys.modules.get(name)).file
        )
        if name in sys.modules and not is_this_version and not is_in_place:
            aside[name] = sys.modules.pop(name)
    sys.meta_path.insert(0, importer)
    try:
        yield
    finally:
        sys.meta_path.remove(importer)
        for name, module in aside.items():
            sys.modules[name] = module
            if _kept.get(name) == owner:  # the loaded module is no longer the owner's
                _kept.pop(name, None)
