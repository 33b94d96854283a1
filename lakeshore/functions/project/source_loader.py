"""Imports a module from a given source, whatever its file has now."""

from __future__ import annotations

import importlib.util
import os
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import CodeType

from lakeshore.base.posix import read_file
from lakeshore.functions.project.import_path import stamp_of
from lakeshore.shipping.moved_values import moved_code


class PinnedLoader(SourceFileLoader):
    """The loader of one version of a module."""

    def __init__(self, name: str, path: str, source: bytes) -> None:
        super().__init__(name, path)
        self.source = source

    def is_current(self) -> bool:
        """Return whether the file has this version."""
        return read_file(self.path) == self.source

    def get_data(self, path: str) -> bytes:
        """Return the source, or the content of another file."""
        return self.source if path == self.path else super().get_data(path)

    def get_code(self, fullname: str) -> CodeType:
        """Return the compiled source, with the paths of the job's host."""
        code = super().get_code(fullname) if self._has_bytecode() else None
        return moved_code(code or self.source_to_code(self.source, self.path))

    def _has_bytecode(self) -> bool:
        """Return whether the cached bytecode is newer than the file. Python compares only whole seconds."""
        of_source = stamp_of(self.path)
        of_cache = stamp_of(importlib.util.cache_from_source(self.path))
        if of_source is None or of_cache is None:
            return False
        edited_ns = max(of_source.portable.modified_ns, of_source.changed_ns)
        return of_cache.portable.modified_ns > edited_ns and self.is_current()


def spec_for(loader: SourceFileLoader) -> ModuleSpec:
    """Return the spec of a loader's module, without touching its file."""
    spec = ModuleSpec(loader.name, loader, origin=loader.path)
    spec.has_location = True
    folder, file = os.path.split(loader.path)
    if file == "__init__.py":
        spec.submodule_search_locations = [folder]
    return spec
