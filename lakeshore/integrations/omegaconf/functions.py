"""`MISSING` is a string, which code compares with ``is``."""

from lakeshore.functions.marker_texts import TEXT_MARKERS
from lakeshore.functions.markers import Place

TEXT_MARKERS.add("omegaconf", Place("omegaconf", ("MISSING",)))
