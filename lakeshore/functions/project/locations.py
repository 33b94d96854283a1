"""Decides which path a module has on the worker, and so where the job finds its package's data."""

from __future__ import annotations

import contextlib
import os
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from lakeshore.analysis.modules import find_source, is_installed_package
from lakeshore.base import homes
from lakeshore.functions.project.bundle import Bundle
from lakeshore.planes.place import short_id
from lakeshore.shipping.job_imports import is_sent
from lakeshore.shipping.moved_paths import moved

if TYPE_CHECKING:
    from lakeshore.shipping.git_trees.mount import Mount


class Locations:
    """The paths of one job's modules. `mount` is the git tree that was sent with the job."""

    def __init__(self, bundle: Bundle, mount: Mount | None) -> None:
        self._bundle = bundle
        self._mount = mount
        self._move = moved.get()
        self._roots: dict[str, str | None] = {}

    def file_of(self, name: str, file: str) -> str:
        """Return the path of a module that the submitter has in `file`."""
        root = self.root_of(name.partition(".")[0])
        if root is not None:
            return str(Path(root, _below_root(name, file)))
        if self._move is not None:
            file = str(Path(self._move.new, os.path.relpath(file, self._move.old)))
        return os.path.normpath(file)

    def root_of(self, top: str) -> str | None:
        """Return the import root of a package, or None if the package is where the submitter has it."""
        if top not in self._roots:
            self._roots[top] = self._find_root(top)
        return self._roots[top]

    def _find_root(self, top: str) -> str | None:
        module = self._bundle.modules.get(top)
        if module is None:
            return None
        for root in self._mount.paths if self._mount is not None else ():
            if os.access(Path(root, top if module.is_package else f"{top}.py"), os.F_OK):
                return root
        is_hosted = self._move is not None
        if (is_sent(top) or not module.is_editable) if is_hosted else self._is_here(top):
            return None
        installed = find_source(top) if module.is_editable and is_installed_package(top) else None
        if installed is not None and (is_hosted or not self._bundle.data):
            return str(Path(installed).parents[module.is_package])
        with contextlib.suppress(OSError):  # only package data and new processes need the files
            return str(_unpacked(self._bundle))
        return None

    def _is_here(self, top: str) -> bool:
        module = self._bundle.modules[top]
        folder = module.file.rpartition("/")[0]
        data = next((name for name in self._bundle.data if name.startswith(f"{top}/")), top)
        return os.access(folder + data.removeprefix(top), os.R_OK)


def _below_root(name: str, file: str) -> str:
    stem = name.replace(".", "/")
    return f"{stem}/__init__.py" if file.endswith("__init__.py") else f"{stem}.py"


def _unpacked(bundle: Bundle) -> Path:
    """Return a directory with the files of a bundle."""
    target = homes.private("modules") / short_id(bundle.content_name)
    if target.is_dir():
        return target
    files = bundle.data | {_below_root(name, each.file): each.source for name, each in bundle.modules.items()}
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
        top = Path(scratch, "modules")
        top.mkdir(mode=0o700)
        for name, data in files.items():
            (top / name).parent.mkdir(parents=True, exist_ok=True)
            (top / name).write_bytes(data)
        with contextlib.suppress(OSError):  # another job has just done the same
            top.rename(target)
    return target
