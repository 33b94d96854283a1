"""The name by which files and processes on this machine refer to a store."""

from __future__ import annotations

import os

from lakeshore import settings
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.place import short_id


def store_of(plane: Plane) -> str:
    """Return a name of the plane's store. The copy of a store has the same job ids, but another name."""
    own = capabilities(plane)
    variables = own.variables()
    place = own.path or settings.without_password(variables.get("LAKESHORE_URL", ""))
    return short_id(str(place or (os.getpid(), id(plane))), variables.get("LAKESHORE_NAMESPACE", ""))
