"""Pickle NumPy arrays and PyTorch tensors so that those that share memory still share it after loading.

An *anchor* is a contiguous array whose bytes are stored in the pickle. Every array or tensor within an
anchor's memory is pickled as a view of it. Pickling imports neither library unless it is already loaded.
"""

from __future__ import annotations

import bisect
import functools
import importlib
import mmap
import pickle
import sys
from collections.abc import Iterable
from typing import Any, Final

_COPIED_BYTES: Final = 1 << 20
"""Arrays below this size are copied out of the buffer, so that they own their data like new arrays."""


def is_array(obj: object) -> bool:
    """Return whether `obj` is a plain, non-empty NumPy array that contains no Python objects."""
    numpy: Any = sys.modules.get("numpy")
    array: Any = obj
    return type(obj) is getattr(numpy, "ndarray", None) and not array.dtype.hasobject and array.nbytes > 0


def is_tensor(obj: object) -> bool:
    """Return whether `obj` is a plain, dense PyTorch tensor or parameter."""
    if type(obj).__module__ not in ("torch", "torch.nn.parameter"):
        return False
    torch, tensor = sys.modules["torch"], obj
    if type(obj) is not torch.Tensor and type(obj) is not torch.nn.Parameter:
        return False
    return tensor.layout is torch.strided and not (tensor.is_quantized or tensor.is_nested or tensor.is_meta)  # type: ignore[attr-defined]


def bounds(array: Any) -> tuple[int, int]:
    """Return the start and end addresses of an array's memory; the end is exclusive."""
    low = high = array.__array_interface__["data"][0]
    for length, stride in zip(array.shape, array.strides, strict=True):
        if stride < 0:
            low += (length - 1) * stride
        else:
            high += (length - 1) * stride
    return low, high + array.itemsize


class Span:
    """A range of memory addresses that keeps the `owner` of the memory alive."""

    def __init__(self, low: int, high: int, owner: object, *, writable: bool) -> None:
        self.owner = owner
        self.__array_interface__ = {
            "version": 3,
            "shape": (high - low,),
            "typestr": "|u1",
            "data": (low, not writable),
        }

    def array(self) -> Any:
        """Return the range as an array of bytes."""
        return importlib.import_module("numpy").asarray(self)


class Anchors:
    """A set of contiguous, non-overlapping arrays that can be looked up by address."""

    def __init__(self, arrays: Iterable[Any] = ()) -> None:
        self._lows: list[int] = []
        self._entries: list[tuple[int, Any]] = []
        contiguous = [(*bounds(array), array) for array in arrays if array.flags.forc]
        for low, high, array in sorted(contiguous, key=lambda entry: (entry[0], -entry[1])):
            if not self._entries or low >= self._entries[-1][0]:
                self._lows.append(low)
                self._entries.append((high, array))

    def __iter__(self) -> Any:
        return (array for _, array in self._entries)

    def around(self, array: Any) -> Any:
        """Return the anchor whose memory contains all of an array, or None."""
        if not self._lows:
            return None
        low, high = bounds(array)
        at = bisect.bisect_right(self._lows, low) - 1
        return self._entries[at][1] if at >= 0 and high <= self._entries[at][0] else None

    def extended(self, arrays: Iterable[Any]) -> Anchors:
        """Return these anchors plus a new one for each tensor and for each group of overlapping `arrays`."""
        loose = {id(array): (*bounds(array), array) for array in arrays if self.around(array) is None}
        groups: list[tuple[int, int, list[Any]]] = []
        for low, high, array in sorted(loose.values(), key=lambda entry: entry[0]):
            if groups and low < groups[-1][1]:
                first, last, members = groups.pop()
                members.append(array)
                groups.append((first, max(last, high), members))
            else:
                groups.append((low, high, [array]))
        new = (
            _anchor_of(low, high, members)
            for low, high, members in groups
            if len(members) > 1 or type(members[0].base) is Span
        )
        return Anchors([*self, *new])


def _anchor_of(low: int, high: int, members: list[Any]) -> Any:
    writable = any(array.flags.writeable for array in members)
    for array in sorted(members, key=lambda array: array.base is not None):
        is_whole = array.flags.forc and bounds(array) == (low, high) and type(array.base) is not Span
        if is_whole and array.flags.writeable == writable:
            return array
    return Span(low, high, members, writable=writable).array()


def raw(array: Any) -> Any:
    """Return the bytes of an array, without copying them if the array is contiguous."""
    return (array if array.flags.forc else array.copy()).reshape(-1, order="A").view("u1")


def reduce_array(array: Any, anchors: Anchors) -> tuple[Any, ...]:
    """Return how to pickle an array: as a view of its anchor, or with its bytes as a buffer."""
    anchor, writable = anchors.around(array), array.flags.writeable
    if anchor is not None and anchor is not array:
        offset = array.__array_interface__["data"][0] - anchor.__array_interface__["data"][0]
        return make_view, (anchor, offset, array.shape, array.strides, array.dtype, writable)
    order = "F" if array.flags.fnc else "C"
    return make_array, (pickle.PickleBuffer(raw(array)), array.shape, order, array.dtype, writable)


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
    view = importlib.import_module("numpy").ndarray(shape, dtype, raw(anchor), offset, strides)
    if not writable:
        view.flags.writeable = False
    return view


def is_mapped(obj: Any) -> bool:
    """Return whether `obj` is a `numpy.memmap` of a named file, and not copy-on-write."""
    is_memmap = type(obj) is getattr(sys.modules.get("numpy"), "memmap", None)
    return is_memmap and obj.filename is not None and obj.mode != "c" and mapping_of(obj) is not None


def mapping_of(obj: Any) -> Any:
    """Return the `numpy.memmap` that owns the memory of an array or view, or None if there is none."""
    numpy = sys.modules.get("numpy")
    if numpy is None or type(obj) not in (getattr(numpy, "ndarray", None), getattr(numpy, "memmap", None)):
        return None
    whole = obj
    while (base := whole.obj if type(whole) is memoryview else getattr(whole, "base", None)) is not None:
        if type(base) is mmap.mmap:
            return whole if isinstance(whole, numpy.memmap) and obj.size > 0 else None
        whole = base
    return None


def writes_to_file(obj: Any) -> bool:
    """Return whether `obj` is an array through which code can modify a file."""
    whole = mapping_of(obj)
    return whole is not None and whole.mode != "c" and bool(obj.flags.writeable)


def unmapped(array: Any) -> Any:
    """Return a plain view of a memory map, for which `mapping_of` returns None."""
    span = Span(*bounds(array), array, writable=False).array()
    offset = array.__array_interface__["data"][0] - bounds(array)[0]
    return make_view(span, offset, array.shape, array.strides, array.dtype, False)


def reduce_mapped(array: Any) -> tuple[Any, ...]:
    """Return how to pickle a memory map: as the same part of the same file."""
    whole = mapping_of(array)
    (low, high), first = bounds(array), array.__array_interface__["data"][0]
    place = str(whole.filename), whole.offset + low - bounds(whole)[0], high - low
    return make_mapped, (*place, first - low, array.shape, array.strides, array.dtype, array.flags.writeable)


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
    plain = tensor.detach().resolve_conj().resolve_neg().cpu()
    data = None
    if plain.numel():
        last = sum((length - 1) * stride for length, stride in zip(plain.shape, plain.stride(), strict=True))
        low = plain.data_ptr()
        data = Span(low, low + (last + 1) * plain.element_size(), plain, writable=True).array()
    form = plain.dtype, tuple(plain.shape), plain.stride(), str(tensor.device)
    step = None if tensor.grad_fn is None else type(tensor.grad_fn).__name__
    is_parameter = type(tensor) is not type(plain)
    state = tensor.grad if tensor.is_leaf else None, dict(vars(tensor)), hooks_of(tensor)
    return (
        make_tensor,
        (data, *form, is_parameter, tensor.requires_grad, step),
        state,
        None,
        None,
        fill_tensor,
    )


def hooks_of(tensor: Any) -> dict[str, Any]:
    """Return the hooks on a tensor's gradient, by the attribute that holds them."""
    names = ("_backward_hooks", "_post_accumulate_grad_hooks") if tensor.is_leaf else ()
    return {name: hooks for name in names if (hooks := getattr(tensor, name, None)) is not None}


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
    """Rebuild a tensor. It stays on the CPU if this machine does not have its device."""
    torch = importlib.import_module("torch")
    tensor = torch.empty(shape if data is None else 0, dtype=dtype, device="cpu")
    if data is not None:
        data = data if data.flags.writeable else data.copy()
        tensor.set_(torch.from_numpy(data).untyped_storage(), 0, shape, strides)
    place = torch.device(device)
    if place.type != "cpu":
        backend = getattr(torch, place.type)
        if backend.is_available():
            tensor = tensor.to(place if (place.index or 0) < backend.device_count() else place.type)
    if is_parameter:
        return torch.nn.Parameter(tensor, requires_grad)
    if step is None:
        return tensor.requires_grad_(requires_grad)
    with torch.enable_grad():
        return _lost_graph(step).apply(torch.empty(0, requires_grad=True), [tensor])


def fill_tensor(tensor: Any, state: tuple[Any, dict[str, Any], dict[str, Any]]) -> None:
    """Set the gradient, the attributes and the hooks of a rebuilt tensor."""
    grad, attributes, hooks = state
    for name, functions in hooks.items():
        setattr(tensor, name, functions)
    if grad is not None:
        tensor.grad = grad
    vars(tensor).update(attributes)


@functools.cache
def _lost_graph(step: str) -> Any:
    """Return an autograd function named `step` that raises; otherwise `backward` would silently stop here."""

    def backward(context: object, *gradients: object) -> None:
        raise RuntimeError(
            "this tensor was computed in another process, and its autograd graph cannot be transferred. "
            "Compute the tensor and call backward() in the same cell."
        )

    methods = {"forward": staticmethod(lambda context, _, held: held[0]), "backward": staticmethod(backward)}
    base = sys.modules["torch"].autograd.Function
    function: Any = type(base)("LostGraph", (base,), methods)
    function._backward_cls.__name__ = step  # the repr of the tensor shows it
    return function
