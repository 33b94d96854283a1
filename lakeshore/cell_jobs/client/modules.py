"""Describe the user's modules as the kernel has imported them, for a cell's job and for its identity."""

from __future__ import annotations

import ast
import importlib
import os
import sys
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any

from blake3 import blake3

from lakeshore.analysis.module_source import digests_of
from lakeshore.analysis.modules import is_own, is_own_source, loaded_own_modules, namespace_of
from lakeshore.cell_jobs.client.code import Code
from lakeshore.cell_jobs.reuse.cell_identity import digest_of_repr
from lakeshore.cells.parcel import Packer
from lakeshore.cells.request import CellIdentity
from lakeshore.functions.project.module_origins import Origin, current_origin, origin_of
from lakeshore.functions.project.module_versions import source_of
from lakeshore.shipping.manifest import SentModule
from lakeshore.shipping.shipment import Shipment
from lakeshore.wire.parcel_records import Kind


@dataclass(slots=True)
class Modules:
    """The user's modules that the kernel has loaded. Create this before their state is read.

    Attributes
    ----------
    edited : list of str
        The modules whose files differ from what the kernel has imported.
    rewritten : list of str
        The same, even if only comments differ.
    """

    origins: dict[str, Origin] = field(default_factory=dict)
    edited: list[str] = field(default_factory=list)
    rewritten: list[str] = field(default_factory=list)

    @classmethod
    def of(cls, shell: Any, code: Code) -> Modules:
        """Compare the loaded modules with their files."""
        _reload_for(code, shell.user_ns)
        modules = cls()
        for name in sorted(loaded_own_modules()):
            origin = current_origin(name)
            source = source_of(sys.modules[name]) or b""
            if origin.has_older_code or digests_of(source).whole != digests_of(origin.source).whole:
                modules.edited.append(name)
            if source != origin.source:
                modules.rewritten.append(name)
            origin.was_changed = origin.was_changed or origin.has_changed()
            modules.origins[name] = origin
        return modules

    def identify(self, identity: CellIdentity, used: Collection[str], packer: Packer) -> None:
        """Add the modules to the identity of a cell whose code leads to those that are `used`."""
        identity["used_modules"] = {}
        identity["set_ups"] = {}
        others = {}
        for name, origin in self.origins.items():
            if origin.file is not None:
                identity["modules"][name] = blake3(origin.source).digest(16)
            digests = digests_of(origin.source)
            if name in used:
                identity["used_modules"][name] = digests.whole
                continue
            state = identity["variables"].pop(Kind.MODULE.name_for(name), None)
            others[name] = digest_of_repr(digests.whole, origin.outline, state and state["content"])
            if Kind.MODULE.name_for(name) in packer.refused:  # its state is not known, so it equals no other
                others[name] = os.urandom(16)
            # The job imports it too, which may set up a library.
            identity["set_ups"][name] = digests.set_up
        identity["other_modules"] = others

    def sources(self, names: Collection[str]) -> dict[str, list[Any]]:
        """Return `Cell.modules` for some modules. Each system reads paths with forward slashes."""
        return {
            name: list(SentModule(origin.file and origin.file.replace(os.sep, "/"), origin.source))
            for name, origin in self.origins.items()
            if name in names and is_own_source(sys.modules[name])
        }

    def ship(self, shipment: Shipment, identity: CellIdentity) -> None:
        """Give a shipment the versions that the kernel has imported, which `identify` has covered."""
        manifest = shipment.manifest
        has_script = any(name.endswith(".py") for name in manifest.files)  # it may import any module
        for name in manifest.modules.keys() & self.origins.keys():
            file = manifest.modules[name].file
            manifest.modules[name] = SentModule(file, self.origins[name].source)
            if file is not None and not has_script:
                identity["shipment"]["files"].pop(file, None)

    def notes(self, used: Collection[str]) -> list[str]:
        """Return sentences about the `used` modules that the job does not see as the user may expect."""
        return [
            f"the module {name} was edited after the notebook imported it, so the job used the notebook's "
            f"version. To use the edit, run `importlib.reload` or enable `%autoreload`"
            for name in self.edited
            if name in used
        ]


def _reload_for(code: Code, namespace: dict[str, Any]) -> None:
    """Reload the edited modules that a cell reloads. Its job gets the kernel's version of each module."""
    if "reload" not in code.text:
        return
    for node in ast.walk(code.tree):
        match node:
            case ast.Call(func=ast.Name(id="reload") | ast.Attribute(attr="reload"), args=[argument]):
                first, *rest = ast.unparse(argument).split(".")
                module: Any = namespace.get(first, sys.modules.get(first))
                for name in rest:
                    module = namespace_of(module).get(name)
                if is_own(module) and source_of(module) != origin_of(module.__name__).source:
                    importlib.reload(module)
