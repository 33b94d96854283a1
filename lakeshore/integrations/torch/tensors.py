"""Pickle and update dense tensors. This module implements `lakeshore.cells.arrays.Tensors`."""

from __future__ import annotations

import importlib
import pickle
import sys
from typing import Any, NamedTuple

from lakeshore.cells import arrays, updates
from lakeshore.cells.arrays import Span
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.cells.trained.left_behind import CanSend, stand_ins
from lakeshore.integrations.stored_names import stored_as
from lakeshore.integrations.torch import lost_graphs
from lakeshore.integrations.torch.devices import backends, cpu_copies, records

address_of = cpu_copies.address_of
read_devices = cpu_copies.refresh


def write_to_device(array: Any) -> None:
    """If an array is a copy of a device's memory, write it back."""
    cpu_copy = cpu_copies.at(arrays.address_of(array))
    if cpu_copy is not None:
        cpu_copy.push(*arrays.bounds(array))


def is_dense(tensor: Any) -> bool:
    """Return whether a tensor is a plain, dense tensor or parameter."""
    torch = sys.modules["torch"]
    kind = type(tensor)
    if kind is not torch.Tensor and kind is not torch.nn.Parameter:
        return False
    return tensor.layout is torch.strided and not (tensor.is_quantized or tensor.is_nested or tensor.is_meta)


class _Storage(NamedTuple):
    """An `arrays.Movable`: a storage and its address, which ``resize_`` and ``share_memory_`` change."""

    storage: Any
    address: int

    def moved_bytes(self, low: int, high: int) -> bytes | None:
        if self.storage.data_ptr() == self.address:
            return None
        part = cpu_copies.bytes_of(self.storage)[low - self.address : high - self.address]
        content: bytes = part.clone().numpy().tobytes()
        return content.ljust(high - low, b"\0")  # the storage may have shrunk

    def pin(self) -> None:
        cpu_copies.bytes_of(self.storage)[:0].numpy()  # PyTorch never resizes what NumPy has seen


def reduce_tensor(tensor: Any, can_send: CanSend) -> Reduction:
    """Return how to pickle a tensor: its memory as an array of bytes, its gradient and its attributes."""
    torch = sys.modules["torch"]
    devices = records.to_send(tensor)
    plain = tensor.detach().resolve_conj().resolve_neg()
    if plain.device.type != backends.CPU and not cpu_copies.is_needed(str(plain.device)):
        plain = plain.cpu()
    is_parameter = type(tensor) is torch.nn.Parameter
    span = _memory_of(plain)
    if is_parameter:
        former = records.note_parameter(tensor, devices, address_of(plain))
        if span is not None:
            span.former = former
    data = None if span is None else span.array()
    form = (plain.dtype, tuple(plain.shape), plain.stride(), ",".join(devices))
    step = None
    if tensor.grad_fn is not None:
        step = type(tensor.grad_fn).__name__
    grad = tensor.grad if tensor.is_leaf else None  # PyTorch warns about reading that of another tensor
    if grad is not None and records.can_have(grad) and grad.device == tensor.device:
        records.put(grad, devices)
    state = (grad, vars(tensor) | stand_ins(tensor, vars(tensor), can_send), _hooks_of(tensor))
    arguments = (data, *form, is_parameter, tensor.requires_grad, step)
    return make_tensor, arguments, state, None, None, fill_tensor


def _memory_of(tensor: Any) -> Span | None:
    """Return the bytes from a tensor's first item to its last, or None if it is empty."""
    if not tensor.numel():
        return None
    owner = tensor if tensor.device.type == backends.CPU else cpu_copies.of(tensor).array
    low = address_of(tensor)
    assert low is not None
    last = sum((length - 1) * stride for length, stride in zip(tensor.shape, tensor.stride(), strict=True))
    span = Span(low, low + (last + 1) * tensor.element_size(), owner, writable=True)
    if owner is tensor:
        storage = tensor.untyped_storage()
        span.movable = _Storage(storage, storage.data_ptr())
    return span


def _hooks_of(tensor: Any) -> dict[str, Any]:
    """Return the hooks on a tensor's gradient, by the attribute that holds them."""
    if not tensor.is_leaf:
        return {}
    hooks = {name: getattr(tensor, name, None) for name in ("_backward_hooks", "_post_accumulate_grad_hooks")}
    return {name: functions for name, functions in hooks.items() if functions is not None}


@stored_as("cells.arrays")
def make_tensor(
    data: Any,
    dtype: Any,
    shape: tuple[int, ...],
    strides: tuple[int, ...],
    device: str,
    is_parameter: bool,
    requires_grad: bool,
    step: str | None,
) -> Any:
    """Rebuild a tensor. `device` is its record (see `records`), joined by commas."""
    torch = importlib.import_module("torch")
    devices = tuple(device.split(","))
    here = backends.choose(devices, dtype)
    if data is not None and not data.flags.writeable:  # PyTorch has no read-only tensors
        data = data.copy()
    if data is None:
        tensor = torch.empty(shape, dtype=dtype, device="cpu").to(here)
    elif cpu_copies.is_needed(here):
        storage, offset = _storage_for(data, here, dtype.itemsize)
        tensor = cpu_copies.view_of(storage, dtype, offset, shape, strides)
    else:
        tensor = cpu_copies.view_of(torch.from_numpy(data).untyped_storage(), dtype, 0, shape, strides)
        if here != backends.CPU:
            tensor = tensor.to(here)
    records.put(tensor, devices)
    if is_parameter:
        parameter = torch.nn.Parameter(tensor, requires_grad)
        records.note_parameter(parameter, devices, address_of(tensor))
        return parameter
    if step is None:
        return tensor.requires_grad_(requires_grad)
    return lost_graphs.attach(tensor, step)


def _storage_for(data: Any, device: str, item_bytes: int) -> tuple[Any, int]:
    """Return a storage on a device that contains these bytes, and their offset in items.

    The first view of an anchor uploads all of it, and the others share that storage.
    """
    address = arrays.address_of(data)
    cpu_copy = cpu_copies.at(address)
    if cpu_copy is None:
        anchor = data
        while type(anchor.base) is type(data) and anchor.base.flags.writeable:
            anchor = anchor.base
        low, high = arrays.bounds(anchor)
        storage = cpu_copies.upload(Span(low, high, anchor, writable=True).array(), device)
    elif cpu_copy.device == device:
        low = cpu_copy.low
        storage = cpu_copy.storage()
    else:  # tensors on two devices cannot share their memory
        return cpu_copies.upload(data.copy(), device), 0
    offset, misaligned = divmod(address - low, item_bytes)
    if misaligned:
        raise pickle.UnpicklingError("the tensor overlaps another one, and is not aligned in their memory")
    return storage, offset


@stored_as("cells.arrays")
def fill_tensor(tensor: Any, state: tuple[Any, dict[str, Any], dict[str, Any]]) -> None:
    """Set the gradient, the attributes and the hooks of a rebuilt tensor."""
    grad, attributes, hooks = state
    for name, functions in hooks.items():
        setattr(tensor, name, functions)
    if grad is not None:
        tensor.grad = grad if grad.device == tensor.device else grad.to(tensor.device)
    vars(tensor).update(attributes)


@stored_as("cells.updates")
def set_tensor(target: Any, new: Any) -> None:
    """Give a tensor the memory, the gradient and the attributes of another."""
    torch = sys.modules["torch"]
    if torch.nn.parameter.is_lazy(target):  # as `materialize` does on a lazy module's first forward pass
        target.data = new.data
        target.__class__ = type(new)
    has_same_form = _form_of(target) == _form_of(new)
    if target.is_leaf:
        # PyTorch refuses another shape or dtype for a tensor that has or requires a gradient.
        target.grad = None
        target.requires_grad_(False)
    if not has_same_form or target.data_ptr() != new.data_ptr():  # otherwise its anchor has the update
        target.data = new.data
    devices = records.to_send(new)
    records.put(target, devices)
    if type(target) is torch.nn.Parameter:
        records.note_parameter(target, devices, address_of(target))
    if target.is_leaf and not new.is_leaf and lost_graphs.is_guarding():  # as after ``total += loss``
        lost_graphs.attach(target, type(new.grad_fn).__name__)
    if target.is_leaf:
        target.requires_grad_(new.requires_grad)
        target.grad = new.grad if new.is_leaf else None
        for name, hooks in _hooks_of(new).items():
            if getattr(target, name) is not hooks:
                setattr(target, name, hooks)
    updates.set_vars(target, vars(new))


def _form_of(tensor: Any) -> tuple[Any, ...]:
    return tensor.shape, tensor.stride(), tensor.dtype, tensor.device
