"""Let snapshots enter the function of `absl.app.run`."""

from __future__ import annotations

from lakeshore.cells.resume.entries.features import WRAPPERS, Wrappers

WRAPPERS.add("absl", Wrappers(launchers=["run"]))
