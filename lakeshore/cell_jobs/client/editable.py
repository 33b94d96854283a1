"""Describe the editable packages that a cell uses, for its job and for its identity."""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from lakeshore.analysis.editable import is_editable, version_of
from lakeshore.analysis.module_source import digests_of, modules_imported
from lakeshore.analysis.modules import find_in, find_own, is_own, location_of
from lakeshore.analysis.parsing import compile_source
from lakeshore.cells.request import Cell
from lakeshore.functions.project.module_origins import Origin
from lakeshore.functions.project.module_versions import edited_versions
from lakeshore.shipping.manifest import SentModule


class EditableUse:
    """The editable code to which some modules lead by their imports, whether the kernel has loaded it or not.

    Attributes
    ----------
    used : dict
        The modules of the user's own editable packages.
    plain : dict
        The user's other modules among them, such as those beside the notebook.
    libraries : set of str
        The other editable packages, which are too large to send.
    """

    def __init__(self, names: Collection[str], origins: Mapping[str, Origin]) -> None:
        self.used: dict[str, SentModule] = {}
        self.plain: dict[str, SentModule] = {}
        self.libraries: set[str] = set()
        self._origins = origins
        self._folders: dict[str, tuple[str, ...]] = {}
        self._editable: set[str] = set()
        self._waiting = list(names)
        while self._waiting:
            self._add(self._waiting.pop())

    def _add(self, name: str) -> None:
        if name in self._folders or not name:
            return
        self._folders[name] = ()
        parent, _, leaf = name.rpartition(".")
        self._add(parent)
        if parent in self._editable if parent else is_editable(name):
            self._editable.add(name)
        if name in self._origins:
            origin = self._origins[name]
            self._folders[name] = location_of(sys.modules[name]).folders
            self._use(name, origin.file, origin.source)
            self._waiting += origin.imports
            return
        location = find_in(self._folders[parent], leaf) if parent else find_own(name)
        if location is not None and name not in sys.modules:
            self._folders[name] = location.folders
            self._read(name, location.file, package=name if location.folders else parent)
        elif not parent and name in self._editable:
            self.libraries.add(name)

    def _read(self, name: str, file: str | None, package: str) -> None:
        try:
            source = Path(file).read_bytes() if file and file.endswith(".py") else b""
        except OSError:  # the job reports the missing module
            return
        self._use(name, file, source)
        code = compile_source(source)
        if code is not None:
            self._waiting += modules_imported(code, package)

    def _use(self, name: str, file: str | None, source: bytes) -> None:
        if file is None or file.endswith(".py"):
            (self.used if name in self._editable else self.plain)[name] = SentModule(file, source)

    def add_to(self, cell: Cell, loaded: Mapping[str, list[Any]]) -> None:
        """Give a cell these modules, and the `loaded` ones that its job may import without using them."""
        versions = {name: version_of(name) for name in self.libraries}
        sent = dict(self.used)
        for name, edited in edited_versions().items():
            if not is_own(sys.modules[name]):
                sent[name] = SentModule(edited.file, edited.source or b"")
        digests = versions | {name: digests_of(each.source).whole for name, each in self.used.items()}
        for name in sorted(sent.keys() - self.used.keys()):
            package = name.partition(".")[0]
            if package in versions:
                digests[package] += digests_of(sent[name].source).whole
        cell["identity"]["editable"] = digests
        cell["editable_libraries"] = versions
        cell["editable"] = dict(loaded)
        for name, (file, source) in sent.items():
            cell["editable"][name] = [file and file.replace(os.sep, "/"), source]
