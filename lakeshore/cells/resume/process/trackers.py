"""Continue the run of an experiment tracker that the cell uses, or refuse to save the cell."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from lakeshore.cells.resume.aspects import Aspect, Rebuild
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.cells.resume.process.user_code import UserCode, ignoring_errors
from lakeshore.integrations import libraries

_Run = dict[str, Any]
"""The arguments that continue a run. They contain no credentials."""


class _Tracker(NamedTuple):
    """Functions that take the tracker's module. `active` returns None if there is no run."""

    active: Callable[[Any], _Run | None]
    resume: Callable[[Any, _Run], object]


def _active_wandb(wandb: Any) -> _Run | None:
    run = wandb.run
    if run is None:
        return None
    mode = run.settings.mode
    return {"id": run.id, "project": run.project or None, "entity": run.entity or None, "mode": mode}


def _resume_wandb(wandb: Any, run: _Run) -> None:
    wandb.init(**run, resume="allow")  # https://docs.wandb.ai/guides/runs/resuming/


def _active_mlflow(mlflow: Any) -> _Run | None:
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


def _resume_mlflow(mlflow: Any, run: _Run) -> None:
    mlflow.set_tracking_uri(run["uri"])
    mlflow.set_experiment(experiment_id=run["experiment_id"])
    mlflow.start_run(run_id=run["run_id"])  # https://mlflow.org/docs/latest/python_api/mlflow.html


_TRACKERS: Final[Mapping[str, _Tracker]] = {
    "wandb": _Tracker(_active_wandb, _resume_wandb),
    "mlflow": _Tracker(_active_mlflow, _resume_mlflow),
}
_UNSUPPORTED: Final[Mapping[str, Callable[[Any], object]]] = {
    "comet_ml": lambda comet: comet.get_running_experiment(),
    "clearml": lambda clearml: clearml.Task.current_task(),
    "torch.distributed": lambda distributed: distributed.is_initialized(),
}
"""For each library, whether it has a connection that needs no variable. A run of Neptune has a variable."""


class Trackers(Aspect):
    """The active runs of Weights & Biases and MLflow. A run that only a trainer uses is the trainer's."""

    def objects(self) -> dict[str, Any] | None:
        """Return the configuration of the run of Weights & Biases, from which cells read hyperparameters."""
        for name, is_active in _UNSUPPORTED.items():
            if _holds(is_active, libraries.loaded(name)):
                raise Obstacle(
                    f"the cell is connected through `{name}`, which cannot be saved. Use `run.checkpoint`"
                )
        if "wandb" not in self.facts():
            return None
        return dict(sys.modules["wandb"].config.as_dict())

    def reduce(self, obj: Any) -> Rebuild | None:
        """Refer to the active runs, which are continued before the variables are loaded."""
        package = str(type(obj).__module__).partition(".")[0]
        if package == "wandb":
            wandb = sys.modules["wandb"]
            for name in ("run", "config", "summary"):
                if wandb.run is not None and obj is getattr(wandb, name):
                    return Rebuild(getattr, (wandb, name))
        if package == "mlflow" and obj is sys.modules["mlflow"].active_run():
            return Rebuild(sys.modules["mlflow"].active_run, ())
        return None

    def facts(self) -> dict[str, _Run]:
        """Return the active run of each tracker that the user's code names."""
        runs = {}
        for name, tracker in _TRACKERS.items():
            module = libraries.loaded(name)
            if module is None or not self._is_used(module):
                continue
            run = tracker.active(module)
            if run is not None:
                runs[name] = run
        return runs

    def _is_used(self, module: Any) -> bool:
        code = UserCode.of_cell(self.session)
        if module.__name__ in code.identifiers:
            return True
        return any(self.session.namespace.get(name) is module for name in code.identifiers)

    def prepare(self, facts: dict[str, _Run]) -> None:
        """Continue the runs."""
        for name, run in facts.items():
            try:
                _TRACKERS[name].resume(importlib.import_module(name), run)
            except Exception as error:
                reason = f"its run of {name} could not be continued ({type(error).__name__})"
                raise CannotResume(reason) from error
            self.session.note(f"{name} may have received the values since the last snapshot twice")

    def restore(self, objects: dict[str, Any] | None) -> None:
        """Restore the configuration, which an offline run does not get from the server."""
        if objects is not None:
            sys.modules["wandb"].config.update(objects, allow_val_change=True)


def connected() -> list[str]:
    """Return the libraries that have an active run or connection."""
    conditions = {"wandb": _active_wandb, "mlflow": lambda mlflow: mlflow.active_run(), **_UNSUPPORTED}
    return [name for name, is_active in conditions.items() if _holds(is_active, libraries.loaded(name))]


def _holds(condition: Callable[[Any], object], module: Any) -> bool:
    with ignoring_errors():
        return module is not None and bool(condition(module))
    return False
