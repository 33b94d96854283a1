"""Ask about the GPUs of a process, without importing a library or initializing a driver."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from lakeshore.base.gpus.devices import opened_by
from lakeshore.base.integrations.features import Feature
from lakeshore.base.patching import tolerating
from lakeshore.base.text import first_line

_DEVICE_FILES: Final = ("/dev/nvidia", "/dev/kfd", "/dev/dri/", "/dev/dxg", "/dev/accel", "/dev/vfio/")
"""The files through which Linux processes reach NVIDIA, AMD and Intel GPUs, those of WSL, and TPUs."""


class GpuLibrary(NamedTuple):
    """The functions of a library that computes on GPUs. None of them may initialize the CUDA driver.

    Attributes
    ----------
    names
        Returns the name of each accelerator that the library may use.
    is_used
        Returns whether it uses a GPU for which the process has no device file.
    failure
        Returns the error that has made a GPU unusable for the rest of the process, or None.
    free_cache
        Gives the memory of deleted objects back to the driver.
    idle_warnings
        Takes a namespace and `Cell.assigned_here`, and describes the variables that name the wrong device.
    lacks_devices
        Returns whether a value was loaded onto another device than the one that it was saved from.
    """

    names: Callable[[], list[str]]
    is_used: Callable[[], bool]
    failure: Callable[[], str | None]
    free_cache: Callable[[], None]
    idle_warnings: Callable[[Mapping[str, Any], Mapping[str, bool]], list[str]]
    lacks_devices: Callable[[], bool]


GPU_LIBRARIES: Final = Feature[GpuLibrary]("gpus")
"""The libraries that can be asked about their GPUs."""
SHARING_ADVICE: Final = Feature[str]("gpus")
"""How to make a library in the notebook's kernel take less GPU memory, as a clause in the imperative."""


def advice_on_sharing() -> str:
    """Return a sentence that says how to free the GPU memory of the notebook's kernel."""
    return "To free the notebook's GPU memory, " + (", or ".join(SHARING_ADVICE.active()) or "restart it")


def failure() -> str | None:
    """Wait for the work on this process's GPUs. If one of them can no longer be used, say so in a clause."""
    for library in GPU_LIBRARIES.active():
        with tolerating("check the GPU"):
            error = library.failure()
            if error is not None:
                return f"the GPU has failed ({first_line(error, 200)})"
    return None


def free_caches() -> None:
    """Give the memory of deleted objects back to the driver, so that other processes can use it."""
    for library in GPU_LIBRARIES.active():
        with contextlib.suppress(RuntimeError):  # the GPU has failed, which `failure` reports
            library.free_cache()


def is_used_here() -> bool:
    """Return whether this process uses a GPU. Only its exit gives all of that GPU's memory back."""
    return _has_device_file(os.getpid()) or any(library.is_used() for library in GPU_LIBRARIES.active())


def is_used_under(pid: int) -> bool:
    """Return whether a process or one of its descendants, such as an inference server, has opened a GPU."""
    from lakeshore.base.processes import tree  # it loads psutil, and most workers never keep a process

    return _has_device_file(pid) or any(_has_device_file(each.pid) for each in tree.descendants(pid))


def _has_device_file(pid: int) -> bool:
    return any(path.startswith(_DEVICE_FILES) for path in opened_by(pid))
