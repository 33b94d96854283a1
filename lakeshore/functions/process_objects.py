"""Sends the objects that stand for a process, such as `os.environ`, as those of the job's process.

A copy of such an object would have no effect on the job, and that of the environment would store credentials.
Only a notebook's job gets the submitter's variables and settings in another way, so other calls keep their
copies. The pickle names nothing of ours, so all releases load it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from contextvars import ContextVar
from typing import Any, Final

from lakeshore.base.integrations.features import Feature
from lakeshore.functions.markers import Deferred, Place

PROCESS_OBJECTS: Final = Feature[Place]("functions")
"""The places of the objects in which libraries keep the settings of a process, by the object's class."""
GENERATORS: Final = Feature[Place]("functions")
"""The places of global random generators, by class. Functions such as `random.shuffle` are their methods."""

_GENERATOR_OF_PYTHON: Final = Place("random", ("_inst",))
_OF_PYTHON: Final = (
    *(Place("os", (name,)) for name in ("environ", "environb")),
    *(Place("sys", (name,)) for name in ("modules", "path", "meta_path", "path_hooks")),
)

of_call: Final[ContextVar[dict[int, Place | None] | None]] = ContextVar("lakeshore_of_call", default=None)
"""The result of `places_for` while a notebook's call is being pickled."""


def places_for(arguments: Iterable[object]) -> dict[int, Place | None]:
    """Return places by `id`. An argument has none, since the caller passes it for its present contents."""
    own = {id(value): place for place in _OF_PYTHON if (value := place.read()) is not None}
    return own | dict.fromkeys(map(id, arguments))


def reduce(obj: object) -> tuple[Any, ...] | None:
    """Return the reduction of an object to its name if the job must use its own, and otherwise None."""
    places = of_call.get()
    if places is None:
        return None
    place = places[id(obj)] if id(obj) in places else PROCESS_OBJECTS.for_class(type(obj))
    return _by_name(obj, place) or reduce_generator(obj)


def reduce_generator(obj: object) -> tuple[Any, ...] | None:
    """Return the reduction of a global random generator to its name, or None for any other object."""
    return _by_name(obj, generator_of(type(obj)))


def generator_of(kind: type) -> Place | None:
    """Return the place of the global random generator that may have a class."""
    return _GENERATOR_OF_PYTHON if getattr(kind, "__module__", "") == "random" else GENERATORS.for_class(kind)


def _by_name(obj: object, place: Place | None) -> tuple[Any, ...] | None:
    if place is None or place.read() is not obj:
        return None
    return getattr, (sys.modules[place.module], *place.steps)


def replace_among(names: dict[str, Any]) -> None:
    """Replace the lists and dicts among some globals, since a pickler asks for no reduction of those."""
    for name, value in names.items():
        if type(value) in (list, dict) and (reduced := reduce(value)) is not None:
            names[name] = Deferred(*reduced)


def has_credentials() -> bool:
    """Return whether a copy of the environment may contain a credential."""
    from lakeshore.base.credentials import is_possible_credential  # its patterns would delay each child

    return any(is_possible_credential(name, value) for name, value in os.environ.items())
