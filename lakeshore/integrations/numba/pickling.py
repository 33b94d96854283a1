"""Save a function with the globals that it would use. Numba reads them when it compiles the function."""

from __future__ import annotations

import functools
from types import FunctionType
from typing import Any

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.pickling.reducers import REDUCERS, Pickler


def _reduce(dispatcher: Any, pickler: Pickler) -> Any:
    function = dispatcher.py_func
    if pickler.table.refine is None or function.__globals__ is not pickler.table.namespace:
        return None
    state = dispatcher._reduce_states()
    used: dict[str, Any] = {}
    for compiled in dispatcher.overloads.values():
        for block in getattr(compiled.type_annotation, "blocks", {}).values():
            values: list[Any] = [getattr(statement, "value", None) for statement in block.body]
            used |= {each.name: each.value for each in values if type(each).__name__ == "Global"}
    if any(function.__globals__.get(name, value) is not value for name, value in used.items()):
        names = function.__globals__ | used
        state["py_func"] = FunctionType(
            function.__code__, names, None, function.__defaults__, function.__closure__
        )
    elif dispatcher.overloads:
        return None  # its own pickle has the present values
    return functools.partial(dispatcher._rebuild, **state), ()


_NEEDS = Needs("save the globals of a function", attributes=["_reduce_states", "_rebuild", "type_annotation"])
REDUCERS.add("numba.core.registry:CPUDispatcher", _reduce, _NEEDS)
