"""Pickle a `torch.nn.Module` with all that it needs, and without the attributes that cannot be pickled."""

from __future__ import annotations

import importlib
import sys
from typing import Any, Final

from lakeshore.analysis.modules import loaded_class
from lakeshore.base.integrations import libraries
from lakeshore.cells.pickling.reducers import Pickler
from lakeshore.cells.pickling.reductions import NEW_OBJECT, Call, by_attributes, state_of, with_state
from lakeshore.cells.trained.left_behind import stand_ins
from lakeshore.functions.completions import COMPLETIONS
from lakeshore.integrations.torch import compiled
from lakeshore.integrations.torch.devices import companions

_WEIGHTS: Final = frozenset({"_parameters", "_buffers", "_modules"})
"""The attributes that are never left behind. If one of them cannot be pickled, neither can the module."""
_OMITTED: Final = ("_compiled_call_impl", "_trainer")
"""What `Module.compile` and Lightning's `Trainer` attach, and the module's own pickle leaves out."""


def sends_all_attributes(kind: type) -> bool:
    """Return whether the state of a class of modules has an entry for each of its attributes."""
    base = sys.modules["torch.nn.modules.module"].Module
    return kind.__getstate__ is base.__getstate__ or _is_parametrized(kind)


def _is_parametrized(kind: type) -> bool:
    return getattr(kind.__getstate__, "__module__", None) == "torch.nn.utils.parametrize"


def reduce_module(module: Any, pickler: Pickler) -> Any:
    """Return how to pickle a module."""
    companions.align_module(module)
    if libraries.is_instance(module, "torch.jit._script", "ScriptModule"):
        return compiled.reduce_script(module)
    reduced = _whole(module, pickler)
    state = state_of(reduced)
    if not state or reduced[0] is not NEW_OBJECT:  # the class has its own format
        return reduced
    attributes = vars(module)
    changed: dict[str, Any] = {}
    if libraries.is_instance(module, "torch.nn.parallel.data_parallel", "DataParallel"):
        changed |= _parallel_devices(state)
    if state.get("_metric_attributes"):  # Lightning's cache of the names of metrics, by their addresses
        changed["_metric_attributes"] = None
    for name in _OMITTED:
        value = attributes.get(name)
        if value is not None and state.get(name) is None and pickler.can_send(value):
            changed[name] = value
    return with_state(reduced, changed | stand_ins(module, state, pickler.can_send, _WEIGHTS))


def _whole(module: Any, pickler: Pickler) -> Any:
    """Return the reduction of a module before any attribute is left behind."""
    if libraries.is_instance(module, "torch._dynamo.eval_frame", "OptimizedModule"):
        return compiled.reduce_optimized(module)
    if _is_parametrized(type(module)):
        # PyTorch refuses because it generates a class for each such module. That class is pickled by value.
        return by_attributes(module)
    complete = COMPLETIONS.for_class(type(module))
    completed = None if complete is None else complete(module, pickler)
    return completed or module.__reduce_ex__(5)


class AbsentDevices(list[int]):
    """The GPUs of a `DataParallel` on a machine without them. It is false, so the module is called as is."""

    def __bool__(self) -> bool:
        return False


def _parallel_devices(state: dict[str, Any]) -> dict[str, Call]:
    if "src_device_obj" not in state:  # it was created on a machine without a GPU
        return {}
    return {"device_ids": Call(device_ids, (state["src_device_obj"].type, tuple(state["device_ids"])))}


def device_ids(device_type: str, ids: tuple[int, ...]) -> list[int]:
    """Return the `device_ids` of a `DataParallel` for this machine."""
    backend = getattr(importlib.import_module("torch"), device_type)
    if backend.is_available() and max(ids, default=0) < backend.device_count():
        return list(ids)
    return AbsentDevices(ids)


def hook_id(key: int) -> int:
    """Reserve the id of a hook. Each process counts from 0, so a new hook could otherwise replace it."""
    handles: Any = loaded_class("torch.utils.hooks", "RemovableHandle")
    if handles is not None:
        handles.next_id = max(handles.next_id, key + 1)
    return key
