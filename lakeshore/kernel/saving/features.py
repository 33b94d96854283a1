"""What integrations add to the saves of a kernel."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations.features import Feature
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resume.aspects import Aspect
from lakeshore.wire.parcel_records import Kind


class GradientMode(NamedTuple):
    """Reads and sets whether a library records gradients."""

    read: Callable[[], bool]
    write: Callable[[bool], object]


GRADIENT_MODES: Final = Feature[GradientMode]("saving")
"""The mode returns to what it was before a cell, if that cell does not resume."""
LEAN_REDUCERS: Final = Feature[Callable[[Any, Table, dict[Any, Any]], Any]]("saving")
"""By class, a function that reduces a large object without copying its data, or returns None.

It also gets the save's table, and a dict that lasts for the save. It announces any copy with `passes.step`.
"""
SCALARS: Final = Feature[bool]("saving")
"""The classes of immutable items of arrays that the standard `pickle` saves exactly."""
SINGLETONS: Final = Feature[bool]("saving")
"""The classes of immutable objects that unrelated values share."""
DISPLAY_CLASSES: Final = Feature[Callable[[], type]]("saving")
"""Returns a class whose display methods its library replaces. A save has those of only the first class."""
DEFAULT_DATABASES: Final = Feature[type[Aspect]]("saving")
"""The data that a library holds outside of all variables. If it cannot be saved, a cell still resumes."""


def default_databases() -> dict[str, str]:
    """Return what messages call each of the `DEFAULT_DATABASES`, by the name of its value in a save."""
    return {Kind.CELL.name_for(kind.__name__): str(kind.SUBJECT) for kind in DEFAULT_DATABASES.declared()}
