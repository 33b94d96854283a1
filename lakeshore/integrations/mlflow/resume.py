"""Continue the run of MLflow in a resumed cell."""

from __future__ import annotations

from typing import Any

from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.process.trackers import TRACKERS, Connection, Run, Tracker


def _active(mlflow: Any) -> Run | None:
    run = mlflow.active_run()
    if run is None:
        return None
    uri = mlflow.get_tracking_uri()
    if "@" in uri or "mlflow.parentRunId" in run.data.tags:
        raise Obstacle(
            "the cell has a run of MLflow that is nested, or whose tracking URI has a password. Use "
            "`run.checkpoint`, and continue it with `mlflow.start_run(run_id=...)`"
        )
    return {"uri": uri, "experiment_id": run.info.experiment_id, "run_id": run.info.run_id}


def _resume(mlflow: Any, run: Run) -> None:
    mlflow.set_tracking_uri(run["uri"])
    mlflow.set_experiment(experiment_id=run["experiment_id"])
    mlflow.start_run(run_id=run["run_id"])  # https://mlflow.org/docs/latest/python_api/mlflow.html


def _reduce(mlflow: Any, obj: object) -> Rebuild | None:
    return Rebuild(mlflow.active_run, ()) if obj is mlflow.active_run() else None


TRACKERS.add(
    "mlflow", Connection("mlflow", lambda mlflow: mlflow.active_run(), Tracker(_active, _resume, _reduce))
)
