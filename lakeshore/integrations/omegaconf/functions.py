"""`MISSING` is a string, which code compares with ``is``."""

from lakeshore.functions.markers import TEXT_MARKERS, Place

TEXT_MARKERS.add("omegaconf", Place("omegaconf", ("MISSING",)))
