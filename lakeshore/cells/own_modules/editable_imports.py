"""Give a cell's job the notebook's version of each editable package.

Such a package stays loaded between cells, and its import may work only once in a process, as with
``logger.remove(0)``. After an edit, the worker therefore replaces the process.
"""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import linecache
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType

from lakeshore.analysis.editable import adopt, loaded_editable_modules
from lakeshore.base.text import some
from lakeshore.errors import TransportError
from lakeshore.functions.project.module_versions import Version, record_versions, recorded_versions, stamp_of
from lakeshore.shipping.job_imports import show_source
from lakeshore.shipping.manifest import SentModule
from lakeshore.tracking import accesses
from lakeshore.worker.children.outdated import OutdatedCellProcess

_reloaded_objects: dict[object, object] = {}
"""The earlier versions of reloaded functions and classes, which IPython updates at each reload."""


class _SentLoader(SourceFileLoader):
    """Loads a module as if its file had another content."""

    def __init__(self, name: str, path: str, source: bytes) -> None:
        super().__init__(name, path)
        self.source = source

    def get_data(self, path: str) -> bytes:
        return self.source if path == self.path else super().get_data(path)

    def get_code(self, fullname: str) -> CodeType:
        # Cached bytecode belongs to the file, and even misses an edit within the same second.
        return compile(self.source, self.path, "exec", dont_inherit=True)


class _SentFinder:
    """Finds a module where this machine has it, beside its data, but gives it the source that was sent."""

    def __init__(self, sent: Mapping[str, SentModule]) -> None:
        self._sent = sent

    @accesses.unobserved()
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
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
        if _content_of(file) != source:
            show_source(file, source, is_final=True)
        elif spec is not None and type(spec.loader) is not SourceFileLoader:  # such as a type checker's
            return spec
        loader = _SentLoader(name, file, bytes(source))
        return importlib.util.spec_from_file_location(name, file, loader=loader)


@contextlib.contextmanager
def importing_editable(sent: Mapping[str, SentModule], *, is_near: bool, may_leave: bool) -> Iterator[None]:
    """Import these versions of modules during the block, and the other editable ones from their files.

    Parameters
    ----------
    is_near : bool
        Whether this process has the notebook's files.
    may_leave : bool
        Whether a new process could get all that this one holds. Otherwise, edited modules are reloaded.

    Raises
    ------
    OutdatedCellProcess
        If this process has another version of a module, and `may_leave`.
    """
    versions = recorded_versions()
    outdated = [
        name for name, each in versions.items() if _is_outdated(each, sent.get(name), is_near=is_near)
    ]
    if outdated and may_leave:
        raise OutdatedCellProcess(
            f"the worker's process has an older version of {some(outdated)}. Run %lakeshore release, and "
            "then the cell again."
        )
    adopt(sent)
    started_at = time.time()
    finder = _SentFinder(sent)
    sys.meta_path.insert(0, finder)
    try:
        if outdated:
            _reload({name: versions[name] for name in outdated})
        yield
    finally:
        sys.meta_path.remove(finder)
        record_versions(list(sent))
        record_versions(loaded_editable_modules(), started_at)


def _content_of(file: str) -> bytes | None:
    try:
        return Path(file).read_bytes()
    except OSError:
        return None


def _is_outdated(version: Version, sent: SentModule | None, *, is_near: bool) -> bool:
    if sent is not None:
        return version.source != sent.source
    may_differ_from_file = is_near and isinstance(version.spec.loader, _SentLoader)
    if version.stamp == stamp_of(version.file) and not may_differ_from_file:
        return False
    return version.source is None or version.source != _content_of(version.file)


def _reload(outdated: Mapping[str, Version]) -> None:
    """Update modules in place, with their functions and instances, as ``%autoreload`` does."""
    autoreload = importlib.import_module("IPython.extensions.autoreload")
    why = "the worker's process has values that are not stored, so it cannot be replaced"
    for name, version in outdated.items():
        if not version.file.endswith(".py") or stamp_of(version.file) is None:
            sys.stderr.write(f"lakeshore: {name} keeps its old version, because {why}\n")
            continue
        linecache.cache.pop(version.file, None)
        module = sys.modules[name]
        try:
            autoreload.superreload(module, importlib.reload, _reloaded_objects)
        except Exception as error:
            module.__spec__ = version.spec  # it remains outdated
            raise TransportError(
                f"{name} was edited, and reloading it raised {type(error).__name__}. It was reloaded because "
                f"{why}. To give up these values, run %lakeshore release."
            ) from error
        sys.stderr.write(f"lakeshore: reloaded {name}, because {why}\n")
