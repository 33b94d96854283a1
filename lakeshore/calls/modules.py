"""Lets a job import the user's modules from the sources that were submitted."""

from __future__ import annotations

import contextlib
import importlib.util
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import TYPE_CHECKING

from lakeshore.analysis.editable import loaded_editable_modules
from lakeshore.analysis.modules import is_standard_or_ours, loaded_own_modules, location_of
from lakeshore.base.file_version import modified_at
from lakeshore.base.integrations.imports import ImportHook
from lakeshore.base.posix import read_file
from lakeshore.functions.project import module_origins
from lakeshore.functions.project.bundle import Bundle
from lakeshore.functions.project.import_path import stamp_of
from lakeshore.functions.project.locations import Locations
from lakeshore.functions.project.module_versions import edited_versions
from lakeshore.job_files.patches import is_recorded
from lakeshore.shipping.job_imports import show_source
from lakeshore.shipping.moved_values import moved_code
from lakeshore.shipping.sent_versions import SentLoader

if TYPE_CHECKING:
    from lakeshore.shipping.git_trees.mount import Mount


class _Loader(SentLoader):
    """Uses cached bytecode where that is safe, since each job imports its modules anew."""

    def get_code(self, fullname: str) -> CodeType:
        """Return the compiled source, with the paths of the job's host."""
        code = SourceFileLoader.get_code(self, fullname) if self._has_bytecode() else None
        return moved_code(code or super().get_code(fullname))

    def _has_bytecode(self) -> bool:
        """Return whether the cached bytecode is newer than the file. Python compares only whole seconds."""
        of_source = stamp_of(self.path)
        of_cache = stamp_of(importlib.util.cache_from_source(self.path))
        if of_source is None or of_cache is None:
            return False
        edited_ns = max(of_source.portable.modified_ns, of_source.changed_ns)
        return of_cache.portable.modified_ns > edited_ns and read_file(self.path) == self.source


class SubmittedModules:
    """A finder for the modules of a bundle."""

    def __init__(self, bundle: Bundle, mount: Mount | None) -> None:
        self.bundle = bundle
        self._locations = Locations(bundle, mount)

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return how to import a module. A `target` is being reloaded, and so gets the present file."""
        version = self.bundle.modules.get(name)
        if version is None or is_standard_or_ours(name):
            return None
        file = self._locations.file_of(name, version.file)
        source = (None if target is None else read_file(file)) or version.source
        show_source(file, source, is_final=True)
        return importlib.util.spec_from_file_location(name, file, loader=_Loader(name, file, source))

    def is_outdated(self) -> bool:
        """Return whether this process has imported another version of a module than the job would."""
        for name in loaded_own_modules():
            origin = module_origins.origin_of(name)
            version = self.bundle.modules.get(name)
            wanted = origin.file, read_file(origin.file or "")
            if version is not None:
                wanted = self._locations.file_of(name, version.file), version.source
            if origin.file is not None and wanted != (origin.file, origin.source):
                return True
        return not edited_versions().keys() <= self.bundle.modules.keys()

    def edited_after(self, at: float) -> list[str]:
        """Return the modules that were not sent, and that this process has imported from a later edit."""
        names = {*loaded_own_modules(), *loaded_editable_modules()} - self.bundle.modules.keys()
        files = {name: location_of(sys.modules[name]).file for name in sorted(names)}
        edited = (name for name, file in files.items() if file and modified_at(Path(file), 0.0) > at)
        return [name for name in edited if not is_recorded(files[name] or "")]

    @contextlib.contextmanager
    def importing(self, first: Sequence[str], last: Sequence[str]) -> Iterator[None]:
        """Import from the bundle in the block, with these entries around the worker's import path."""
        before = list(sys.path)
        # New processes need the directories of the modules that are not where the submitter has them.
        tops = [name for name in self.bundle.modules if "." not in name]
        sys.path[:] = dict.fromkeys(
            [*first, *filter(None, map(self._locations.root_of, tops)), *before, *last]
        )
        hooks = [each for each in sys.meta_path if type(each) is ImportHook]  # it asks the others
        sys.meta_path = [*hooks, self, *(each for each in sys.meta_path if each not in hooks)]
        try:
            yield
        finally:
            sys.meta_path = [each for each in sys.meta_path if each is not self]
            sys.path[:] = before
            sys.path_importer_cache.pop("", None)  # it stands for this job's directory
