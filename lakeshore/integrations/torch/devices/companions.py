"""Give a new tensor the record of the tensors that it must share a device with.

An optimizer may create its state on a machine that lacks the device of its parameters, and ``module.to``
replaces buffers by new tensors. Without a record, these would be on another device than the parameters after
the next transfer.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from lakeshore.base.integrations import libraries
from lakeshore.integrations.torch.devices import records


def align_module(module: object) -> None:
    """Let each new tensor follow the module's other tensors on its device, if those all agree."""
    if not records.any_from_elsewhere():
        return
    new = []
    found: dict[Any, set[records.Devices]] = {}
    for tensor in filter(records.can_have, _members_of(module, set())):
        devices = records.known(tensor)
        if devices is None:
            new.append(tensor)
        else:
            found.setdefault(tensor.device, set()).add(devices)
    for tensor in new:
        candidates = found.get(tensor.device, set())
        if len(candidates) == 1:
            records.put(tensor, *candidates)


def _members_of(module: object, seen: set[int]) -> Iterator[Any]:
    """Yield the parameters and buffers of a module at any depth, without calling its methods."""
    seen.add(id(module))
    yield from _dict_in(module, "_parameters").values()
    yield from _dict_in(module, "_buffers").values()
    for child in _dict_in(module, "_modules").values():
        if id(child) not in seen:
            yield from _members_of(child, seen)


def _dict_in(owner: object, name: str) -> dict[Any, Any]:
    value = libraries.attributes_of(owner).get(name)
    return value if isinstance(value, dict) else {}


def align_optimizer(optimizer: object) -> None:
    """Let the state follow its parameters, by the rule of ``Optimizer.load_state_dict``."""
    if not records.any_from_elsewhere():
        return
    states = _dict_in(optimizer, "state")
    for group in libraries.attributes_of(optimizer).get("param_groups", ()):
        is_step_on_cpu = not (group.get("fused") or group.get("capturable"))
        for parameter in group["params"]:
            for key, value in states.get(parameter, {}).items():
                if key == "step" and is_step_on_cpu:
                    continue
                for each in value if type(value) is list else [value]:
                    _follow(each, parameter)


def _follow(tensor: Any, leader: Any) -> None:
    if not (records.can_have(tensor) and records.can_have(leader)):
        return
    devices = records.known(leader)
    if devices is not None and tensor.device == leader.device and records.known(tensor) is None:
        records.put(tensor, devices)
