"""Keep the user's modules loaded between the cells of a notebook, since live objects are of their classes."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Iterator
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from blake3 import blake3

from lakeshore.analysis.editable import is_editable
from lakeshore.analysis.modules import is_own_source, spec_of
from lakeshore.cells.own_modules.left_over import left_over
from lakeshore.functions.project import module_origins


class _Kept(NamedTuple):
    """A module, and the digest of the source that it was loaded from, or None if that is not known."""

    module: ModuleType
    digest: bytes | None


class OwnModules:
    """The user's modules that earlier cells have imported in this process."""

    def __init__(self) -> None:
        self._kept: dict[str, _Kept] = {}

    def clear(self) -> None:
        """Make the next cell import the modules again."""
        self._kept.clear()
        left_over.clear()
        module_origins.forget()

    @contextlib.contextmanager
    def restored(self) -> Iterator[bool]:
        """Load the modules for a block that is within the job's import context, which unloads them again.

        Yield True, or else False if one of them has been edited. None of them is loaded then.
        """
        started_at = time.time()
        before = set(sys.modules)
        is_current = self._restore()
        if not is_current:
            for name in self._kept.keys() - before:
                sys.modules.pop(name, None)
            self.clear()
        try:
            yield is_current
        finally:
            left_over.clear()
            for name in sys.modules.keys() - before:
                module = sys.modules[name]
                is_new = name not in self._kept or self._kept[name].module is not module
                if is_new and is_own_source(module) and not is_editable(name):
                    self._kept[name] = _Kept(module, _digest_if_older(module, started_at))

    @contextlib.contextmanager
    def between_jobs(self) -> Iterator[None]:
        """Load the modules as the last job had them, so that their objects can be pickled in the block."""
        absent = {name: kept.module for name, kept in self._kept.items() if name not in sys.modules}
        sys.modules.update(absent)
        try:
            yield
        finally:
            for name in absent:
                sys.modules.pop(name, None)

    def _restore(self) -> bool:
        for name in sorted(self._kept):  # a package precedes its modules
            kept = self._kept[name]
            if name in sys.modules:
                continue
            spec = spec_of(name)
            # A job that does not use a module is sent without its source.
            if spec is not None and _digest(spec) != kept.digest:
                return False
            if spec is None or name.rpartition(".")[0] in left_over:
                left_over.add(name)
            sys.modules[name] = kept.module
        return True


def _digest(spec: ModuleSpec) -> bytes:
    """Return the digest of a module's source. That of a namespace package is empty."""
    read = getattr(spec.loader, "get_data", None)
    if read is None or spec.origin is None:
        return b""
    try:
        return blake3(read(spec.origin)).digest(16)
    except OSError:
        return b""


def _digest_if_older(module: ModuleType, moment: float) -> bytes | None:
    """Return the digest of a module's source, unless its file may have been edited since it was imported."""
    spec = vars(module).get("__spec__")
    if spec is None:
        return None
    with contextlib.suppress(OSError, TypeError):  # its source was sent with the job
        if Path(spec.origin).stat().st_mtime >= moment:
            return None
    return _digest(spec)
