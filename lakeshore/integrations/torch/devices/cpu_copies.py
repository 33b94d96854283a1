"""Each storage on a device has one copy in the CPU's memory, whose address never changes.

A tensor on a device is pickled as if it were a view of its copy. Anchors therefore work as for CPU tensors:
a storage is sent once, its views stay views, and a change to its data is an update of an array.
"""

from __future__ import annotations

import bisect
import contextlib
import functools
import importlib
import sys
import weakref
from collections.abc import Iterable
from typing import Any, Final

from lakeshore.base import locks
from lakeshore.cells.pickling import passes
from lakeshore.integrations.torch.devices.backends import CPU, type_of

_COPIED_BYTES: Final = 16 << 20
_WITHOUT_COPY: Final = (CPU, "xla", "lazy", "maia", "mtia")
"""The CPU, and the devices whose tensors have no storage (see ``Tensor._reduce_ex_internal``)."""
_WORD_BYTES: Final = 4
_CHUNK_WORDS: Final = 1 << 20
"""The weights and the products of a chunk take 16 MiB of each device's memory."""
_LEAST_BYTES: Final = 1 << 20
"""Below this size, a copy is as fast as the checksum."""


def is_needed(device: str) -> bool:
    """Return whether the storages of a device have copies."""
    return type_of(device) not in _WITHOUT_COPY


def view_of(storage: Any, dtype: Any, offset: int, shape: tuple[int, ...], strides: tuple[int, ...]) -> Any:
    """Return a new tensor in a storage. The offset and the strides count items."""
    torch = sys.modules["torch"]
    tensor = torch.empty(0, dtype=dtype, device=storage.device)
    try:
        return tensor.set_(storage, offset, shape, strides)
    except RuntimeError:
        # A backend that is written in Python may lack `set_`. The CPU's kernel only sets the tensor's fields.
        set_fields = torch.ops.aten.set_.source_Storage_storage_offset.redispatch
        cpu_kernel = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
        return set_fields(cpu_kernel, tensor, storage, offset, shape, strides)


def bytes_of(storage: Any) -> Any:
    """Return all of a storage as a tensor of bytes."""
    return view_of(storage, sys.modules["torch"].uint8, 0, (storage.nbytes(),), (1,))


class CpuCopy:
    """The copy of one storage. It does not keep the storage alive.

    Attributes
    ----------
    array : numpy.ndarray
        The bytes.
    low : int
        Their address.
    device : str
        The device of the storage.
    """

    def __init__(self, storage: Any, array: Any, device: str) -> None:
        self.array = array
        self.low: int = array.__array_interface__["data"][0]
        self.device = device
        # PyTorch keeps the Python object of a storage for as long as any tensor uses the storage.
        self._storage = weakref.ref(storage)
        self._checksum: list[int] | None = None
        _by_storage[storage] = self
        _by_address.add(self)
        self._is_transient = passes.if_transient(_by_storage.pop, storage, None)

    def storage(self) -> Any:
        """Return the storage, or None if it was freed or resized."""
        storage = self._storage()
        if storage is None or storage.nbytes() != self.array.nbytes:
            return None
        return storage

    def refresh(self) -> None:
        """Read the storage again, unless it is unchanged."""
        this_pass = passes.current()
        if this_pass is not None and id(self) in this_pass.refreshed:
            return
        storage = self.storage()
        if storage is None:
            return
        memory = bytes_of(storage)
        now = None if self._is_transient else checksum(memory)
        if now is None or now != self._checksum:
            self._checksum = None  # in case the copy is interrupted
            for start in range(0, len(memory), _COPIED_BYTES):
                passes.step()
                part = slice(start, start + _COPIED_BYTES)
                sys.modules["torch"].from_numpy(self.array[part]).copy_(memory[part])
            self._checksum = now
        if this_pass is not None:
            this_pass.refreshed[id(self)] = self

    def push(self, low: int, high: int) -> None:
        """Copy the bytes between two addresses of the copy into the storage."""
        storage = self.storage()
        if storage is None:
            return
        memory = bytes_of(storage)
        part = slice(low - self.low, high - self.low)
        self._checksum = None
        memory[part].copy_(sys.modules["torch"].from_numpy(self.array[part]))
        if high - low == self.array.nbytes:  # otherwise the rest of the copy may be outdated
            self.note_equal()

    def note_equal(self) -> None:
        """Record that the storage has the same bytes as the copy."""
        if not self._is_transient:
            self._checksum = checksum(bytes_of(self.storage()))


class _Addresses:
    """The copies whose storages are alive, by the address of their bytes."""

    def __init__(self) -> None:
        self._copies: weakref.WeakValueDictionary[int, CpuCopy] = weakref.WeakValueDictionary()
        self._lows: list[int] = []

    def add(self, copy: CpuCopy) -> None:
        if len(self._lows) > 2 * len(self._copies):
            self._lows = sorted(self._copies)
        self._copies[copy.low] = copy
        bisect.insort(self._lows, copy.low)

    def at(self, address: int) -> CpuCopy | None:
        """Return the copy that contains an address, or None."""
        for index in reversed(range(bisect.bisect_right(self._lows, address))):
            copy = self._copies.get(self._lows[index])
            if copy is not None and copy.storage() is not None:
                return copy if address < copy.low + copy.array.nbytes else None
        return None


_by_storage: Final[weakref.WeakKeyDictionary[Any, CpuCopy]] = weakref.WeakKeyDictionary()
_by_address: Final = _Addresses()
at: Final = _by_address.at


def of(tensor: Any) -> CpuCopy:
    """Return the copy of a tensor's storage, with its current bytes."""
    storage = tensor.untyped_storage()
    copy = _by_storage.get(storage)
    if copy is None or copy.storage() is None:
        passes.step(storage.nbytes())
        array = importlib.import_module("numpy").empty(storage.nbytes(), "u1")
        copy = CpuCopy(storage, array, str(tensor.device))
    copy.refresh()
    return copy


def address_of(tensor: Any) -> int | None:
    """Return the address of a tensor's first item in the CPU's memory, or None if it has no copy yet."""
    if tensor.device.type == CPU:
        return int(tensor.data_ptr())
    if not is_needed(str(tensor.device)):
        return None
    copy = _by_storage.get(tensor.untyped_storage())
    if copy is None:
        return None
    return int(copy.low + tensor.storage_offset() * tensor.element_size())


def upload(array: Any, device: str) -> Any:
    """Copy an array of bytes into a new storage, and return the storage. The array becomes its copy."""
    storage = sys.modules["torch"].from_numpy(array).to(device).untyped_storage()
    CpuCopy(storage, array, device).note_equal()
    return storage


def refresh(addresses: Iterable[int]) -> None:
    """Refresh the copies that contain these addresses."""
    if not _by_storage:
        return
    for copy in filter(None, map(at, addresses)):
        # After an error such as a device-side assertion, CUDA raises for every call. The cell's error
        # must still be pickled.
        with contextlib.suppress(RuntimeError):
            copy.refresh()


# A checksum of a device's memory that is computed on the device, which is much faster than copying it. It is
# the sum of all 32-bit words, each multiplied by a random 64-bit weight, modulo 2**64. A chunk reuses the
# weights, and the sums of the chunks are kept apart. Any change, such as a swap or flipped signs, goes
# unnoticed with a probability of at most 2**-32.


class _Summer:
    """The working memory for the checksums on one device."""

    def __init__(self, device: Any) -> None:
        numpy = importlib.import_module("numpy")
        self._torch = sys.modules["torch"]
        self._lock = locks.Lock()
        weights = numpy.random.Generator(numpy.random.PCG64(0)).bit_generator.random_raw(_CHUNK_WORDS)
        weights = weights.view("i8")
        self._weights = self._torch.from_numpy(weights).to(device)
        self._products = self._weights.clone()
        # PyTorch does not promise that integers wrap around, or that a device sums them exactly.
        sample = weights[: _CHUNK_WORDS // 2].view("i4")
        expected = int((sample * weights).sum())
        self.is_exact = self.sums(self._torch.from_numpy(sample).to(device)) == [expected]

    def sums(self, words: Any) -> list[int]:
        """Return the weighted sum of each chunk."""
        sums = []
        with self._lock:
            for chunk in words.split(_CHUNK_WORDS):
                products = self._products[: len(chunk)]
                products.copy_(chunk)
                products.mul_(self._weights[: len(chunk)])
                sums.append(products.sum())
            return [int(each) for each in self._torch.stack(sums).cpu()]


_summer_for: Final = functools.cache(_Summer)


def checksum(memory: Any) -> list[int] | None:
    """Return the checksum of a tensor of bytes, or None if the caller has to copy the bytes instead."""
    if len(memory) < _LEAST_BYTES:
        return None
    torch = sys.modules["torch"]
    whole_words = len(memory) - len(memory) % _WORD_BYTES
    try:
        with torch.inference_mode():  # the working memory must be writable whichever mode the cell has left
            summer = _summer_for(memory.device)
            if not summer.is_exact:
                return None
            sums = summer.sums(memory[:whole_words].view(torch.int32))
            if whole_words < len(memory):
                sums += memory[whole_words:].cpu().tolist()
    except (RuntimeError, TypeError):  # the device is full, or lacks 64-bit integers
        return None
    return sums
