"""Lightning's `Trainer` and `Fabric` in the ranks of a job.

They choose their strategy from `devices`, whose default is 1 without a GPU. Changing that default would hang
a job in which only rank 0 evaluates, and would merge the models of ranks that train on different folds.
"""

from __future__ import annotations

import functools
import importlib
import os
import weakref
from types import ModuleType
from typing import Any, Final

from lakeshore.base.patching import Patches
from lakeshore.worker.patches.wrappers import Function, around
from lakeshore.worker.ranks import member

_is_chosen: Final[weakref.WeakKeyDictionary[Any, bool]] = weakref.WeakKeyDictionary()
"""The connectors that this process has created, and whether the user has chosen their devices."""
_trainers: Final[weakref.WeakSet[Any]] = weakref.WeakSet()


def patch_trainer(patches: Patches, module: ModuleType) -> None:
    """Check a trainer whenever it starts."""
    patches.add(lambda: module._AcceleratorConnector, "__init__", around(_record))
    # The public methods are left alone, because other integrations and snapshots replace them.
    patches.add(lambda: module.call, "_call_and_handle_interrupt", around(_start_trainer))


def patch_fabric(patches: Patches, module: ModuleType) -> None:
    """Check a `Fabric` when it starts, and when it turns out to train."""
    patches.add(lambda: module._Connector, "__init__", around(_record))
    for name in ("launch", "backward"):
        patches.add(lambda: module.Fabric, name, around(_use_fabric))


def _record(original: Function, connector: Any, /, *args: Any, **kwargs: Any) -> None:
    original(connector, *args, **kwargs)
    _is_chosen[connector] = any(kwargs.get(name, "auto") != "auto" for name in ("devices", "strategy"))


def _start_trainer(original: Function, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    _trainers.add(trainer)
    _check("Trainer", trainer._accelerator_connector, is_training=trainer.state.fn == "fit")
    return original(trainer, *args, **kwargs)


def _use_fabric(original: Function, fabric: Any, /, *args: Any, **kwargs: Any) -> Any:
    is_training = original.__name__ == "backward" or not _is_chosen.get(fabric._connector)
    _check("Fabric", fabric._connector, is_training=is_training)
    return original(fabric, *args, **kwargs)


def _check(name: str, connector: Any, *, is_training: bool) -> None:
    strategy = connector.strategy
    is_parallel = getattr(strategy, "world_size", 1) > 1 or getattr(strategy, "num_processes", 1) > 1
    starts_processes = type(strategy.launcher).__name__ == "_MultiProcessingLauncher"
    if is_parallel and not starts_processes:
        return
    subject = f"Lightning's {name}"
    n_ranks = os.environ.get("WORLD_SIZE", "N")
    place = "" if connector in _is_chosen else " inside the submitted code,"
    fix = f'To use all ranks, create it{place} with devices={n_ranks} and strategy="ddp".'
    if is_parallel:
        member.refuse(subject, fix)
    elif not is_training:
        member.note(subject, fix)
    elif _is_chosen.get(connector):
        member.refuse_unless_divided(subject, fix)
    else:
        member.refuse(subject, f"{fix} If each rank has its own work, pass devices=1.")


def _leave_ranks(package: str) -> None:
    """Give each trainer with DDP a strategy for one process, so that the notebook can use a returned one."""
    strategies = importlib.import_module(f"{package}.strategies")
    environments = importlib.import_module(f"{package}.plugins.environments")
    for trainer in _trainers:
        parallel = trainer.strategy
        if type(parallel) is not strategies.DDPStrategy:  # with the others, rank 0 lacks some of the weights
            continue
        single = strategies.SingleDeviceStrategy(
            parallel.root_device, parallel.accelerator, parallel.checkpoint_io, parallel.precision_plugin
        )
        single.connect(parallel.lightning_module)
        single.optimizers = parallel.optimizers
        single.lr_scheduler_configs = parallel.lr_scheduler_configs
        connector = trainer._accelerator_connector
        connector.strategy = single
        connector.cluster_environment = environments.LightningEnvironment()
        epochs = trainer.fit_loop.epoch_loop
        for loop in (epochs, epochs.val_loop, trainer.validate_loop, trainer.test_loop):
            loop._results.clear()  # they refer to the old strategy. `callback_metrics` keeps the last values
        for loop in (trainer.fit_loop, epochs.val_loop):
            loop._combined_loader = None  # its sampler has only this rank's share of the data


for _package in ("lightning.pytorch", "pytorch_lightning"):
    member.PATCHES.add(f"{_package}.trainer.trainer", patch_trainer)
    member.FINISHES.add(_package, functools.partial(_leave_ranks, _package))
for _package in ("lightning.fabric", "lightning_fabric"):
    member.PATCHES.add(f"{_package}.fabric", patch_fabric)
