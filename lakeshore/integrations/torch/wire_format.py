"""Codec for dense PyTorch tensors (code 2), which are unpacked on the CPU and without their graph.

The body is packed [dtype, shape, raw bytes in C order, little-endian]; dtype is torch's name ("float32").

A tensor that is not contiguous, requires a gradient or has attributes has one more field before the bytes:
packed [strides, requires_grad, attributes]. The bytes are then its memory, which the strides refer to.
"""

from __future__ import annotations

import ctypes
import math
import sys
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import msgpack
import torch

from lakeshore.wire.codecs import Refused, fields, plain_packb
from lakeshore.wire.large import LARGE, Fields, Parts, with_raw
from lakeshore.wire.owned import Pending
from lakeshore.wire.versions import is_for_legacy_client

_NAMES = (
    *("bool", "uint8", "uint16", "uint32", "uint64", "int8", "int16", "int32", "int64"),
    *("float16", "float32", "float64", "complex32", "complex64", "complex128", "bfloat16"),
    *("float8_e4m3fn", "float8_e4m3fnuz", "float8_e5m2", "float8_e5m2fnuz", "float8_e8m0fnu"),
)
_DTYPES = {name: getattr(torch, name) for name in _NAMES if hasattr(torch, name)}
_NAME_OF = {dtype: name for name, dtype in _DTYPES.items()}


def encoder(kind: type) -> tuple[int, Callable[[Any], bytes | Parts]] | None:
    """Return the codec for exactly `torch.Tensor`, or None. Raises `Refused` for subclasses and modules."""
    if kind is torch.Tensor:
        return 2, encode_tensor
    if issubclass(kind, torch.Tensor):
        raise Refused(
            f"a {kind.__name__} cannot be sent because it would arrive as a plain tensor; use "
            "value.detach() instead"
        )
    if issubclass(kind, torch.nn.Module):
        raise Refused(
            f"a torch module ({kind.__name__}) cannot be sent because it contains code; use "
            "dict(value.state_dict()) instead"
        )
    return None


def encode_tensor(value: torch.Tensor) -> bytes | Parts:
    """Return the body of a dense tensor."""
    if value.layout is not torch.strided or value.is_quantized or value.device.type == "meta":
        raise Refused(
            f"only dense tensors are supported, and this tensor (layout {value.layout}, dtype "
            f"{value.dtype}, device {value.device}) is not dense; use value.to_dense() instead"
        )
    name = _NAME_OF.get(value.dtype)
    if name is None or sys.byteorder != "little":
        raise Refused(
            f"a tensor of dtype {value.dtype} is not supported; use value.to(torch.float32) instead"
        )
    head: list[Any] = [name, list(value.shape)]
    dense = value.detach().cpu().resolve_conj().resolve_neg()
    attributes = _attributes(value)
    has_details = value.requires_grad or attributes or not dense.is_contiguous()
    if has_details and not is_for_legacy_client.get():
        if _span(dense.shape, dense.stride()) > dense.numel():  # the gaps of a slice are not sent
            dense = dense.clone()
        head.append(plain_packb([list(dense.stride()), value.requires_grad, attributes]))
        dense = dense.as_strided([_span(dense.shape, dense.stride())], [1])
    return with_raw(plain_packb(head), memory_of(dense.contiguous()) if dense.numel() else b"")


def loses_state(parts: list[Any]) -> bool:
    """Return whether a value with these parts has a tensor that the codec would accept, but not restore."""
    tensors = [part for part in parts if type(part) is torch.Tensor and is_dense(part)]
    if not tensors:
        return False
    from lakeshore.integrations.torch.devices import records  # only a job with such a value needs it

    for tensor in tensors:
        hooks = tensor._backward_hooks or getattr(tensor, "_post_accumulate_grad_hooks", None)
        if not tensor.is_cpu or hooks or (tensor.is_leaf and tensor.grad is not None):
            return True
        if records.known(tensor) not in (None, ("cpu",)) or len(_attributes(tensor)) < len(vars(tensor)):
            return True
    storages = [tensor.untyped_storage() for tensor in tensors]
    arrays = [part for part in parts if hasattr(type(part), "__array_interface__") and hasattr(part, "base")]
    extents = [(each.data_ptr(), each.nbytes()) for each in storages]
    extents += [(each.__array_interface__["data"][0], each.nbytes) for each in arrays if each.ndim]
    has_views = any(low + size > later for (low, size), (later, _) in pairwise(sorted(extents)))
    return has_views or any(type(part) in (list, dict) for part in parts)


def _attributes(value: torch.Tensor) -> dict[str, Any]:
    """Return the simple attributes that the user has set. The private ones belong to libraries."""
    return {
        name: item
        for name, item in vars(value).items()
        if not name.startswith("_") and type(item) in (str, int, float, bool, type(None))
    }


def _span(shape: Sequence[int], strides: Sequence[int]) -> int:
    """Return the number of items in memory from a tensor's first item to its last."""
    if 0 in shape:
        return 0
    return 1 + sum((length - 1) * stride for length, stride in zip(shape, strides, strict=True))


def is_dense(value: torch.Tensor) -> bool:
    """Return whether a tensor is dense, and not of a subclass."""
    is_strided = type(value) is torch.Tensor and value.layout is torch.strided
    return is_strided and not (value.is_nested or value.is_quantized)


def is_plain(value: torch.Tensor) -> bool:
    """Return whether a tensor is fully described by its dtype, its shape and contiguous CPU memory."""
    return (
        is_dense(value)
        and value.device.type == "cpu"
        and value.is_contiguous()
        and not (value.is_conj() or value.is_neg() or vars(value))
    )


def memory_of(dense: torch.Tensor) -> Any:
    """Return the memory of a contiguous tensor on the CPU, as a buffer that keeps the tensor alive."""
    memory: Any = (ctypes.c_ubyte * (dense.numel() * dense.element_size())).from_address(dense.data_ptr())
    memory.tensor = dense
    return memory


def decode_tensor(body: bytes | Fields) -> torch.Tensor:
    """Decode a tensor. The result is writable and does not share its memory."""
    name, shape, *details, raw = fields(body, 3, "a tensor", optional=1)
    dtype = _DTYPES.get(name) if type(name) is str else None
    if dtype is None:
        raise ValueError(f"a tensor's dtype {name!r} is not known to torch {torch.__version__}")
    if type(shape) is not list or not all(type(n) is int and n >= 0 for n in shape) or len(shape) > 64:
        raise ValueError("the shape of a tensor must be a list of at most 64 non-negative ints")
    may_share = type(body) is Fields
    # Without `detach`, the tensor would be a view, which autograd treats differently.
    if not details:
        return _items(raw, dtype, math.prod(shape), may_share=may_share).reshape(shape).detach()
    strides, requires_grad, attributes = msgpack.unpackb(details[0], max_ext_len=0)
    items = _items(raw, dtype, _span(shape, strides), may_share=may_share)
    tensor = items.as_strided(shape, strides).detach()  # it checks that the tensor stays within `items`
    vars(tensor).update((key, item) for key, item in attributes.items() if not hasattr(tensor, key))
    return tensor.requires_grad_(requires_grad)


def _items(raw: object, dtype: torch.dtype, count: int, *, may_share: bool) -> torch.Tensor:
    """Return a flat tensor with these bytes."""
    if not isinstance(raw, (bytes, memoryview, Pending)) or count * dtype.itemsize != len(raw):
        raise ValueError("the size of a tensor's data does not match its shape and dtype")
    if not raw:
        return torch.empty(0, dtype=dtype)
    if isinstance(raw, Pending):
        items = torch.empty(count, dtype=dtype, device="cpu")
        raw.read_into(memoryview(memory_of(items)).cast("B"))
    else:
        items = torch.frombuffer(raw if may_share else bytearray(raw), dtype=dtype)
    if dtype is torch.bool and items.view(torch.uint8).max() > 1:
        raise ValueError(
            "the data of a bool tensor must contain only the bytes 0 and 1, but another byte was found"
        )
    return items.clone() if len(raw) < LARGE else items  # only a tensor that owns its memory can grow
