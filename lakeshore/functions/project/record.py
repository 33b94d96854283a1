"""The format of ``fn["project"]`` in an envelope."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypedDict

from lakeshore import wire
from lakeshore.analysis.source_scan import imports_in
from lakeshore.base import caching
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source

COPY: Final = "__lakeshore_copy__"
"""In a pickle, the global that marks a module as a copy."""
WHOLE: Final = "__lakeshore_whole__"
"""The global that marks a copy as complete."""
CHANGES: Final = "__lakeshore_changes__"
"""The name of a module in the pickle that carries the changed places of the imported modules."""

Stored = bytes | str
"""Packed bytes, or the name of the content that has them."""
OpenContent = Callable[[str], memoryview]

_MOST_BUNDLES: Final = 4


class Project(TypedDict, total=False):
    """What a call gets besides its pickle.

    Attributes
    ----------
    machine, submitter : str
        Identify the submitting process.
    path : list of bytes
        Its import path, without the directories of installed packages.
    n_first : int
        How many of those entries come before the installed packages.
    at : float
        The time of the submission.
    copied : list of str
        The modules of which the pickle has a copy.
    bundle : Stored
        A `Bundle`.
    registering : list of str
        The modules to import before the call, for what they register.
    spares : Stored
        A pickle for each of the notebook's definitions that the call may look up by name.
    withheld : dict
        What those definitions lack. See `lakeshore.functions.project.withheld`.
    reads_globals : bool
        Whether it may look for them in ``globals()``, so that they cannot wait until they are asked for.
    changes : Stored
        For a function that is sent by reference, the pickle with `CHANGES`.
    python : str
        The cache tag of the interpreter that `changes` needs, or "" if any will do.
    changed : list of str
        The last names of the places in `CHANGES`.
    unsent : dict
        For each editable module, the places whose values may differ from the import, but are not in
        `CHANGES`. Only the notebook's repeated set-up calls can restore them.
    states : dict
        A digest of the changes to each module that has any.
    assigned : list of str
        The attributes that the pickled code assigns.
    written : list of str
        The imported modules that it seems to change.
    configuring : dict
        The packages that fill in the arguments of functions in the imported modules, each with those of its
        functions that the job's own functions may call.
    preloads, required_preloads : list of str
        The libraries that a process may have imported before the call, and those that it must have imported.
        See `preloads`.
    may_keep : bool
        Whether the call's code may use `run.once`, so that it gets the process with those values.
    surroundings : dict
        See `lakeshore.functions.project.surroundings`. Only the jobs of a notebook have them.
    """

    machine: str
    submitter: str
    path: list[bytes]
    n_first: int
    at: float
    copied: list[str]
    bundle: Stored
    registering: list[str]
    spares: Stored
    withheld: dict[str, list[str]]
    reads_globals: bool
    changes: Stored
    python: str
    changed: list[str]
    unsent: dict[str, list[str]]
    states: dict[str, str]
    assigned: list[str]
    written: list[str]
    configuring: dict[str, list[str]]
    preloads: list[str]
    required_preloads: list[str]
    may_keep: bool
    surroundings: Any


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
    """Return the value of a part of a project."""
    return wire.unpack(bytes(open_content(stored)) if isinstance(stored, str) else stored)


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
