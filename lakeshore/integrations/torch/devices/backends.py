"""The PyTorch devices that this process has. A device is given by its name, such as ``"cuda:1"``."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any, Final

from lakeshore.base.integrations.facts import Needs
from lakeshore.base.patching import report_once
from lakeshore.wire.ranks import resuming_rank

CPU: Final = "cpu"
_GPU_TYPES: Final = ("cuda", "mps", "xpu")
_NOT_ON_MPS: Final = ("torch.float64", "torch.complex128")
_EXTENSIONS: Final = Needs("use the devices of extensions", ["torch:_C._get_privateuse1_backend_name"])


def type_of(device: str) -> str:
    """Return a device's name without its index."""
    return device.partition(":")[0]


def gpu_types() -> list[str]:
    """Return the types of GPU that PyTorch knows, including one that an extension has registered."""
    if problem := _EXTENSIONS.problem("torch"):
        report_once(f"{problem}.")
        return list(_GPU_TYPES)
    return [*_GPU_TYPES, sys.modules["torch"]._C._get_privateuse1_backend_name()]


def module_of(device: str) -> Any:
    """Return the module for a device, such as `torch.cuda`, or None."""
    return getattr(sys.modules["torch"], type_of(device), None)


def count(device: str) -> int:
    """Return how many devices of this type the process has, without initializing the CUDA driver.

    After that, ``CUDA_VISIBLE_DEVICES`` would have no effect, and forked processes could not use CUDA:
    https://docs.pytorch.org/docs/stable/notes/multiprocessing.html#poison-fork-in-multiprocessing
    """
    if type_of(device) in (CPU, "meta"):
        return 1
    if type_of(device) == "mps":  # `torch.mps.is_available` is newer
        return int(sys.modules["torch"].backends.mps.is_available())
    backend = module_of(device)
    if type_of(device) == "cuda":  # `device_count` asks NVML, whereas `is_available` calls ``cuInit``
        is_cached = hasattr(backend.device_count, "cache_clear")  # older versions keep their first answer
        if is_cached and not backend.is_initialized():
            return int(backend.device_count.__wrapped__())
    elif backend is None or not backend.is_available():
        return 0
    return int(backend.device_count())


def exists(device: str) -> bool:
    """Return whether this process has exactly this device."""
    index = device.partition(":")[2]
    return int(index or 0) < count(device)


def of_rank(device: str) -> str:
    """Return a rank's own GPU in place of the first one, while the rank loads the checkpoint of rank 0."""
    rank = resuming_rank.get()
    # The ranks share the one GPU of a Mac, and a rank may have hidden all GPUs but its own.
    return f"{type_of(device)}:{rank}" if rank and device.endswith(":0") and rank < count(device) else device


def choose(devices: Iterable[str], dtype: object = None) -> str:
    """Return the first of these devices whose type this process has, or else the CPU.

    The first visible GPU stands in for one with a higher index than this process has. `dtype` is that of the
    tensor to place, if there is one.
    """
    for device in map(of_rank, devices):
        if type_of(device) == "mps" and str(dtype) in _NOT_ON_MPS:
            continue
        if type_of(device) == "cuda" and dtype is not None and not module_of(device).is_available():
            continue  # NVML also counts GPUs whose driver is too old for this build
        if exists(device):
            return device
        if count(device):
            return f"{type_of(device)}:0"
    return CPU
