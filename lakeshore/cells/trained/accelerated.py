"""Pickle the objects of Accelerate and of the `Trainer` of Transformers.

Both libraries choose a device once and remember it. That choice is a fact about a process, so a pickle omits
it, and the loading process lets the library choose again.
"""

from __future__ import annotations

import functools
import importlib
import sys
from typing import Any

from lakeshore.cells import rebuild
from lakeshore.cells.pickling.reductions import Call, Reduction, with_state


def reduce_shared_state(state: Any) -> Reduction:
    """Reduce a `PartialState` or an `AcceleratorState`, whose attributes all instances share."""
    attributes = dict(vars(state))
    of_process = sys.modules["accelerate.state"].PartialState._shared_state
    for name in attributes.keys() & of_process.keys() - {"_cpu"}:
        attributes[name] = Call(process_attribute, (name, attributes["_cpu"]))
    return rebuild.sharing_instance, (type(state), "_shared_state"), attributes


def process_attribute(name: str, use_cpu: bool) -> Any:
    """Return an attribute of this process's `PartialState`, such as its device."""
    kind = importlib.import_module("accelerate.state").PartialState
    if kind._shared_state.get("_cpu", use_cpu) != use_cpu:
        kind._reset_state()
    return getattr(kind(cpu=use_cpu), name)


def reduce_prepared_loader(loader: Any) -> Any:
    """Reduce a loader that moves its batches to the GPU, so that it follows the model to the CPU and back."""
    device = vars(loader).get("device")
    changed = {}
    if device is _absent_gpu() or getattr(device, "type", "cpu") != "cpu":
        changed["device"] = Call(loader_device, ())
    return with_state(loader.__reduce_ex__(5), changed)


@functools.cache
def _absent_gpu() -> Any:
    """Return the CPU as an object whose identity shows that it only stands in for a GPU."""
    return importlib.import_module("torch").device("cpu")


def loader_device() -> Any:
    """Return the device of this process for a loader that was prepared on a GPU."""
    device = importlib.import_module("accelerate.state").PartialState().device
    return _absent_gpu() if device.type == "cpu" else device


def reduce_arguments(arguments: Any) -> Any:
    """Reduce `TrainingArguments` without the device and the number of GPUs that they have cached."""
    attributes = vars(arguments)
    # Older versions of Transformers use the second name.
    names = [name for name in ("_setup_devices", "__cached__setup_devices") if name in attributes]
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


def reduce_progress(callback: Any) -> Any:
    """Reduce a `ProgressCallback` without the bars that an interrupted training leaves. It makes new ones."""
    return with_state(callback.__reduce_ex__(5), {"training_bar": None, "prediction_bar": None})
