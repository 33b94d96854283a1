"""The sources of the user's modules that are stored with a call."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from lakeshore import wire
from lakeshore.analysis.source_scan import imports_in
from lakeshore.base import caching
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source

Stored = bytes | str
"""Packed bytes, or the name of the content that has them."""
OpenContent = Callable[[str], memoryview]

_MOST_BUNDLES: Final = 4


class ModuleSource(NamedTuple):
    """One version of a module.

    Attributes
    ----------
    file : str
        The path, with forward slashes. A namespace package has that of a missing ``__init__.py``.
    mark : str
        A digest of the constants that the submitter's import has computed, or "" if it has not imported it.
    """

    file: str
    source: bytes
    mark: str = ""
    is_editable: bool = False

    @property
    def is_package(self) -> bool:
        """Whether the module can have submodules."""
        return self.file.endswith("/__init__.py")

    def imports(self, name: str) -> frozenset[str]:
        """Return everything that the module `name` may import."""
        return imports_in(self.source, name if self.is_package else name.rpartition(".")[0])


@dataclass(eq=False)
class Bundle:
    """The sources that a job may import.

    Attributes
    ----------
    needed : frozenset of str
        The modules that its import statements lead to. It reaches the others only by computed names.
    data : dict
        The other files of its packages, by their paths below an import root.
    """

    modules: dict[str, ModuleSource] = field(default_factory=dict)
    needed: frozenset[str] = frozenset()
    data: dict[str, bytes] = field(default_factory=dict)

    @functools.cached_property
    def packed(self) -> bytes:
        """The stored form."""
        modules = {name: [os.fsencode(file), *rest] for name, (file, *rest) in sorted(self.modules.items())}
        return wire.pack({"modules": modules, "needed": sorted(self.needed), "data": self.data})

    @functools.cached_property
    def content_name(self) -> str:
        """The name under which a plane stores `packed`."""
        return name_of(Source.of(self.packed))


NO_BUNDLE: Final = Bundle()
_bundles: dict[Stored, Bundle] = {}


def read(stored: Stored, open_content: OpenContent) -> Any:
    """Return the value of a part of a call."""
    return wire.unpack(bytes(open_content(stored)) if isinstance(stored, str) else stored, open_content)


def bundle_in(stored: Stored | None, open_content: OpenContent) -> Bundle:
    """Return a job's bundle. The jobs of a sweep get the same object."""
    if stored is None:
        return NO_BUNDLE
    known = _bundles.get(stored)
    if known is not None:
        return known
    table = read(stored, open_content)
    modules = {
        name: ModuleSource(os.fsdecode(file), *rest) for name, (file, *rest) in table["modules"].items()
    }
    bundle = Bundle(modules, frozenset(table["needed"]), table["data"])
    return caching.remember(_bundles, stored, bundle, most=_MOST_BUNDLES)
