"""Pickle and update dense tensors. This module implements `lakeshore.cells.arrays.Tensors`."""

from __future__ import annotations

import contextlib
import importlib
import operator
import pickle
import sys
from typing import Any, NamedTuple

from lakeshore.cells import arrays, updates
from lakeshore.cells.arrays import Span
from lakeshore.cells.pickling.reducers import Pickler
from lakeshore.cells.pickling.reductions import Call, Reduction
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.trained.left_behind import CanSend, stand_ins
from lakeshore.integrations.torch import lost_graphs
from lakeshore.integrations.torch.devices import backends, cpu_copies, records, reducers

_State = tuple[Any, dict[str, Any], dict[str, Any]]
"""The gradient, the ``__dict__``, and the hooks and slots by their names."""

address_of = cpu_copies.address_of
read_devices = cpu_copies.refresh


def write_to_device(array: Any) -> None:
    """If an array is a copy of a device's memory, write it back."""
    cpu_copy = cpu_copies.at(arrays.address_of(array))
    if cpu_copy is not None:
        cpu_copy.push(*arrays.bounds(array))


def _without_overrides() -> Any:
    """Return a context in which no ``__torch_function__`` of a subclass can change or observe operations."""
    return sys.modules["torch"]._C.DisableTorchFunctionSubclass()


def is_dense(tensor: Any) -> bool:
    """Return whether a tensor is dense, and is a plain one or a parameter without a pickle of its own."""
    torch = sys.modules["torch"]
    kind = type(tensor)
    if kind is not torch.Tensor and kind.__reduce_ex__ is not torch.nn.Parameter.__reduce_ex__:
        return False
    if "numpy" not in sys.modules:  # PyTorch imports it if it is installed
        return False
    if kind.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__:  # it may have no memory
        return False
    with _without_overrides():
        is_special = tensor.is_quantized or tensor.is_nested or tensor.is_meta
        return tensor.layout is torch.strided and not is_special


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
    with _without_overrides():
        data = Call(make_tensor, _arguments_for(tensor))
        if type(tensor) is not torch.Tensor and type(tensor) is not torch.nn.Parameter:
            data = _with_class_of(tensor, data)
        return *data, _state_of(tensor, can_send), None, None, fill_tensor


def reduce_parameter(parameter: Any, pickler: Pickler) -> Any:
    """Reduce a parameter that is not dense, such as one on the meta device, without losing its class."""
    torch = sys.modules["torch"]
    reduced = reducers.reduce_subclass(parameter, pickler) or parameter.__reduce_ex__(5)
    lazy = torch.nn.UninitializedParameter
    drops_class = reduced[0] in (torch._utils._rebuild_parameter, torch._utils._rebuild_parameter_with_state)
    drops_attributes = type(parameter).__reduce_ex__ is lazy.__reduce_ex__
    if type(parameter) in (torch.nn.Parameter, lazy) or not (drops_class or drops_attributes):
        return reduced
    with _without_overrides():
        data = torch.Tensor.detach(parameter)
        if type(data) is type(parameter):  # it only wraps other tensors
            return torch.Tensor.__reduce_ex__(parameter, 5)
        state = _state_of(parameter, pickler.can_send)
        return *_with_class_of(parameter, data), state, None, None, fill_tensor


def _with_class_of(parameter: Any, data: object) -> Call:
    """Return the call that gives data a parameter's class. The constructor may take anything, or quantize."""
    make = Call(getattr, (sys.modules["torch"].Tensor, "_make_subclass"))
    return Call(operator.call, (make, type(parameter), data, parameter.requires_grad))


def _arguments_for(tensor: Any) -> tuple[Any, ...]:
    """Return the arguments of `make_tensor`, and record where the tensor and its gradient belong."""
    torch = sys.modules["torch"]
    devices = records.to_send(tensor)
    plain = torch.Tensor.detach(tensor).resolve_conj().resolve_neg()
    if plain.device.type != backends.CPU and not cpu_copies.is_needed(str(plain.device)):
        plain = plain.cpu()
    is_parameter = type(tensor) is not torch.Tensor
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
    grad = _grad_of(tensor)
    if grad is not None and records.can_have(grad) and grad.device == tensor.device:
        records.put(grad, devices)
    return data, *form, is_parameter, tensor.requires_grad, step


def _grad_of(tensor: Any) -> Any:
    return tensor.grad if tensor.is_leaf else None  # PyTorch warns about reading that of another tensor


def _state_of(tensor: Any, can_send: CanSend) -> _State:
    attributes = vars(tensor) | stand_ins(tensor, vars(tensor), can_send)
    return _grad_of(tensor), attributes, _hooks_of(tensor) | updates.slot_values(tensor)


def _memory_of(tensor: Any) -> Span | None:
    """Return the bytes from a tensor's first item to its last, or None if it is empty."""
    if not tensor.numel():
        return None
    last = sum((length - 1) * stride for length, stride in zip(tensor.shape, tensor.stride(), strict=True))
    storage = tensor.untyped_storage()
    # A ``resize_`` that fails still changes the shape, and reading such a tensor would crash the process.
    if (tensor.storage_offset() + last + 1) * tensor.element_size() > storage.nbytes():
        raise Obstacle(
            "it has a tensor that is larger than its storage. To enlarge a tensor that came from another "
            "process, call `clone()` before `resize_()`"
        )
    owner = tensor if tensor.device.type == backends.CPU else cpu_copies.of(tensor).array
    low = address_of(tensor)
    assert low is not None
    span = Span(low, low + (last + 1) * tensor.element_size(), owner, writable=True)
    span.remake = make_memory
    if owner is tensor:
        span.movable = _Storage(storage, storage.data_ptr())
    return span


def make_memory(content: Any) -> Any:
    """Return an array of bytes in a new storage, which a tensor can resize, as a quantizer's does."""
    torch = importlib.import_module("torch")
    storage = torch.empty(memoryview(content).nbytes, dtype=torch.uint8, device="cpu").untyped_storage()
    span = Span(storage.data_ptr(), storage.data_ptr() + storage.nbytes(), storage, writable=True)
    span.movable = _Storage(storage, storage.data_ptr())
    span.remake = make_memory
    array = span.array()
    memoryview(array)[:] = memoryview(content).cast("B")
    return array


def _cpu_storage_of(data: Any) -> Any:
    """Return a storage that consists of the memory of an array of bytes."""
    movable = getattr(getattr(data.base, "base", None), "movable", None)
    if movable is not None:
        if (movable.storage.data_ptr(), movable.storage.nbytes()) == (arrays.address_of(data), data.nbytes):
            return movable.storage
        movable.pin()
    return sys.modules["torch"].from_numpy(data).untyped_storage()


def _hooks_of(tensor: Any) -> dict[str, Any]:
    """Return the hooks on a tensor's gradient, by the attribute that holds them."""
    if not tensor.is_leaf:
        return {}
    hooks = {name: getattr(tensor, name, None) for name in ("_backward_hooks", "_post_accumulate_grad_hooks")}
    return {name: functions for name, functions in hooks.items() if functions is not None}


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
        tensor = cpu_copies.view_of(_cpu_storage_of(data), dtype, 0, shape, strides)
        if here != backends.CPU:
            tensor = tensor.to(here)
    records.put(tensor, devices)
    if is_parameter:
        return torch.nn.Parameter(tensor, requires_grad)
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


def fill_tensor(tensor: Any, state: _State) -> None:
    """Set the gradient, the attributes and the hooks of a rebuilt tensor."""
    torch = sys.modules["torch"]
    grad, attributes, members = state
    vars(tensor).update(attributes)
    allocate_again(tensor)
    with _without_overrides():
        for name, value in members.items():
            object.__setattr__(tensor, name, value)
        if grad is not None:
            tensor.grad = grad if grad.device == tensor.device else grad.to(tensor.device)
        if type(tensor) is not torch.Tensor and is_dense(tensor):
            records.note_parameter(tensor, records.to_send(tensor), address_of(tensor))


def set_tensor(target: Any, new: Any) -> None:
    """Give a tensor the class, the memory, the gradient and the attributes of another."""
    with _without_overrides():
        if type(target) is not type(new):  # as after a lazy module's first forward pass
            target.__class__ = type(new)
        if target.is_leaf:
            # PyTorch refuses another shape or dtype for a tensor that has or requires a gradient.
            target.grad = None
            target.requires_grad = False
        _set_memory(target, new)
        if target.is_leaf and not new.is_leaf and lost_graphs.is_guarding():  # as after ``total += loss``
            lost_graphs.attach(target, type(new.grad_fn).__name__)
        if target.is_leaf:
            target.requires_grad = new.requires_grad
            target.grad = _grad_of(new)
            for name, hooks in _hooks_of(new).items():
                if getattr(target, name) is not hooks:
                    setattr(target, name, hooks)
    updates.set_vars(target, vars(new))
    updates.set_slots(target, updates.slot_values(new))


def _set_memory(target: Any, new: Any) -> None:
    base = sys.modules["torch"].Tensor
    data = base.detach(new)  # a subclass may redefine its `data` and its `shape`
    if _place_of(base.detach(target)) != _place_of(data):  # otherwise its anchor has the update
        base.data.__set__(target, data)
    devices = records.to_send(new)
    records.put(target, devices)
    if type(target) is not base:
        records.note_parameter(target, devices, address_of(target))


def _place_of(tensor: Any) -> tuple[Any, ...]:
    return tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype, tensor.device


# That state consists of CPU tensors in CUDA's managed memory: see ``get_paged`` in
# bitsandbytes/functional.py. The optimizer passes each tensor with ``is_paged`` to CUDA, which ends the
# process if the memory is ordinary.
def allocate_again(tensor: Any) -> None:
    """Move a rebuilt tensor into managed memory if it came from there.

    A machine without a GPU has no such memory. The tensor then keeps its values and its ``page_deviceid``, so
    it is paged again when it returns to a GPU.
    """
    if {"is_paged", "page_deviceid"} <= vars(tensor).keys():
        tensor.is_paged = False
        with contextlib.suppress(Exception):  # the error of a build without CUDA depends on its version
            import torch

            device = torch.device("cuda", tensor.page_deviceid % max(1, torch.cuda.device_count()))
            functional = importlib.import_module("bitsandbytes.functional")
            paged = functional.get_paged(*tensor.shape, dtype=tensor.dtype, device=device)
            tensor.data = paged.copy_(tensor)
            vars(tensor).update(vars(paged))
