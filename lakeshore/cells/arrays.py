"""Pickle arrays so that those that share memory still share it after loading.

An *anchor* is a contiguous array whose bytes are stored in the pickle. Every array or tensor within an
anchor's memory is pickled as a view of it. For a tensor on a device, that memory is a copy in main memory.
An array of Python objects can be an anchor too, whose items are stored instead of its bytes.

NumPy's arrays are how lakeshore itself represents memory, so this module is not an integration. It imports
NumPy only for a value that needs it.
"""

from __future__ import annotations

import bisect
import importlib
import mmap
import operator
import pickle
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple, Protocol

from lakeshore.analysis.modules import loaded_class
from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.features import Feature
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.deferred import Deferred
from lakeshore.shipping.own_folders.paths import own_path, shared_path

_COPIED_BYTES: Final = 1 << 20
"""Arrays below this size are copied out of the buffer, so that they own their data like new arrays."""
_COMPARED_BYTES: Final = 1 << 20
"""How much of two arrays is compared at a time."""
_STEP_BYTES: Final = 8 << 20
_LINE_BYTES: Final = 128 << 10


def is_array(obj: object) -> bool:
    """Return whether `obj` is a plain, non-empty NumPy array that contains no Python objects."""
    array: Any = obj
    return _is_exactly(obj, "ndarray") and not array.dtype.hasobject and array.nbytes > 0


def is_object_array(obj: object) -> bool:
    """Return whether `obj` is a plain, non-empty NumPy array whose memory has nothing but Python objects."""
    array: Any = obj
    if not _is_exactly(obj, "ndarray") or array.dtype.kind != "O" or not array.size:
        return False
    while array is not None:  # the field of a structured array has other data between its items
        if is_any_array(array) and array.dtype.kind != "O":
            return False
        array = getattr(array, "base", None)
    return True


def has_views(obj: object) -> bool:
    """Return whether `obj` is an array that can be an anchor, or a view of one."""
    return _is_exactly(obj, "ndarray") and (is_array(obj) or is_object_array(obj))


def _is_exactly(obj: object, name: str) -> bool:
    """Return whether `obj` is of the NumPy class with this name, and not of a subclass."""
    kind = type(obj)
    return kind.__name__ == name and kind is loaded_class("numpy", name)


def is_any_array(obj: object) -> bool:
    """Return whether `obj` is a NumPy array of any class, size and dtype."""
    return libraries.is_instance(obj, "numpy", "ndarray")


def constant_classes() -> Iterable[type]:
    """Return the classes of NumPy's scalars and dtypes, which are immutable."""
    return filter(None, (loaded_class("numpy", "generic"), loaded_class("numpy", "dtype")))


def named_nans() -> dict[str, float]:
    """Return the ``nan`` of each module that has one. Code finds these by identity, as in ``x is np.nan``."""
    nans = {name: libraries.attributes_of(sys.modules.get(name)).get("nan") for name in ("math", "numpy")}
    return {name: nan for name, nan in nans.items() if type(nan) is float}


class Tensors(Protocol):
    """A library's tensors, which are pickled as views of arrays of bytes."""

    def is_dense(self, tensor: Any) -> bool:
        """Return whether the other methods apply to a tensor."""

    def reduce_tensor(self, tensor: Any, can_send: Callable[[object], bool]) -> tuple[Any, ...]:
        """Return how to pickle a tensor, without the attributes that cannot be sent."""

    def set_tensor(self, target: Any, new: Any) -> None:
        """Update a tensor in place. Pickles refer to this function."""

    def address_of(self, tensor: Any) -> int | None:
        """Return the address of a tensor's first item in main memory, if it has one."""

    def read_devices(self, addresses: Iterable[int]) -> None:
        """Refresh any copies of a device's memory that contain these addresses."""

    def write_to_device(self, array: Any) -> None:
        """If an array is a copy of a device's memory, write it back."""


TENSORS: Final = Feature[Tensors]("pickling")
"""The base classes of tensors."""


def tensors_like(obj: object) -> Tensors | None:
    """Return what handles a dense tensor, or None for any other object."""
    tensors = TENSORS.for_class(type(obj))
    return tensors if tensors is not None and tensors.is_dense(obj) else None


def is_tensor(obj: object) -> bool:
    """Return whether `obj` is a dense tensor or parameter."""
    return tensors_like(obj) is not None


def address_of_tensor(obj: object) -> int | None:
    """Return the address of a dense tensor in main memory. Return None if `obj` has no such address."""
    tensors = tensors_like(obj)
    return None if tensors is None else tensors.address_of(obj)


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


class Movable(Protocol):
    """The storage of a tensor, which its library may move to another address."""

    def moved_bytes(self, low: int, high: int) -> bytes | None:
        """Return the present content of what was between two addresses, or None if it is still there."""

    def pin(self) -> None:
        """Forbid resizing the storage, because an array is a view of it."""


class Span:
    """A range of memory addresses that keeps the `owner` of the memory alive.

    Attributes
    ----------
    former : int or None
        The address from which a change of device may have copied these bytes.
    movable : Movable or None
        The storage that the range is a part of, if it is the memory of a tensor on the CPU.
    remake : callable or None
        If only whole tensors use the range, copies its bytes into memory that their library can resize.
    """

    def __init__(self, low: int, high: int, owner: object, *, writable: bool) -> None:
        self.owner = owner
        self.former: int | None = None
        self.movable: Movable | None = None
        self.remake: Callable[[Any], Any] | None = None
        self.__array_interface__ = {
            "version": 3,
            "shape": (high - low,),
            "typestr": "|u1",
            "data": (low, not writable),
        }

    def array(self) -> Any:
        """Return the range as an array of bytes."""
        return importlib.import_module("numpy").asarray(self)


def _objects_between(low: int, high: int, first: Any, *, writable: bool) -> Any:
    """Return a range of the memory that the array of objects `first` is a part of, as such an array."""
    span = Span(low, high, first, writable=writable)
    span.__array_interface__ |= {"shape": ((high - low) // first.itemsize,), "typestr": "|O"}
    return span.array()


def _movable_of(array: Any) -> Movable | None:
    span = array.base
    return span.movable if type(span) is Span else None


def leave_freed_memory(array: Any) -> None:
    """If an array stands for memory that a tensor has left, give it a copy of the tensor's present bytes."""
    movable = _movable_of(array)
    content = None if movable is None else movable.moved_bytes(*bounds(array))
    if content is not None:
        # Tables refer to this very object, and only unpickling can give an existing array other memory.
        array.__setstate__((array.shape, array.dtype, False, content))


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
            is_of_tensor = type(group[0].array.base) is Span and is_array(group[0].array)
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
    if members[0].dtype.hasobject:
        return _objects_between(low, high, members[0], writable=writable)
    spans = [array.base for array in members if type(array.base) is Span and bounds(array) == (low, high)]
    whole = Span(low, high, members, writable=writable)
    whole.former = next((span.former for span in spans if span.former is not None), None)
    whole.movable = next(filter(None, map(_movable_of, members)), None)
    if len(spans) == len(members) and high - low < _COPIED_BYTES:
        whole.remake = spans[0].remake
    return whole.array()


def raw(array: Any) -> Any:
    """Return the bytes of an array, without copying them if the array is contiguous."""
    if not array.flags.forc:
        passes.step(array.nbytes)
        array = array.copy()
    return array.reshape(-1, order="A").view("u1")


def raw_or_deferred(array: Any) -> Any:
    """Return `raw`, or a `Deferred` if that would be a copy."""
    return raw(array) if array.flags.forc else Deferred(lambda: _copied_in_steps(array), array.nbytes)


def _copied_in_steps(array: Any) -> Iterator[Any]:
    line_bytes = array.nbytes // len(array)
    if array.ndim > 1 and line_bytes >= _LINE_BYTES:
        for line in array:
            yield from _copied_in_steps(line)
        return
    n_lines = max(1, _STEP_BYTES // line_bytes)
    for start in range(0, len(array), n_lines):
        yield raw(array[start : start + n_lines].copy())


def line_starts(array: Any) -> Iterable[int]:
    """Return the addresses of a matrix's long, contiguous lines, which may be the columns of a table."""
    has_lines = array.ndim == 2 and array.flags.forc and min(array.shape) > 1
    return (
        range(*bounds(array), max(array.strides)) if has_lines and max(array.strides) >= _LINE_BYTES else ()
    )


def with_surroundings(array: Any) -> list[Any]:
    """Return an array, and the memory that it is spread over if saving that is cheaper than gathering it."""
    if array.flags.forc or array.nbytes < _COPIED_BYTES or array.dtype.hasobject:
        return [array]
    if is_array(array.base) and array.base.flags.forc and array.base.nbytes <= 2 * array.nbytes:
        return [array, array.base]
    low, high = bounds(array)
    repeats_items = high - low < array.nbytes  # as sliding windows do
    return [array, Span(low, high, array, writable=False).array()] if repeats_items else [array]


def reduce_array(array: Any, anchors: Anchors, bytes_of: Callable[[Any], Any] = raw) -> tuple[Any, ...]:
    """Return how to pickle an array: as a view of its anchor, or with its bytes as a buffer."""
    anchor = anchors.around(array)
    writable = array.flags.writeable
    remake = anchor.base.remake if anchor is not None and type(anchor.base) is Span else None
    if anchor is not None and anchor is not array:
        if remake and type(array.base) is Span and array.nbytes == anchor.nbytes:
            return operator.getitem, (anchor, ...)  # `make_view` would pin the memory
        offset = address_of(array) - address_of(anchor)
        return make_view, (anchor, offset, array.shape, array.strides, array.dtype, writable)
    original = original_of(array, anchors)
    if original is not None:  # a change of device alone sends no data
        return operator.methodcaller("copy"), (original,)
    if remake:
        return remake, (pickle.PickleBuffer(bytes_of(array)),)
    order = "F" if array.flags.fnc else "C"
    return make_array, (pickle.PickleBuffer(bytes_of(array)), array.shape, order, array.dtype, writable)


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
    movable = _movable_of(anchor)
    if movable is not None:
        movable.pin()
    view = None if anchor.flags.forc else _view_of_strided(anchor, offset, shape, strides, dtype)
    if view is None:
        view = importlib.import_module("numpy").ndarray(shape, dtype, raw(anchor), offset, strides)
    if not writable:
        view.flags.writeable = False
    return view


def make_object_view(
    shape: tuple[int, ...], dtype: Any, anchor: Any, offset: int, strides: tuple[int, ...]
) -> Any:
    """Rebuild a view of an anchor of objects."""
    view = None if anchor.flags.forc else _view_of_strided(anchor, offset, shape, strides, dtype)
    if view is None:
        items = anchor.reshape(-1, order="A")
        view = importlib.import_module("numpy").ndarray(shape, dtype, items, offset, strides)
    return view


def _view_of_strided(
    array: Any, offset: int, shape: tuple[int, ...], strides: tuple[int, ...], dtype: Any
) -> Any:
    """Return the view of an array that another process has taken of its contiguous copy.

    Return None if strides cannot express that view, as after ``ravel``, which would have copied the array.
    """
    numpy = sys.modules["numpy"]
    if dtype.itemsize != array.itemsize or any(each % array.itemsize for each in (offset, *strides)):
        return None

    def index_at(position: int) -> Any:
        return numpy.array(numpy.unravel_index(position // array.itemsize, array.shape))

    first = index_at(offset)
    # Each row of these has the change of the array's index for one step along an axis of the view.
    indexes = [index_at(offset + step) if n > 1 else first for n, step in zip(shape, strides, strict=True)]
    steps = numpy.array(indexes, int).reshape(-1, array.ndim) - first
    whole = steps * (numpy.array(shape, int).reshape(-1, 1) - 1)
    lowest = first + whole.clip(max=0).sum(axis=0)
    highest = first + whole.clip(min=0).sum(axis=0)
    if (lowest < 0).any() or (highest >= array.shape).any():
        return None
    corner = array[tuple(slice(index, None) for index in first)].view(dtype)
    return numpy.lib.stride_tricks.as_strided(corner, shape, tuple(steps @ array.strides))


def copy_into(target: Any, new: Any) -> None:
    """Copy an array's data into the memory of `target`, so that views of `target` see it too."""
    numpy = sys.modules["numpy"]
    if target.shape != new.shape:
        target.shape = new.shape
    plain = numpy.asarray(target)
    content = numpy.asarray(new)
    if address_of(plain) != address_of(content):  # a view gets its data from the update of its anchor
        numpy.copyto(plain, content, casting="equiv")
        for tensors in TENSORS.active():
            tensors.write_to_device(plain)
    if not new.flags.writeable:
        target.flags.writeable = False
    if isinstance(target, numpy.ma.MaskedArray):
        target.mask = new.mask
    elif hasattr(target, "__dict__") and not isinstance(target, numpy.memmap):
        vars(target).update(vars(new))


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
    return make_mapped, (shared_path(str(whole.filename)), start, high - low, offset, *form)


def make_mapped(
    file: str, start: int, length: int, offset: int, shape: Any, strides: Any, dtype: Any, writable: bool
) -> Any:
    """Rebuild a memory map by mapping the same part of the file."""
    numpy = importlib.import_module("numpy")
    span = numpy.memmap(own_path(file), "u1", "r+" if writable else "r", start, length)
    view = numpy.ndarray.__new__(numpy.memmap, shape, dtype, span, offset, strides)
    vars(view).update(vars(span))
    return view
