"""Pickle the parts of a `Trainer` without what belongs to one process, and compare pipelines."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from typing import Any

from lakeshore.base.patching import report_once
from lakeshore.cells.pickling.input_digests import NOISE, Noise
from lakeshore.cells.pickling.reducers import REDUCERS, Pickler
from lakeshore.cells.pickling.reductions import Call, with_state
from lakeshore.integrations.accelerate.pickling import STATE


def _reduce_arguments(arguments: Any, _: Pickler) -> Any:
    """Reduce `TrainingArguments` without the device and the number of GPUs that they have cached."""
    attributes = vars(arguments)
    # Older versions of Transformers use the second name.
    names = [name for name in ("_setup_devices", "__cached__setup_devices") if name in attributes]
    if names and (problem := STATE.problem("accelerate")):
        report_once(f"{problem}.")
        return None
    if names and attributes.get("_n_gpu") == _gpus_with(attributes[names[0]]):  # else the user has set it
        names.append("_n_gpu")
    changed = {name: Call(arguments_attribute, (name, arguments.use_cpu)) for name in names}
    return with_state(arguments.__reduce_ex__(5), changed)


def _gpus_with(device: Any) -> int:
    """Return the number of GPUs that `TrainingArguments` count if they choose this device."""
    if device.type == "cuda":
        count: int = sys.modules["torch"].cuda.device_count()
        return count
    return int(device.type != "cpu")


def arguments_attribute(name: str, use_cpu: bool) -> Any:
    """Return what new `TrainingArguments` would cache in this process."""
    states = importlib.import_module("accelerate.state")
    blank = object.__new__(importlib.import_module("transformers.training_args").TrainingArguments)
    blank.use_cpu = use_cpu
    # Choosing a device resets Accelerate's state, which existing trainers still need.
    shared = (states.PartialState._shared_state, states.AcceleratorState._shared_state)
    saved = [dict(each) for each in shared]
    try:
        device = blank.device
    finally:
        for each, before in zip(shared, saved, strict=True):
            each.clear()
            each.update(before)
    return _gpus_with(device) if name == "_n_gpu" else device


def _reduce_progress(callback: Any, _: Pickler) -> Any:
    """Reduce a `ProgressCallback` without the bars that an interrupted training leaves. It makes new ones."""
    return with_state(callback.__reduce_ex__(5), {"training_bar": None, "prediction_bar": None})


def _call_count_in(pipeline: Any, reduced: Any) -> Iterator[Noise]:
    """Leave out the number of a pipeline's calls, which only decides when it advises to use batches."""
    state = vars(pipeline)
    yield Noise(state, tuple(item for item in state.items() if item[0] != "call_count"))


NOISE.add("transformers.pipelines.base:Pipeline", _call_count_in)
REDUCERS.add("transformers.training_args:TrainingArguments", _reduce_arguments)
REDUCERS.add("transformers.trainer_callback:ProgressCallback", _reduce_progress)
