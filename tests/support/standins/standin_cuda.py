"""Make PyTorch report one CUDA device while the environment variable STANDIN_CUDA is set.

Unlike with `standin`, a tensor stays on the CPU, and only `to`, `cpu` and `device` say otherwise. Both can be
used in one process, which then stands for machines with two kinds of GPU.
"""

import os
import weakref

import torch

_on_cuda = weakref.WeakSet()
_to = torch.Tensor.to
_device = torch.Tensor.device


def _is_on_cuda(tensor):
    return torch._C._has_storage(tensor) and tensor.untyped_storage() in _on_cuda


def _move(tensor, *args, **kwargs):
    if not (args and isinstance(args[0], (str, torch.device))):
        return _to(tensor, *args, **kwargs)
    if torch.device(args[0]).type != "cuda":
        return _to(tensor.clone() if _is_on_cuda(tensor) else tensor, *args, **kwargs)
    if _is_on_cuda(tensor):
        return tensor
    copy = tensor.clone()
    _on_cuda.add(copy.untyped_storage())
    return copy


torch.Tensor.to = _move
torch.Tensor.cpu = lambda tensor: _move(tensor, "cpu")
torch.Tensor.device = property(
    lambda tensor: torch.device("cuda:0") if _is_on_cuda(tensor) else _device.__get__(tensor)
)
torch.cuda.is_available = lambda: "STANDIN_CUDA" in os.environ
torch.cuda.device_count = lambda: int(torch.cuda.is_available())
