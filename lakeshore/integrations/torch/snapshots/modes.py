"""Save PyTorch's autocast, inference mode and choice of attention kernels."""

from __future__ import annotations

import gc
import importlib
import sys
import threading
from collections.abc import Callable
from types import ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.base.patching import Patches, tolerating
from lakeshore.cells.resume.features import intercept
from lakeshore.cells.resume.obstacles import Obstacle

MODULE: Final = "torch.autograd.grad_mode"
_DEVICES: Final = ("cpu", "cuda", "hpu", "mps", "xla", "xpu")
_KERNELS: Final = ("cudnn", "flash", "math", "mem_efficient", "overrideable")


class _Autocast(NamedTuple):
    device: str
    is_enabled: bool
    dtype: Any


class _Autograd(NamedTuple):
    """The modes that leaving `torch.inference_mode` puts back."""

    is_grad_enabled: bool
    autocasts: list[_Autocast]


class _Inference(NamedTuple):
    """An open `torch.inference_mode` block. Its manager keeps the earlier modes in C++, out of reach."""

    manager: Any
    before: _Autograd


class Saved(NamedTuple):
    """The modes of the cell's thread. `nesting` is the number of open autocast blocks."""

    inferences: list[_Inference]
    autograd: _Autograd
    nesting: int
    has_cache: bool
    kernels: dict[str, bool]
    kernel_order: list[int] | None


class _OpenBlocks(threading.local):
    def __init__(self) -> None:
        self.inferences: list[_Inference] = []


_open: Final = _OpenBlocks()


def patch(patches: Patches, module: ModuleType) -> None:
    """Record the open `torch.inference_mode` blocks. Those of an earlier job may have ended unnoticed."""
    _open.inferences = []
    intercept(patches, module.inference_mode, "__enter__", _enter)
    intercept(patches, module.inference_mode, "__exit__", _leave)


def _enter(original: Callable[..., Any], manager: Any) -> Any:
    with tolerating("record PyTorch's inference mode"):
        _open.inferences.append(_Inference(manager, _read_autograd(sys.modules["torch"])))
    return original(manager)


def _leave(original: Callable[..., Any], manager: Any, *exc_info: Any) -> Any:
    _open.inferences = [block for block in _open.inferences if block.manager is not manager]
    return original(manager, *exc_info)


def read() -> Saved:
    """Return the modes of this thread."""
    torch = sys.modules["torch"]
    torch.autocast_increment_nesting()
    nesting = torch.autocast_decrement_nesting()
    autograd = _read_autograd(torch)
    if nesting:
        _check_autocast(torch, autograd)
    getters = {name: getattr(torch._C, f"_get_{name}_sdp_enabled", None) for name in _KERNELS}
    kernels = {name: get() for name, get in getters.items() if get is not None}
    order = getattr(torch._C, "_get_sdp_priority_order", lambda: None)()
    return Saved(list(_open.inferences), autograd, nesting, torch.is_autocast_cache_enabled(), kernels, order)


def _read_autograd(torch: Any) -> _Autograd:
    devices: list[str] = []
    if hasattr(torch, "get_autocast_dtype"):  # since PyTorch 2.4
        devices = [*_DEVICES, torch._C._get_privateuse1_backend_name()]
    autocasts = [
        _Autocast(device, torch.is_autocast_enabled(device), torch.get_autocast_dtype(device))
        for device in devices
        if torch.amp.is_autocast_available(device)
    ]
    return _Autograd(torch.is_grad_enabled(), autocasts)


def _check_autocast(torch: Any, autograd: _Autograd) -> None:
    """Refuse a block that trains. It keeps using the weights that it has cast, even after they change."""
    is_casting = any(autocast.is_enabled for autocast in autograd.autocasts)
    may_be_stale = is_casting and autograd.is_grad_enabled and torch.is_autocast_cache_enabled()
    if not autograd.autocasts or (may_be_stale and _has_weights(torch)):
        raise Obstacle(
            "an `autocast` block keeps copies of the weights, which cannot be saved. Move the block into the "
            "loop, around the forward pass"
        )


def _has_weights(torch: Any) -> bool:
    tensors = (obj for obj in gc.get_objects() if issubclass(type(obj), torch.Tensor))
    return any(tensor.requires_grad for tensor in tensors)


def write(saved: Saved) -> None:
    """Give this thread the modes that `read` has returned."""
    torch = importlib.import_module("torch")
    n_kept = len(saved.inferences)
    for block in reversed(_open.inferences[n_kept:]):
        block.manager.__exit__(None, None, None)
    for block in saved.inferences[len(_open.inferences) :]:
        _write_autograd(torch, block.before)
        block.manager.__enter__()
    _write_autograd(torch, saved.autograd)
    nesting = torch.autocast_increment_nesting()
    while nesting != saved.nesting:
        step = (
            torch.autocast_increment_nesting if nesting < saved.nesting else torch.autocast_decrement_nesting
        )
        nesting = step()
    torch.set_autocast_cache_enabled(saved.has_cache)
    for name, is_enabled in saved.kernels.items():
        getattr(torch._C, f"_set_sdp_use_{name}")(is_enabled)
    if saved.kernel_order is not None:
        torch._C._set_sdp_priority_order(saved.kernel_order)


def _write_autograd(torch: Any, autograd: _Autograd) -> None:
    torch.set_grad_enabled(autograd.is_grad_enabled)
    for autocast in autograd.autocasts:
        torch.set_autocast_enabled(autocast.device, autocast.is_enabled)
        torch.set_autocast_dtype(autocast.device, autocast.dtype)
