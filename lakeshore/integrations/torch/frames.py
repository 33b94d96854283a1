"""Copy tensors for the debugger. Their own pickles have neither a gradient nor a ``grad_fn``.

The copy of a tensor on a device is on the CPU, so that the debugger needs no GPU, but it names that device.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.frame_copies import COPIES
from lakeshore.integrations.torch import lost_graphs, tensors

_NEEDS = Needs(
    "show the gradients of tensors in the debugger",
    ["torch:_C.DisableTorchFunctionSubclass", "torch:Tensor._make_subclass"],
)


def _reduce(tensor: Any) -> Any:
    torch = sys.modules["torch"]
    with torch._C.DisableTorchFunctionSubclass():
        grad = tensor.grad if tensor.is_leaf or tensor.retains_grad else None  # PyTorch warns about any other
        step = None if tensor.grad_fn is None else type(tensor.grad_fn).__name__
        # PyTorch would pickle all the memory that this tensor is a view of.
        is_view = tensors.is_dense(tensor) and tensor.untyped_storage().nbytes() > tensor.nbytes
        if grad is None and step is None and not is_view and tensor.is_cpu:
            return None
        data = torch.Tensor.detach(tensor).to("cpu", copy=True) if tensors.is_dense(tensor) else tensor
        make, parts = data.__reduce_ex__(4)
        arguments = make, parts, type(tensor), tensor.requires_grad, step, str(tensor.device)
    return _rebuild, arguments, (grad, dict(vars(tensor)), {}), None, None, tensors.fill_tensor


def _rebuild(
    make: Any, parts: tuple[Any, ...], kind: type, requires_grad: bool, step: str | None, device: str = "cpu"
) -> Any:
    if device != "cpu":
        kind = _as_on_device(kind, device)
    data = make(*parts)
    if not data.is_leaf:  # the pickle of a subclass gives an alias
        data = data.detach()
    if type(data) is not kind:
        data = sys.modules["torch"].Tensor._make_subclass(kind, data)
    if step is None:
        return data.requires_grad_(requires_grad)
    return lost_graphs.attach(data.requires_grad_(False), step)


@functools.cache
def _as_on_device(kind: type, name: str) -> type:
    """Return a subclass whose instances claim to be on a device. Its name is what their `repr` shows."""
    torch = sys.modules["torch"]
    device = torch.device(name)
    members = {"device": device, "is_cpu": False, "is_cuda": device.type == "cuda"}
    members["__torch_function__"] = torch.nn.Parameter.__torch_function__  # operations give plain tensors
    return type(kind)("tensor", (kind,), members)


COPIES.add("torch:Tensor", _reduce, _NEEDS)
