"""Let a `Trainer` that has already run on the notebook's CPU continue on the worker's GPU.

Its arguments and its accelerator use the device of the process that loads them. But a trainer only moves its
model when it is created and on its first run, so the model would stay on the CPU while its batches do not.
"""

from __future__ import annotations

from types import ModuleType
from typing import Any

from lakeshore.base.integrations.facts import Needs
from lakeshore.base.patching import Patches
from lakeshore.worker.patches.install import IN_CELLS
from lakeshore.worker.patches.wrappers import Function, around


def patch(patches: Patches, module: ModuleType) -> None:
    """Wrap the method with which both training and evaluation begin."""
    patches.add(lambda: module.Trainer, "_wrap_model", around(_place_first))


def _place_first(wrap_model: Function, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    if _is_left_on_cpu(trainer):
        trainer._move_model_to_device(trainer.model, trainer.args.device)
        if trainer.optimizer is not None:  # loading a state moves it to the devices of the parameters
            trainer.optimizer.load_state_dict(trainer.optimizer.state_dict())
    return wrap_model(trainer, *args, **kwargs)


def _is_left_on_cpu(trainer: Any) -> bool:
    if not trainer.place_model_on_device or trainer.args.device.type == "cpu":
        return False
    is_prepared = getattr(trainer.model, "_is_accelerate_prepared", False)
    return is_prepared and all(parameter.is_cpu for parameter in trainer.model.parameters())


_PRIVATE = ["transformers.trainer:Trainer._wrap_model", "transformers.trainer:Trainer._move_model_to_device"]
IN_CELLS.add("transformers.trainer", patch, Needs("move a used trainer's model to the GPU", _PRIVATE))
