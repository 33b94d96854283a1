"""Finds the user's cached functions whose results the notebook has changed in place.

After ``settings().lr = 0.1``, the notebook's ``settings()`` returns the changed object, but a job computes a
new one. A cache cannot be filled from outside, and nothing records a result when it enters the cache. The
function is therefore named if the notebook's code shows such a change.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from typing import Any, Final

from lakeshore.analysis.caches import results_in
from lakeshore.analysis.modules import is_users_definition, namespace_of
from lakeshore.analysis.parts import CACHED_FUNCTION, attributes_of_class
from lakeshore.base.text import some
from lakeshore.functions.project import unobserved
from lakeshore.functions.project.guesses import can_change
from lakeshore.functions.project.mentions import parts_of
from lakeshore.functions.project.module_origins import origin_of, recorded_origins

_MOST_NAMED: Final = 20


def changed_in(name: str) -> list[str]:
    """Return the full names of such functions in a loaded module that `is_own`."""
    origin = origin_of(name)
    if b"cache" not in origin.source:  # this spares most modules the search
        return []
    return changed_among(place.value for place in origin.places())


def changed_among(values: Iterable[Any]) -> list[str]:
    """Return the full names of such functions among some values, and in the classes among them."""
    found = list({id(each): each for each in values}.values())
    classes = [each for each in found if issubclass(type(each), type)]
    found += [member for each in classes for member in list(attributes_of_class(each).values())]
    functions = (each.__func__ if type(each) in (staticmethod, classmethod) else each for each in found)
    changed = filter(_seems_changed, filter(_is_users_cached_function, functions))
    return [f"{each.__module__}.{each.__qualname__}".removeprefix("__main__.") for each in changed]


def _is_users_cached_function(value: object) -> bool:
    return type(value) is CACHED_FUNCTION and "__qualname__" in vars(value) and is_users_definition(value)


def _seems_changed(function: Any) -> bool:
    mutable = list(filter(can_change, results_in(function)))
    if not mutable:
        return False
    uses = unobserved.uses_so_far(each.source for each in list(recorded_origins().values()))
    if function.__qualname__.rpartition(".")[2] in uses.modified:
        return True
    variables = namespace_of(sys.modules.get("__main__"))
    modified = {id(variables[each]) for each in uses.modified & variables.keys()}
    return any(id(part) in modified and can_change(part) for part in parts_of(mutable))


def is_called_in(sources: Iterable[bytes], full_name: str) -> bool:
    """Return whether any source calls a function, rather than only defining or importing it."""
    call = re.compile(rb"(?<!def )\b%s\(" % re.escape(full_name.rpartition(".")[2].encode()))
    return any(map(call.search, sources))


def note_for(names: Iterable[str]) -> str:
    """Return the sentences that tell the user about these functions."""
    listed = some(sorted(names), _MOST_NAMED)
    return (
        f"the job lacks any changes that you have made to the cached results of {listed}, because a cache is "
        "not sent. Make the changes in the job's code too, or keep the objects in global variables"
    )
