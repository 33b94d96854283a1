"""A task of ClearML prevents snapshots."""

from lakeshore.cells.resume.process.trackers import TRACKERS, Connection

TRACKERS.add("clearml", Connection("clearml", lambda clearml: clearml.Task.current_task()))
