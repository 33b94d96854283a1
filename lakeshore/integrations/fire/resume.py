"""Let snapshots enter the component of `fire.Fire`."""

from __future__ import annotations

from lakeshore.cells.resume.entries.features import WRAPPERS, Wrappers

WRAPPERS.add("fire", Wrappers(launchers=["Fire"]))
