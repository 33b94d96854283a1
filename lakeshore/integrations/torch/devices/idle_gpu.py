"""Warn when a cell reads a device that the notebook has chosen, and that is not the worker's GPU.

The variable is not rewritten, since nothing records which tensors were moved with it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.modules import is_own, is_users_module
from lakeshore.base.integrations import libraries
from lakeshore.integrations.torch.devices import backends
from lakeshore.integrations.torch.devices.backends import CPU

_DEPTH: Final = 3
"""How deep to search, as for ``trainer.accelerator.state.device``."""
_MOST_PARTS: Final = 500
"""An object with more parts is data, and not a configuration."""
_MOST_SEARCHED: Final = 5000
"""The maximum number of objects per variable."""
_DEVICE: Final = re.compile(r"(?P<type>[a-z]+)(:\d+)?")
_NAMES_A_DEVICE: Final = re.compile(r"device|(?<![a-z])dev(?![a-z])|accelerator|map_location", re.IGNORECASE)
_NAMES_A_SWITCH: Final = re.compile(r"(?!no_|disable).*(gpu|cuda)", re.IGNORECASE)


class _Choice(NamedTuple):
    """A device, with the expression by which the cell reaches it and the text of its value."""

    expression: str
    device: str
    shown: str


def warnings_for(namespace: Mapping[str, Any], assigned: Mapping[str, bool]) -> list[str]:
    """Return a warning for each variable that holds the wrong device. Without a GPU there are none.

    Parameters
    ----------
    assigned : mapping
        The variables that plain cells have assigned, and whether each may depend on the presence of a GPU.
    """
    found = [list(_choices(name, namespace.get(name), asked)) for name, asked in assigned.items()]
    found = [choices for choices in found if choices]
    if not found:
        return []
    gpu = next((kind for kind in backends.gpu_types() if backends.count(kind)), None)
    if gpu is None:
        return []
    # Next to a GPU, the CPU has another purpose, such as offloading.
    return [_warning(choices[0], gpu) for choices in found if not any(map(_is_usable_gpu, choices))]


def _is_usable_gpu(choice: _Choice) -> bool:
    return backends.type_of(choice.device) != CPU and backends.exists(choice.device)


def _warning(choice: _Choice, gpu: str) -> str:
    if backends.type_of(choice.device) == CPU:
        problem = f"so code that uses it runs on the cpu, although this worker has a GPU ({gpu})"
    else:
        problem = f"but this worker does not have that device. Its GPU is {gpu}:0"
    return (
        f"`{choice.expression}` was set to {choice.shown} in the notebook, {problem}. To choose the device "
        "on the worker, put `%%lakeshore run QUEUE` on the cell that sets it, and run that cell again."
    )


def _choices(name: str, value: Any, has_asked: bool) -> Iterator[_Choice]:
    """Yield the devices in a variable, the least deep first."""
    if value is False and has_asked and _NAMES_A_SWITCH.match(name):
        yield _Choice(name, CPU, "False")
    level = [(name, value)]
    seen: set[int] = set()
    for _ in range(_DEPTH + 1):
        deeper: list[tuple[str, Any]] = []
        for expression, obj in level:
            if libraries.is_instance(obj, "torch", "device"):
                if obj.type != "meta":
                    yield _Choice(expression, str(obj), f'torch.device("{obj}")')
            elif type(obj) is str:
                # A string such as "cpu" may also be data.
                if _is_device(obj) and (has_asked or _NAMES_A_DEVICE.search(expression)):
                    yield _Choice(expression, obj, f'"{obj}"')
            elif id(obj) not in seen and len(seen) < _MOST_SEARCHED:
                seen.add(id(obj))
                deeper += ((expression + path, part) for path, part in _parts_of(obj))
        level = deeper


def _is_device(text: str) -> bool:
    match = _DEVICE.fullmatch(text)
    return match is not None and match["type"] in (CPU, *backends.gpu_types())


def _parts_of(obj: Any) -> Iterator[tuple[str, Any]]:
    """Yield each part of an object with the syntax that selects it. No method of the object is called."""
    kind = type(obj)
    if issubclass(kind, (type, ModuleType)) and not _is_users(obj):
        return
    if issubclass(kind, dict) and dict.__len__(obj) <= _MOST_PARTS:
        yield from ((f"[{key!r}]", value) for key, value in dict.items(obj) if type(key) is str)
    if kind in (list, tuple) and len(obj) <= _MOST_PARTS:
        yield from ((f"[{index}]", value) for index, value in enumerate(obj))
    elif issubclass(kind, tuple):  # a named tuple
        fields = libraries.attributes_of(kind).get("_fields", ())
        yield from ((f".{name}", value) for name, value in zip(fields, tuple.__iter__(obj), strict=False))
    if kind is FunctionType:
        yield ".__defaults__", obj.__defaults__
        yield ".__kwdefaults__", obj.__kwdefaults__
    attributes = libraries.attributes_of(obj)
    if _is_users(kind):
        attributes = {**vars(kind), **attributes}
    # A module's private attributes only note where it is now, as in Lightning.
    hidden = "_" if libraries.is_instance(obj, "torch.nn.modules.module", "Module") else "__"
    if len(attributes) <= _MOST_PARTS:
        yield from ((f".{name}", value) for name, value in attributes.items() if not name.startswith(hidden))


def _is_users(owner: Any) -> bool:
    """Return whether a class or a module is the user's own."""
    if issubclass(type(owner), ModuleType):
        return is_own(owner)
    return is_users_module(vars(owner).get("__module__"))
