"""Import the submitter's version of a module of an installed package."""

from __future__ import annotations

import importlib
import importlib.util
import sys
import time
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType

from lakeshore.base.posix import read_file
from lakeshore.shipping.job_imports import show_source
from lakeshore.shipping.manifest import SentModule
from lakeshore.shipping.moved_values import moved_code
from lakeshore.tracking import accesses


class SentLoader(SourceFileLoader):
    """Loads a module as if its file had another content."""

    def __init__(self, name: str, path: str, source: bytes) -> None:
        super().__init__(name, path)
        self.source = source

    def get_data(self, path: str) -> bytes:
        """Return the source that was sent, or the content of another file."""
        return self.source if path == self.path else super().get_data(path)

    def get_code(self, fullname: str) -> CodeType:
        """Compile the source. Cached bytecode belongs to the file, and may even miss a quick edit."""
        return moved_code(compile(self.source, self.path, "exec", dont_inherit=True))


class SentFinder:
    """Finds a module where this machine has it, beside its data, but gives it the source that was sent."""

    def __init__(self, sent: Mapping[str, SentModule]) -> None:
        self._sent = sent
        self._started_at = time.time()

    @accesses.unobserved()
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return how to import a module that was sent. A `target` is being reloaded."""
        if name not in self._sent:
            return None
        file, source = self._sent[name]
        others = [
            each for each in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(each, "find_spec")
        ]
        spec = next(filter(None, (each.find_spec(name, path, target) for each in others)), None)
        if file is None:
            return spec or ModuleSpec(name, None, is_package=True)
        if spec is not None and spec.origin is not None and Path(spec.origin).name == Path(file).name:
            file = spec.origin
        if read_file(file) != source:
            if self._was_written_meanwhile(file):
                if target is not None:
                    return spec
                sys.stderr.write(
                    f"lakeshore: the module {name} was edited during the job, which uses the version from "
                    "its submission. To use the edit, call `importlib.reload`\n"
                )
            show_source(file, source, is_final=True)
        elif spec is not None and type(spec.loader) is not SourceFileLoader:  # such as a type checker's
            return spec
        loader = SentLoader(name, file, bytes(source))
        return importlib.util.spec_from_file_location(name, file, loader=loader)

    def _was_written_meanwhile(self, file: str) -> bool:
        try:
            return Path(file).stat().st_mtime >= self._started_at
        except OSError:
            return False
