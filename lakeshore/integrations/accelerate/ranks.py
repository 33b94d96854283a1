"""Accelerate, and so the `Trainer` of Transformers, in the ranks of a job.

Their objects find out on creation how many processes there are. A copy from the notebook therefore takes
every rank for the only process: all ranks would use the first GPU, train alone, and write the same files.
"""

from __future__ import annotations

import gc
import sys
from types import ModuleType
from typing import Any

from lakeshore.base.integrations.facts import Needs
from lakeshore.base.patching import Patches
from lakeshore.errors import TransportError
from lakeshore.worker.patches.wrappers import Function, around
from lakeshore.worker.ranks import member


def patch(patches: Patches, accelerator: ModuleType) -> None:
    """Connect the ranks even without a GPU, and renew or refuse the objects that the notebook has made."""
    patches.add(lambda: accelerator.PartialState, "_prepare_backend", around(_choose_backend))
    for name in ("prepare", "backward"):
        patches.add(lambda: accelerator.Accelerator, name, around(_refuse_copy))
    if not accelerator.PartialState._shared_state:  # this process has made no such object itself
        _renew_copies()


def _choose_backend(original: Function, state: Any, /, cpu: bool = False, *args: Any, **kwargs: Any) -> Any:
    """Without a GPU, Accelerate connects the processes only if it is told to use the CPU."""
    return original(state, cpu or state.default_device.type == "cpu", *args, **kwargs)


def _refuse_copy(original: Function, accelerator: Any, /, *args: Any, **kwargs: Any) -> Any:
    if vars(accelerator.state) is not accelerator.state._shared_state:
        raise TransportError(
            "the job uses an Accelerator, or a Trainer that has already trained, from outside its ranks. "
            "Each rank would train alone. Create that object inside the submitted function or cell."
        )
    return original(accelerator, *args, **kwargs)


def _renew_copies() -> None:
    for model in _instances("torch.nn", "Module"):
        vars(model).pop("_is_accelerate_prepared", None)  # or else it would not be wrapped in DDP
    for arguments in _instances("transformers.training_args", "TrainingArguments"):
        for name in ("_setup_devices", "__cached__setup_devices"):  # older versions use the second name
            vars(arguments).pop(name, None)
        _ = arguments.device  # this connects the ranks, as creating the arguments does under torchrun
    for trainer in _instances("transformers.trainer", "Trainer"):
        if not trainer.state.global_step:
            # Its constructor does the same. The ranks need one seed, so that their shards do not overlap.
            sys.modules["transformers"].set_seed(trainer.args.seed)
            trainer.create_accelerator_and_postprocess()


def _instances(module: str, name: str) -> list[Any]:
    kind = getattr(sys.modules.get(module), name, None)
    return [] if kind is None else [each for each in gc.get_objects() if issubclass(type(each), kind)]


_PRIVATE = ["accelerate.state:PartialState._prepare_backend", "accelerate.state:PartialState._shared_state"]
member.PATCHES.add("accelerate.accelerator", patch, Needs("connect the ranks of a job", _PRIVATE))
