"""Record which variables a cell looks up among the unsent ones, and which inputs its code shows.

Libraries read the cell's globals as a plain dict, so the dict itself must report the lookup. A dict compares
a name with every key of the same hash that it passes. For each watched name, the namespace therefore gets a
key with that name's hash, which records the comparison and never matches.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import re
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from types import CodeType, ModuleType
from typing import Any, Final

from lakeshore.analysis import bytecode, modules
from lakeshore.analysis.object_graph import is_text, reachable
from lakeshore.cells.ending import variables_in
from lakeshore.cells.request import Cell, Lookups
from lakeshore.shipping.own_folders.paths import in_tree, own_path
from lakeshore.tracking.accesses import LONGEST_PATH
from lakeshore.tracking.places import Places

_MOST_OBJECTS: Final = 3000
_PARENT: Final = re.compile(r"\b(cwd|getcwd|resolve|absolute)\(\)\.parent|\bpardir\b|dirname\(os\.getcwd")
"""Code that leaves the project without naming the directory above it."""


class _Key(str):
    """A key with the hash of a name. Its own text is a special name, which listings of variables omit."""

    __slots__ = ("name", "note")
    name: str
    note: Callable[[str], None]

    def __hash__(self) -> int:
        return hash(self.name)

    def __reduce__(self) -> tuple[Any, ...]:
        return str, (str.__str__(self),)


class _Tripwire(_Key):
    """A key that reports the first lookup of its name."""

    __slots__ = ()
    __hash__ = _Key.__hash__

    def __eq__(self, other: object) -> bool:
        if type(other) is str and other == self.name:
            caller = sys._getframe(1).f_globals.get("__name__")
            if not str(caller).startswith("lakeshore.cells."):  # a snapshot looks at every variable
                self.note(self.name)
                # Further lookups run no Python code. Removing the key would break a loop over the dict.
                self.__class__ = _Key  # type: ignore[assignment]
        return self is other


class LookupWatch:
    """The lookups of one attempt of a cell."""

    def __init__(self, lookups: Lookups | None, namespace: dict[str, Any]) -> None:
        lookups = lookups or Lookups(spare=[], unsent=[], are_likely=False)
        self._lookups = lookups
        self._namespace = namespace
        self._indexes = {name: n for n, name in enumerate([*lookups["spare"], *lookups["unsent"]])}
        # Forked processes, such as the workers of a `DataLoader`, share this memory.
        self._flags = mmap.mmap(-1, len(self._indexes) + 1)

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Record the lookups in the block."""
        namespace = self._namespace
        # Python finds globals more slowly in a dict with such keys, so other cells only watch `__main__`.
        wires = [self._add_wire(name) for name in self._indexes] if self._lookups["are_likely"] else []
        namespace["__getattr__"] = self._missing_attribute
        try:
            yield
        finally:
            for key in ("__getattr__", *wires):
                namespace.pop(key, None)

    def _add_wire(self, name: str) -> _Tripwire:
        wire = _Tripwire(f"__lakeshore_{name}__")
        wire.name = name
        wire.note = self._note
        namespace = self._namespace
        # A lookup stops at the variable itself, so the wire must be inserted before it.
        variable = {name: namespace.pop(name)} if name in namespace else {}
        namespace[wire] = None
        namespace.update(variable)
        return wire

    def _missing_attribute(self, name: str) -> Any:
        __tracebackhide__ = True
        if name in self._indexes:
            self._note(name)
        raise AttributeError(f"module '__main__' has no attribute {name!r}")

    def _note(self, name: str) -> None:
        self._flags[self._indexes[name]] = 1

    @property
    def unused(self) -> list[str]:
        """The spare variables that the cell has not looked up."""
        return [name for name in self._lookups["spare"] if not self._flags[self._indexes[name]]]

    @property
    def missed(self) -> list[str]:
        """The variables that the cell has looked up in vain. An assignment is a lookup too."""
        found = (name for name in self._lookups["unsent"] if self._flags[self._indexes[name]])
        return [name for name in found if name not in self._namespace]


@dataclass(slots=True)
class InferredInputs:
    """The result of `infer_inputs`.

    Attributes
    ----------
    texts : set of str
        The strings and paths in the variables.
    """

    places: Places
    texts: set[str] = field(default_factory=set)


def infer_inputs(cell: Cell, namespace: dict[str, Any]) -> InferredInputs:
    """Search a cell's strings, and the start of its variables, functions and modules."""
    of_store = cell.get("own_files", ())
    inferred = InferredInputs(Places(os.getcwd(), (*of_store, *map(in_tree, of_store))))  # noqa: PTH109 - a string is needed
    inferred.places.add(map(own_path, cell["texts"]))
    texts = inferred.texts = {os.pardir} if _PARENT.search(cell["code"]) else set()
    variables = variables_in(namespace)
    variables.pop("_dh", None)  # IPython's history of directories, which would add the project's parent
    for value in islice(reachable(variables.values()), _MOST_OBJECTS):
        if is_text(value):
            texts.add(str(value))
        elif type(value) is CodeType:
            texts |= bytecode.string_literals(value)
        elif issubclass(type(value), ModuleType) and modules.is_own(value):
            names = modules.namespace_of(value)
            texts.update(
                str(names[name]) for name in list(names) if name[:2] != "__" and is_text(names[name])
            )
    # Most of these are data, such as the names of images, so only their directories are looked up.
    inferred.places.add_folders(sorted(own_path(text) for text in texts if len(text) < LONGEST_PATH))
    return inferred
