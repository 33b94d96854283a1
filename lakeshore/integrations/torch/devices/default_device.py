"""PyTorch's default device, which a process keeps for the others if it lacks that device."""

from __future__ import annotations

import contextlib
from typing import Any, Final

from lakeshore.integrations.torch.devices import backends
from lakeshore.integrations.torch.devices.backends import CPU

_stands_for: Final[dict[str, str]] = {}
"""The default device that this process was given, by the one that it uses instead."""


def _actual(torch: Any) -> str:
    with contextlib.suppress(AttributeError):  # there is no default, or this version keeps it elsewhere
        chosen = torch._GLOBAL_DEVICE_CONTEXT.device_context.device
        if str(chosen) == "cuda" and not torch.cuda.is_initialized():
            return "cuda:0"  # `get_default_device` would create a tensor to find the index
    return str(torch.get_default_device()) if hasattr(torch, "get_default_device") else CPU


def read(torch: Any) -> str:
    """Return the default device for another process."""
    actual = _actual(torch)
    return _stands_for.get(actual, actual)


def write(torch: Any, device: str) -> None:
    """Make a device the default, or its substitute in this process."""
    here = backends.choose([device])
    if here != _actual(torch):  # any default but None slows down every call of PyTorch
        torch.set_default_device(None if here == CPU else here)
    _stands_for.clear()
    _stands_for[here] = device
