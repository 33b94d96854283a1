"""An experiment of Comet prevents snapshots."""

from lakeshore.cells.resume.process.trackers import TRACKERS, Connection

TRACKERS.add("comet_ml", Connection("comet_ml", lambda comet: comet.get_running_experiment()))
