"""What PyTorch knows about the GPUs of this process."""

from __future__ import annotations

import contextlib
import sys
from typing import Any, Final

from lakeshore.integrations.torch.devices import backends, idle_gpu, records
from lakeshore.worker.children.gpu_use import GPU_LIBRARIES, SHARING_ADVICE, GpuLibrary

_WITH_DEVICE_FILES: Final = ("cuda", "xpu")


def _names() -> list[str]:
    torch = sys.modules["torch"]
    if not hasattr(torch, "accelerator"):  # before PyTorch 2.6
        return ["MPS"] if hasattr(torch, "backends") and torch.backends.mps.is_available() else []
    with contextlib.suppress(RuntimeError):  # PyTorch 2.6 raises if it was built without an accelerator
        device = torch.accelerator.current_accelerator()
        if device is not None:
            return [device.type.upper()] * backends.count(device.type)
    return []


def _is_used() -> bool:
    """Return whether PyTorch has memory on an Apple GPU, or has the device of a plugin."""
    torch = sys.modules["torch"]
    try:
        device = torch.accelerator.current_accelerator()
        if device is None or device.type in _WITH_DEVICE_FILES:
            return False
        return device.type != "mps" or bool(torch.mps.current_allocated_memory())
    except Exception:  # noqa: BLE001 - before PyTorch 2.7, without the device, or a stub that raises anything
        return False


def _initialized_with(function: str) -> list[Any]:
    """Return the modules, such as `torch.cuda`, that are initialized and have a function."""
    try:
        modules = [each for each in map(backends.module_of, backends.gpu_types()) if hasattr(each, function)]
        return [each for each in modules if hasattr(each, "is_initialized") and each.is_initialized()]
    except Exception:  # noqa: BLE001 - a stub may raise anything
        return []


def _failure() -> str | None:
    """Return the error of a GPU. CUDA may report it only when the process waits for the device.

    After a device-side assert or an illegal address, "the process must be terminated and relaunched". See
    ``cudaErrorAssert`` in https://docs.nvidia.com/cuda/cuda-runtime-api/group__CUDART__TYPES.html
    """
    for backend in _initialized_with("synchronize"):
        try:
            _synchronize(backend)
        except RuntimeError as error:
            return str(error)
    return None


def _synchronize(backend: Any) -> None:
    torch = sys.modules["torch"]
    has_context = getattr(torch._C, "_cuda_hasPrimaryContext", None)
    if backend is not torch.cuda or has_context is None:
        backend.synchronize()
        return
    # Waiting for any other device would create a context there, which takes some of its memory.
    for index in filter(has_context, range(backend.device_count())):
        backend.synchronize(index)


def _free_cache() -> None:
    """See https://docs.pytorch.org/docs/stable/notes/cuda.html#memory-management for the cache."""
    for backend in _initialized_with("empty_cache"):
        backend.empty_cache()
    if backends.count("mps"):  # it has no `is_initialized`
        backends.module_of("mps").empty_cache()


SHARING_ADVICE.add("torch", "delete its tensors and call `torch.cuda.empty_cache()`")
GPU_LIBRARIES.add(
    "torch",
    GpuLibrary(_names, _is_used, _failure, _free_cache, idle_gpu.warnings_for, records.any_from_elsewhere),
)
