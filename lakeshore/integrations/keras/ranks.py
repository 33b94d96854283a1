"""Keras in the ranks of a job. It uses several processes only if the job has connected its backend."""

from __future__ import annotations

import sys
from types import ModuleType
from typing import Any, Final

from lakeshore.base.patching import Patches
from lakeshore.worker.patches.wrappers import Function, around
from lakeshore.worker.ranks import member

_SET_UP: Final = {
    "torch": "call torch.distributed.init_process_group()",
    "jax": "call keras.distribution.initialize() and set_distribution()",
    "tensorflow": "enter the scope of a tf.distribute.MultiWorkerMirroredStrategy",
}


def patch(patches: Patches, callbacks: ModuleType) -> None:
    """Check each call of `fit`, which every backend begins with this callback."""
    patches.add(lambda: callbacks.CallbackList, "on_train_begin", around(_begin))


def _begin(original: Function, callbacks: Any, /, *args: Any, **kwargs: Any) -> Any:
    backend = sys.modules["keras"].config.backend()
    if backend in _SET_UP and not _is_connected(backend, callbacks.model):
        fix = f"To use all ranks, {_SET_UP[backend]} before you create the model."
        member.refuse_unless_divided("Keras", fix)
    return original(callbacks, *args, **kwargs)


def _is_connected(backend: str, model: Any) -> bool:
    library = sys.modules[backend]
    if backend == "torch":
        return bool(library.distributed.is_available() and library.distributed.is_initialized())
    if backend == "jax":
        return bool(library.process_count() > 1)
    strategy = getattr(model, "distribute_strategy", None)
    return strategy is None or strategy.cluster_resolver is not None


member.PATCHES.add("keras.src.callbacks.callback_list", patch)
