"""Pickle NumPy arrays and PyTorch tensors so that those that share memory still share it after loading.

An *anchor* is a contiguous array whose bytes are stored in the pickle. Every array or tensor within an
anchor's memory is pickled as a view of it. For a tensor on a device, that memory is its shadow (see
`lakeshore.integrations.torch.devices.cpu_copies`). Pickling imports neither library unless it is already
loaded.
"""

from __future__ import annotations

import bisect
import importlib
import mmap
import operator
import pickle
import sys
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from lakeshore.analysis.modules import loaded_class
from lakeshore.cells.pickling import passes
from lakeshore.integrations import libraries
from lakeshore.integrations.torch import lost_graphs
from lakeshore.integrations.torch.devices import backends, cpu_copies, records

_COPIED_BYTES: Final = 1 << 20
"""Arrays below this size are copied out of the buffer, so that they own their data like new arrays."""
_COMPARED_BYTES: Final = 1 << 20
"""How much of two arrays is compared at a time."""


def is_array(obj: object) -> bool:
    """Return whether `obj` is a plain, non-empty NumPy array that contains no Python objects."""
    array: Any = obj
    return _is_exactly(obj, "ndarray") and not array.dtype.hasobject and array.nbytes > 0


def _is_exactly(obj: object, name: str) -> bool:
    """Return whether `obj` is of the NumPy class with this name, and not of a subclass."""
    kind = type(obj)
    return kind.__name__ == name and kind is loaded_class("numpy", name)


def is_tensor(obj: object) -> bool:
    """Return whether `obj` is a plain, dense PyTorch tensor or parameter."""
    kind = type(obj)
    if kind.__module__ not in ("torch", "torch.nn.parameter"):
        return False
    torch = sys.modules["torch"]
    if kind is not torch.Tensor and kind is not torch.nn.Parameter:
        return False
    tensor: Any = obj
    return tensor.layout is torch.strided and not (tensor.is_quantized or tensor.is_nested or tensor.is_meta)


def address_of(array: Any) -> int:
    """Return the address of an array's first item."""
    address: int = array.__array_interface__["data"][0]
    return address


def bounds(array: Any) -> tuple[int, int]:
    """Return the start and end addresses of an array's memory; the end is exclusive."""
    low = high = address_of(array)
    for length, stride in zip(array.shape, array.strides, strict=True):
        if stride < 0:
            low += (length - 1) * stride
        else:
            high += (length - 1) * stride
    return low, high + array.itemsize


class _Movable(NamedTuple):
    """A storage of PyTorch and its address, which ``resize_`` and ``share_memory_`` change."""

    storage: Any
    address: int


class Span:
    """A range of memory addresses that keeps the `owner` of the memory alive.

    Attributes
    ----------
    former : int or None
        The address from which a change of device may have copied these bytes.
    movable : _Movable or None
        The storage that the range is a part of, if it is the memory of a tensor on the CPU.
    """

    def __init__(self, low: int, high: int, owner: object, *, writable: bool) -> None:
        self.owner = owner
        self.former: int | None = None
        self.movable: _Movable | None = None
        self.__array_interface__ = {
            "version": 3,
            "shape": (high - low,),
            "typestr": "|u1",
            "data": (low, not writable),
        }

    def array(self) -> Any:
        """Return the range as an array of bytes."""
        return importlib.import_module("numpy").asarray(self)


def _movable_of(array: Any) -> _Movable | None:
    span = array.base
    return span.movable if type(span) is Span else None


def leave_freed_memory(array: Any) -> None:
    """If an array stands for memory that a tensor has left, give it a copy of the tensor's present bytes."""
    movable = _movable_of(array)
    if movable is None or movable.storage.data_ptr() == movable.address:
        return
    start = address_of(array) - movable.address
    present = cpu_copies.bytes_of(movable.storage)[start : start + array.nbytes].clone().numpy()
    content = present.tobytes().ljust(array.nbytes, b"\0")  # the storage may have shrunk
    # Tables refer to this very object, and only unpickling can give an existing array other memory.
    array.__setstate__((array.shape, array.dtype, False, content))


def _pin(anchor: Any) -> None:
    """Forbid resizing the storage that an anchor stands for, as PyTorch does once NumPy has a view of it."""
    movable = _movable_of(anchor)
    if movable is not None:
        cpu_copies.bytes_of(movable.storage)[:0].numpy()


class _Extent(NamedTuple):
    """An array with its `bounds`."""

    low: int
    high: int
    array: Any


def _extent_of(array: Any) -> _Extent:
    low, high = bounds(array)
    return _Extent(low, high, array)


class Anchors:
    """A set of contiguous, non-overlapping arrays that can be looked up by address."""

    def __init__(self, arrays: Iterable[Any] = ()) -> None:
        self._extents: list[_Extent] = []
        contiguous = [_extent_of(array) for array in arrays if array.flags.forc]
        # Of the arrays that start at one address, the longest comes first and covers the others.
        for extent in sorted(contiguous, key=lambda extent: (extent.low, -extent.high)):
            if not self._extents or extent.low >= self._extents[-1].high:
                self._extents.append(extent)
        self._lows = [extent.low for extent in self._extents]

    def __iter__(self) -> Any:
        return (extent.array for extent in self._extents)

    def around(self, array: Any) -> Any:
        """Return the anchor whose memory contains all of an array, or None."""
        if not self._lows:
            return None
        low, high = bounds(array)
        index = bisect.bisect_right(self._lows, low) - 1
        if index < 0 or high > self._extents[index].high:
            return None
        return self._extents[index].array

    def extended(self, arrays: Iterable[Any]) -> Anchors:
        """Return these anchors plus a new one for each tensor and for each group of overlapping `arrays`."""
        loose = {id(array): _extent_of(array) for array in arrays if self.around(array) is None}
        new = []
        for group in _overlapping(loose.values()):
            is_of_tensor = type(group[0].array.base) is Span
            if len(group) > 1 or is_of_tensor:
                new.append(_anchor_of(group))
        return Anchors([*self, *new])


def _overlapping(extents: Iterable[_Extent]) -> list[list[_Extent]]:
    """Return the groups of arrays whose memory overlaps, each ordered by address."""
    groups: list[list[_Extent]] = []
    end = 0
    for extent in sorted(extents, key=lambda extent: extent.low):
        if extent.low >= end:
            groups.append([])
        groups[-1].append(extent)
        end = max(end, extent.high)
    return groups


def _anchor_of(group: list[_Extent]) -> Any:
    """Return a member that covers the memory of a group, or else a new array of that memory."""
    low = group[0].low
    high = max(extent.high for extent in group)
    members = [extent.array for extent in group]
    writable = any(array.flags.writeable for array in members)
    for array in sorted(members, key=lambda array: array.base is not None):  # prefer the memory's owner
        is_whole = array.flags.forc and bounds(array) == (low, high) and type(array.base) is not Span
        if is_whole and array.flags.writeable == writable:
            return array
    spans = [array.base for array in members if type(array.base) is Span and bounds(array) == (low, high)]
    whole = Span(low, high, members, writable=writable)
    whole.former = next((span.former for span in spans if span.former is not None), None)
    whole.movable = next(filter(None, map(_movable_of, members)), None)
    return whole.array()


def raw(array: Any) -> Any:
    """Return the bytes of an array, without copying them if the array is contiguous."""
    if not array.flags.forc:
        passes.step(array.nbytes)
        array = array.copy()
    return array.reshape(-1, order="A").view("u1")


def reduce_array(array: Any, anchors: Anchors) -> tuple[Any, ...]:
    """Return how to pickle an array: as a view of its anchor, or with its bytes as a buffer."""
    anchor = anchors.around(array)
    writable = array.flags.writeable
    if anchor is not None and anchor is not array:
        offset = address_of(array) - address_of(anchor)
        return make_view, (anchor, offset, array.shape, array.strides, array.dtype, writable)
    original = original_of(array, anchors)
    if original is not None:  # a change of device alone sends no data
        return operator.methodcaller("copy"), (original,)
    order = "F" if array.flags.fnc else "C"
    return make_array, (pickle.PickleBuffer(raw(array)), array.shape, order, array.dtype, writable)


def note_unchanged(objects: Iterable[object]) -> None:
    """Record, for the rest of this pass, which numbered objects are equal to their copies."""
    this_pass = passes.current()
    if this_pass is not None:
        this_pass.unchanged = {id(obj): obj for obj in objects if is_array(obj)}


def original_of(array: Any, anchors: Anchors) -> Any:
    """Return the part of an unchanged anchor that a parameter's memory is still a copy of, or None."""
    span = array.base
    this_pass = passes.current()
    if this_pass is None or type(span) is not Span or span.former is None:
        return None
    # This memory may have been freed. It is only read if an anchor keeps it alive.
    original = Span(span.former, span.former + array.nbytes, anchors, writable=False).array()
    anchor = anchors.around(original)
    if anchor is array or id(anchor) not in this_pass.unchanged:
        return None
    parts = (slice(start, start + _COMPARED_BYTES) for start in range(0, array.nbytes, _COMPARED_BYTES))
    return original if all((original[part] == array[part]).all() for part in parts) else None


def make_array(buffer: Any, shape: tuple[int, ...], order: str, dtype: Any, writable: bool) -> Any:
    """Rebuild an array from its bytes."""
    array = importlib.import_module("numpy").ndarray(shape, dtype, buffer, order=order)
    if array.nbytes < _COPIED_BYTES or (writable and not array.flags.writeable):
        array = array.copy(order="A")
    array.flags.writeable = writable
    return array


def make_view(
    anchor: Any, offset: int, shape: tuple[int, ...], strides: tuple[int, ...], dtype: Any, writable: bool
) -> Any:
    """Rebuild a view of an anchor."""
    _pin(anchor)
    view = importlib.import_module("numpy").ndarray(shape, dtype, raw(anchor), offset, strides)
    if not writable:
        view.flags.writeable = False
    return view


def is_mapped(obj: Any) -> bool:
    """Return whether `obj` is a `numpy.memmap` of a named file, and not copy-on-write."""
    if not _is_exactly(obj, "memmap"):
        return False
    return obj.filename is not None and obj.mode != "c" and mapping_of(obj) is not None


def mapping_of(obj: Any) -> Any:
    """Return the `numpy.memmap` that owns the memory of an array or view, or None if there is none."""
    if not (_is_exactly(obj, "ndarray") or _is_exactly(obj, "memmap")) or obj.size == 0:
        return None
    whole = obj
    base = obj.base
    while base is not None and type(base) is not mmap.mmap:
        whole = base
        base = whole.obj if type(whole) is memoryview else getattr(whole, "base", None)
    if base is None or not libraries.is_instance(whole, "numpy", "memmap"):
        return None
    return whole


def writes_to_file(obj: Any) -> bool:
    """Return whether `obj` is an array through which code can modify a file."""
    whole = mapping_of(obj)
    return whole is not None and whole.mode != "c" and bool(obj.flags.writeable)


def unmapped(array: Any) -> Any:
    """Return a plain view of a memory map, for which `mapping_of` returns None."""
    low, high = bounds(array)
    span = Span(low, high, array, writable=False).array()
    offset = address_of(array) - low
    return make_view(span, offset, array.shape, array.strides, array.dtype, False)


def reduce_mapped(array: Any) -> tuple[Any, ...]:
    """Return how to pickle a memory map: as the same part of the same file."""
    whole = mapping_of(array)
    low, high = bounds(array)
    start_of_whole, _ = bounds(whole)
    start = whole.offset + low - start_of_whole
    offset = address_of(array) - low  # not 0 if a stride is negative
    form = (array.shape, array.strides, array.dtype, array.flags.writeable)
    return make_mapped, (str(whole.filename), start, high - low, offset, *form)


def make_mapped(
    file: str, start: int, length: int, offset: int, shape: Any, strides: Any, dtype: Any, writable: bool
) -> Any:
    """Rebuild a memory map by mapping the same part of the file."""
    numpy = importlib.import_module("numpy")
    span = numpy.memmap(file, "u1", "r+" if writable else "r", start, length)
    view = numpy.ndarray.__new__(numpy.memmap, shape, dtype, span, offset, strides)
    vars(view).update(vars(span))
    return view


def reduce_tensor(tensor: Any) -> tuple[Any, ...]:
    """Return how to pickle a tensor: its memory as an array of bytes, its gradient and its attributes."""
    torch = sys.modules["torch"]
    devices = records.to_send(tensor)
    plain = tensor.detach().resolve_conj().resolve_neg()
    if plain.device.type != backends.CPU and not cpu_copies.is_needed(str(plain.device)):
        plain = plain.cpu()
    is_parameter = type(tensor) is torch.nn.Parameter
    span = _memory_of(plain)
    if is_parameter:
        former = records.note_parameter(tensor, devices, cpu_copies.address_of(plain))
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
    state = (grad, dict(vars(tensor)), hooks_of(tensor))
    arguments = (data, *form, is_parameter, tensor.requires_grad, step)
    return make_tensor, arguments, state, None, None, fill_tensor


def _memory_of(tensor: Any) -> Span | None:
    """Return the bytes from a tensor's first item to its last, or None if it is empty."""
    if not tensor.numel():
        return None
    owner = tensor if tensor.device.type == backends.CPU else cpu_copies.of(tensor).array
    low = cpu_copies.address_of(tensor)
    assert low is not None
    last = sum((length - 1) * stride for length, stride in zip(tensor.shape, tensor.stride(), strict=True))
    span = Span(low, low + (last + 1) * tensor.element_size(), owner, writable=True)
    if owner is tensor:
        storage = tensor.untyped_storage()
        span.movable = _Movable(storage, storage.data_ptr())
    return span


def hooks_of(tensor: Any) -> dict[str, Any]:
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
        tensor = cpu_copies.view_of(torch.from_numpy(data).untyped_storage(), dtype, 0, shape, strides)
        if here != backends.CPU:
            tensor = tensor.to(here)
    records.put(tensor, devices)
    if is_parameter:
        parameter = torch.nn.Parameter(tensor, requires_grad)
        records.note_parameter(parameter, devices, cpu_copies.address_of(tensor))
        return parameter
    if step is None:
        return tensor.requires_grad_(requires_grad)
    return lost_graphs.attach(tensor, step)


def _storage_for(data: Any, device: str, item_bytes: int) -> tuple[Any, int]:
    """Return a storage on a device that contains these bytes, and their offset in items.

    The first view of an anchor uploads all of it, and the others share that storage.
    """
    address = address_of(data)
    shadow = cpu_copies.at(address)
    if shadow is None:
        anchor = data
        while _is_exactly(anchor.base, "ndarray") and anchor.base.flags.writeable:
            anchor = anchor.base
        low, high = bounds(anchor)
        storage = cpu_copies.upload(Span(low, high, anchor, writable=True).array(), device)
    elif shadow.device == device:
        low = shadow.low
        storage = shadow.storage()
    else:  # tensors on two devices cannot share their memory
        return cpu_copies.upload(data.copy(), device), 0
    offset, misaligned = divmod(address - low, item_bytes)
    if misaligned:
        raise pickle.UnpicklingError("the tensor overlaps another one, and is not aligned in their memory")
    return storage, offset


def fill_tensor(tensor: Any, state: tuple[Any, dict[str, Any], dict[str, Any]]) -> None:
    """Set the gradient, the attributes and the hooks of a rebuilt tensor."""
    grad, attributes, hooks = state
    for name, functions in hooks.items():
        setattr(tensor, name, functions)
    if grad is not None:
        tensor.grad = grad if grad.device == tensor.device else grad.to(tensor.device)
    vars(tensor).update(attributes)
