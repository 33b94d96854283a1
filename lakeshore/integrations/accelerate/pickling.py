"""Pickle the objects of Accelerate.

It chooses a device once and remembers it. That choice is a fact about a process, so a pickle omits it, and
the loading process lets the library choose again.
"""

from __future__ import annotations

import functools
import importlib
import sys
from typing import Any, Final

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells import rebuild
from lakeshore.cells.pickling.reducers import REDUCERS, Pickler
from lakeshore.cells.pickling.reductions import Call, Reduction, by_attributes, with_state


def _reduce_shared_state(state: Any, _: Pickler) -> Reduction:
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


def _reduce_prepared_loader(loader: Any, _: Pickler) -> Any:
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


STATE: Final = Needs(
    "let an Accelerator choose its device again",
    ["accelerate.state:PartialState._shared_state", "accelerate.state:PartialState._reset_state"],
)
REDUCERS.add("accelerate.state:AcceleratorState", _reduce_shared_state, STATE)
REDUCERS.add("accelerate.state:PartialState", _reduce_shared_state, STATE)
REDUCERS.add("accelerate.data_loader:DataLoaderAdapter", _reduce_prepared_loader)
# It refuses to be pickled because it wraps a local function, which is no obstacle here.
REDUCERS.add("accelerate.utils.operations:ConvertOutputsToFp32", lambda wrapper, _: by_attributes(wrapper))
