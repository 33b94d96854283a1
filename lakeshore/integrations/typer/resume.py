"""Let snapshots enter the commands of an application, and the function of `typer.run`."""

from __future__ import annotations

from lakeshore.cells.resume.entries.features import WRAPPERS, Wrappers

WRAPPERS.add("typer", Wrappers(launchers=["run"], commands=["__call__"]))
