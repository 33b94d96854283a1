"""Pickle the parts of a training loop that PyTorch ties to one process: optimizers, scalers and loaders."""

from __future__ import annotations

import collections
import gc
import importlib
import sys
from typing import Any

from lakeshore.base.integrations import libraries
from lakeshore.cells.pickling.reducers import Pickler
from lakeshore.cells.pickling.reductions import Call, by_attributes, with_state
from lakeshore.integrations.torch.devices import companions


def reduce_optimizer(optimizer: Any, _: Pickler) -> Any:
    """Reduce an optimizer. Its own state omits hooks, what a scheduler adds, and a subclass's attributes."""
    companions.align_optimizer(optimizer)
    base = sys.modules["torch.optim.optimizer"].Optimizer
    if type(optimizer).__getstate__ is base.__getstate__:
        return by_attributes(optimizer)
    return optimizer.__reduce_ex__(5)


def reduce_scaler(scaler: Any, _: Pickler) -> Any:
    """Reduce a `GradScaler`. Its own state is only valid between iterations, but a cell may end in one."""
    if vars(scaler).get("_scale") is None:
        return scaler.__reduce_ex__(5)
    stages = scaler._per_optimizer_states
    portable: dict[Call, Any] = collections.defaultdict(stages.default_factory)
    for optimizer in _optimizers_with(set(stages)):
        portable[Call(id, (optimizer,))] = stages[id(optimizer)]
    return by_attributes(scaler, {"_per_optimizer_states": portable})


def _optimizers_with(ids: set[int]) -> list[Any]:
    """Return the optimizers with these ids. A scaler keeps no reference to the ones that it has unscaled."""
    if not ids:
        return []
    found = {id(obj): obj for obj in gc.get_objects() if id(obj) in ids}
    candidates = (found[key] for key in sorted(found))
    return [obj for obj in candidates if libraries.is_instance(obj, "torch.optim.optimizer", "Optimizer")]


def reduce_loader(loader: Any, _: Pickler) -> Any:
    """Reduce a `DataLoader` without the processes of its persistent workers."""
    iterator: Any = vars(loader).get("_iterator")
    changed = {}
    if libraries.is_instance(iterator, "torch.utils.data.dataloader", "_BaseDataLoaderIter"):
        changed["_iterator"] = StoppedWorkers(iterator._base_seed)
    return with_state(loader.__reduce_ex__(5), changed)


class StoppedWorkers:
    """The iterator of a `DataLoader` whose persistent workers are in another process."""

    def __init__(self, seed: int) -> None:
        self.seed = seed

    def _reset(self, loader: Any) -> None:
        """Start new workers. `DataLoader.__iter__` calls this, and then returns ``loader._iterator``."""
        # Starting workers draws a seed for them, and continuing with running ones does not. That draw must
        # not advance the generator that also shuffles the data.
        generator = loader.generator
        loader.generator = importlib.import_module("torch").Generator().manual_seed(self.seed)
        try:
            loader._iterator = loader._get_iterator()
        finally:
            loader.generator = generator
