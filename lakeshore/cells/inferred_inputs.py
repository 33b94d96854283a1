"""What a cell's code and variables show about the inputs that its job cannot be observed to use."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from itertools import islice
from types import CodeType, ModuleType
from typing import Any, Final

from lakeshore.analysis import bytecode, modules
from lakeshore.analysis.object_graph import is_text, reachable
from lakeshore.cells.ending import variables_in
from lakeshore.cells.request import Cell
from lakeshore.shipping.own_folders.paths import in_tree, own_path
from lakeshore.tracking.accesses import LONGEST_PATH
from lakeshore.tracking.places import Places

_MOST_OBJECTS: Final = 3000
_PARENT: Final = re.compile(r"\b(cwd|getcwd|resolve|absolute)\(\)\.parent|\bpardir\b|dirname\(os\.getcwd")
"""Code that leaves the project without naming the directory above it."""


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
