"""The markers that are strings, such as `argparse.SUPPRESS`, whose identity a parcel keeps."""

from __future__ import annotations

from typing import Final

from lakeshore.base.integrations.features import Feature
from lakeshore.functions.markers import Place

TEXT_MARKERS: Final = Feature[Place]("functions")
"""The strings that a library or its users compare with ``is``."""
_OF_PYTHON: Final = (Place("argparse", ("SUPPRESS",)),)


def places() -> list[Place]:
    """Return the places of the markers of the loaded libraries."""
    return [*_OF_PYTHON, *TEXT_MARKERS.active()]
