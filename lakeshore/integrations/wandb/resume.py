"""Continue the run of Weights & Biases in a resumed cell."""

from __future__ import annotations

from typing import Any, Final

from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.process.trackers import TRACKERS, Connection, Run, Tracker


def _active(wandb: Any) -> Run | None:
    run = wandb.run
    if run is None:
        return None
    mode = run.settings.mode
    return {"id": run.id, "project": run.project or None, "entity": run.entity or None, "mode": mode}


def _resume(wandb: Any, run: Run) -> None:
    wandb.init(**run, resume="allow")  # https://docs.wandb.ai/guides/runs/resuming/


def _reduce(wandb: Any, obj: object) -> Rebuild | None:
    for name in ("run", "config", "summary"):
        if wandb.run is not None and obj is getattr(wandb, name):
            return Rebuild(getattr, (wandb, name))
    return None


_TRACKER: Final = Tracker(
    _active,
    _resume,
    _reduce,
    read_config=lambda wandb: wandb.config.as_dict(),
    write_config=lambda wandb, config: wandb.config.update(config, allow_val_change=True),
)
TRACKERS.add("wandb", Connection("wandb", _active, _TRACKER))
