"""Find the variables that still refer to an object after a job's version has replaced it."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells.ending import variables_in
from lakeshore.notebook.run.notes import listed

_MOST_SEARCHED: Final = 100_000
"""The maximum number of objects per variable that are searched for a replaced object."""
_CODE: Final = (ModuleType, type, FunctionType)


def old_holders(
    objects: list[Any], namespace: dict[str, Any], why: str = "could not be updated in place"
) -> list[str]:
    """Return a note that names the variables that still refer to one of these replaced objects, if any."""
    if not objects:
        return []
    wanted = set(map(id, objects))
    names = []
    for name, value in variables_in(namespace).items():
        is_history = name.startswith("_") or name in ("In", "Out")
        if not is_history and any(id(obj) in wanted for obj in parts_of([value])):
            names.append(name)
    if not names:
        return []
    verb = "holds" if len(names) == 1 else "hold"
    return [f"{listed(names)} still {verb} the old object, which {why}"]


def parts_of(values: list[Any]) -> Iterator[Any]:
    """Yield values and the objects in them, but no code and no modules, which lead to everything."""
    seen: set[int] = set()
    todo = list(values)
    while todo and len(seen) < _MOST_SEARCHED:
        obj = todo.pop()
        kind = type(obj)
        if id(obj) in seen or kind in ATOMS or issubclass(kind, _CODE):
            continue
        seen.add(id(obj))
        yield obj
        todo += gc.get_referents(obj)
        # The garbage collector does not know the array that a view belongs to.
        if kind.__module__ == "numpy":
            todo.append(getattr(obj, "base", None))
