"""Which reducer of this package pickles the instances of a library's class and of its subclasses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from lakeshore.cells.pickling.reductions import by_attributes
from lakeshore.cells.trained import accelerated, boosting
from lakeshore.integrations.keras import seeds
from lakeshore.integrations.torch import compiled, loops

_BY_CLASS: Final[dict[tuple[str, str], Callable[[Any], Any]]] = {
    ("accelerate.data_loader", "DataLoaderAdapter"): accelerated.reduce_prepared_loader,
    ("accelerate.state", "AcceleratorState"): accelerated.reduce_shared_state,
    ("accelerate.state", "PartialState"): accelerated.reduce_shared_state,
    # It refuses to be pickled because it wraps a local function, which is no obstacle here.
    ("accelerate.utils.operations", "ConvertOutputsToFp32"): by_attributes,
    ("keras.src.layers.layer", "Layer"): seeds.reduce_layer,
    ("torch._dynamo.eval_frame", "OptimizeContext"): compiled.reduce_context,
    ("torch.amp.grad_scaler", "GradScaler"): loops.reduce_scaler,
    ("torch.jit", "ScriptFunction"): compiled.reduce_script_function,
    ("torch.optim.optimizer", "Optimizer"): loops.reduce_optimizer,
    ("torch.utils.data.dataloader", "DataLoader"): loops.reduce_loader,
    ("transformers.trainer_callback", "ProgressCallback"): accelerated.reduce_progress,
    ("transformers.training_args", "TrainingArguments"): accelerated.reduce_arguments,
    ("xgboost.core", "DMatrix"): boosting.reduce_matrix,
}


def reducer_for(kind: type) -> Callable[[Any], Any] | None:
    """Return the function that reduces the instances of a class, or None if they need none."""
    for base in kind.__mro__[:-1]:
        reduce = _BY_CLASS.get((base.__module__, base.__name__))
        if reduce is not None:
            return reduce
    return None
