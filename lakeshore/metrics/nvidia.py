"""Reads the use of NVIDIA GPUs from the driver's management library, if that is installed."""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
from collections.abc import Collection
from functools import cache
from typing import Any, NamedTuple

from lakeshore.base.gpus import has_opened_gpu


class GpuUse(NamedTuple):
    """The mean utilization of some GPUs in percent, a job's memory on them, and their total memory."""

    percent: float | None
    memory_bytes: int
    limit_bytes: int


class GpuMemory(NamedTuple):
    """The memory of one GPU. In a container, the process ids may be missing, or may be those of the host."""

    number: int
    used_bytes: int
    total_bytes: int
    processes: list[Any]

    def held_by(self, pids: Collection[int]) -> int:
        """Return the bytes that the driver lists under these processes."""
        return sum(each.usedGpuMemory or 0 for each in self.processes if each.pid in pids)


class _Device(NamedTuple):
    """A GPU, with NVML's handle and its records of the processes that use the GPU."""

    number: int
    handle: Any
    processes: list[Any]


@cache
def _library() -> Any:
    try:
        if sys.platform == "linux":  # without the driver, the bindings would only take time and memory
            ctypes.CDLL("libnvidia-ml.so.1")
        import pynvml

        pynvml.nvmlInit()
    except Exception:  # noqa: BLE001 - there is no driver, and the classes of its errors need the import
        return None
    return pynvml


def gpu_use(pids: Collection[int]) -> GpuUse | None:
    """Return the use of the GPUs that these processes run on, or None if there are none."""
    nvml = _library()
    if nvml is None:
        return None
    try:
        busy = [device for device in _devices(nvml) if device.processes]
        used = []
        for device in busy:
            amounts = [process.usedGpuMemory for process in device.processes if process.pid in pids]
            if amounts:
                used.append((device.handle, amounts))
        if not used and any(map(has_opened_gpu, pids)):
            # In a container, the driver reports the host's process ids. Use the figures of whole devices.
            used = [(each.handle, [None]) for each in busy if _is_visible(nvml, each.number, each.handle)]
        return _sum(nvml, used) if used else None
    except nvml.NVMLError:
        return None


def fullest_gpu(pids: Collection[int]) -> GpuMemory | None:
    """Return the GPU with the least free memory among those of some processes, or else the visible ones."""
    nvml = _library()
    if nvml is None:
        return None
    found = []
    with contextlib.suppress(nvml.NVMLError):
        devices = _devices(nvml)
        used = [each for each in devices if any(process.pid in pids for process in each.processes)]
        for device in used or [each for each in devices if _is_visible(nvml, each.number, each.handle)]:
            whole = nvml.nvmlDeviceGetMemoryInfo(device.handle)
            found.append(GpuMemory(device.number, whole.used, whole.total, device.processes))
    return min(found, key=lambda each: each.total_bytes - each.used_bytes, default=None)


def _devices(nvml: Any) -> list[_Device]:
    devices = []
    for number in range(nvml.nvmlDeviceGetCount()):
        with contextlib.suppress(nvml.NVMLError):  # it belongs to another allocation, or has failed
            handle = nvml.nvmlDeviceGetHandleByIndex(number)
            devices.append(_Device(number, handle, nvml.nvmlDeviceGetComputeRunningProcesses(handle)))
    return devices


def _sum(nvml: Any, devices: list[tuple[Any, list[int | None]]]) -> GpuUse:
    """Add up devices, each with the bytes of the job's processes. None stands for an unknown amount."""
    percents = []
    memory = limit = 0
    for device, amounts in devices:
        whole = nvml.nvmlDeviceGetMemoryInfo(device)
        memory += whole.used if None in amounts else sum(filter(None, amounts))
        limit += whole.total
        with contextlib.suppress(nvml.NVMLError):  # a partitioned GPU has no such figure
            percents.append(nvml.nvmlDeviceGetUtilizationRates(device).gpu)
    percent = sum(percents) / len(percents) if percents else None
    return GpuUse(percent, int(memory), int(limit))


def _is_visible(nvml: Any, number: int, device: Any) -> bool:
    names = os.environ.get("CUDA_VISIBLE_DEVICES")
    if names is None:
        return True
    uuid = str(nvml.nvmlDeviceGetUUID(device))
    return any(
        name == str(number) or (name.startswith("GPU-") and uuid.startswith(name))
        for name in names.split(",")
    )
