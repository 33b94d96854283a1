"""Find out whether a process uses a GPU. Only its exit gives all of that GPU's memory back."""

from __future__ import annotations

import contextlib
import os
import sys
from pathlib import Path
from typing import Final

_DEVICE_FILES: Final = ("/dev/nvidia", "/dev/kfd", "/dev/dri/", "/dev/dxg", "/dev/accel", "/dev/vfio/")
"""The files through which Linux processes reach NVIDIA, AMD and Intel GPUs, those of WSL, and TPUs."""
_WITH_DEVICE_FILES: Final = ("cuda", "xpu")


def is_used_here() -> bool:
    """Return whether this process uses a GPU. The check imports no library and initializes no device."""
    return _has_device_file(os.getpid()) or _has_other_torch_device()


def is_used_under(pid: int) -> bool:
    """Return whether a process or one of its descendants, such as an inference server, has opened a GPU."""
    import psutil  # most workers never keep a process

    try:
        descendants = psutil.Process(pid).children(recursive=True)
    except psutil.Error:  # it has exited
        return False
    return _has_device_file(pid) or any(_has_device_file(each.pid) for each in descendants)


def _has_device_file(pid: int) -> bool:
    try:
        descriptors = list(Path(f"/proc/{pid}/fd").iterdir())
    except OSError:  # the process has exited, or this is not Linux
        return False
    for descriptor in descriptors:
        with contextlib.suppress(OSError):  # it was closed meanwhile
            if str(descriptor.readlink()).startswith(_DEVICE_FILES):
                return True
    return False


def _has_other_torch_device() -> bool:
    """Return whether PyTorch has memory on an Apple GPU, or has the device of a plugin."""
    torch = sys.modules.get("torch")
    if torch is None:
        return False
    try:
        device = torch.accelerator.current_accelerator()
        if device is None or device.type in _WITH_DEVICE_FILES:
            return False
        return device.type != "mps" or bool(torch.mps.current_allocated_memory())
    except Exception:  # noqa: BLE001 - before PyTorch 2.7, without the device, or a stub that raises anything
        return False
