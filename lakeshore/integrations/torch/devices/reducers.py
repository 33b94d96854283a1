"""Pickle the objects of PyTorch, other than plain tensors, whose own pickles only load on their device."""

from __future__ import annotations

import functools
import importlib
import sys
from typing import Any

from blake3 import blake3

from lakeshore.base.integrations import libraries
from lakeshore.cells.pickling.reducers import Pickler
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.integrations.torch.devices import backends, cpu_copies, records
from lakeshore.integrations.torch.devices.backends import CPU


def _devices_of(tensor: Any) -> records.Devices:
    return records.known(tensor) or (str(tensor.device),)


def reduce_storage(storage: Any, _: Pickler) -> Reduction | None:
    """Reduce a typed or an untyped storage that belongs on a device."""
    dtype = None
    if libraries.is_instance(storage, "torch", "TypedStorage"):
        dtype = storage.dtype
        storage = storage._untyped_storage
    if storage.device.type == "meta":
        return None
    memory = cpu_copies.bytes_of(storage)
    if _devices_of(memory) == (CPU,):
        return None
    return make_storage, (memory, dtype)


def make_storage(memory: Any, dtype: Any) -> Any:
    """Rebuild a storage from a tensor of its bytes."""
    storage = memory.untyped_storage()
    if storage.nbytes() != len(memory):  # the bytes are a part of a larger storage here
        copy = memory.clone()
        records.put(copy, _devices_of(memory))
        storage = copy.untyped_storage()
    if dtype is None:
        return storage
    return sys.modules["torch"].TypedStorage(wrap_storage=storage, dtype=dtype, _internal=True)


def reduce_subclass(tensor: Any, _pickler: Pickler) -> Reduction | None:
    """Adjust PyTorch's reduction of a subclass. That of a sparse tensor consists of plain tensors already."""
    torch = sys.modules["torch"]
    kind = type(tensor)
    if kind.__reduce_ex__ is not torch.Tensor.__reduce_ex__ or not records.can_have(tensor) or tensor.is_meta:
        return None
    # A subclass that only wraps other tensors has no data of its own, and belongs where they do.
    inner = filter(records.can_have, libraries.attributes_of(tensor).values())
    wrapped_devices = _devices_of(next(inner, tensor))
    if wrapped_devices == (CPU,) and _devices_of(tensor) == (CPU,):
        return None
    reduced: Reduction = tensor.__reduce_ex__(5)
    if reduced[0] is not torch._tensor._rebuild_from_type_v2:
        return reduced
    make, _, arguments, state = reduced[1]
    if make is torch._utils._rebuild_wrapper_subclass:
        *form, _, requires_grad = arguments
        arguments = (*form, _Device(wrapped_devices), requires_grad)
    elif make in (torch._utils._rebuild_tensor_v2, torch._utils._rebuild_tensor_v3):
        with torch._C.DisableTorchFunctionSubclass():
            plain = tensor.detach()
        make = torch.Tensor.requires_grad_
        arguments = (plain, tensor.requires_grad)
    return reduced[0], (make, kind, arguments, state)


class _Device:
    """Pickles as the device that the loading process chooses from a record."""

    def __init__(self, devices: records.Devices) -> None:
        self._devices = devices

    def __reduce__(self) -> Reduction:
        return make_device, (self._devices,)


def make_device(devices: records.Devices) -> Any:
    """Return the device that this process uses for a record."""
    return importlib.import_module("torch").device(backends.choose(devices))


def reduce_generator(generator: Any, _pickler: Pickler) -> Reduction | None:
    """Reduce a random generator that belongs on a device."""
    if type(generator) is _substitute_class():
        reduced: Reduction = generator.reduction()
        return reduced
    if generator.device.type == CPU or type(generator) is not sys.modules["torch"].Generator:
        return None
    _, _, state = generator.__reduce__()
    return make_generator, (str(generator.device), None), state


def make_generator(device: str, seed: int | None) -> Any:
    """Make a generator on a device, or its substitute if this process lacks the device."""
    torch = importlib.import_module("torch")
    here = backends.choose([device])
    generator = _substitute_class()(device) if here == CPU else torch.Generator(here)
    if seed is not None:
        generator.manual_seed(seed)
    return generator


def _seed_from(state: Any) -> int:
    return int.from_bytes(blake3(state.numpy().tobytes()).digest(7))


@functools.cache
def _substitute_class() -> Any:
    base: Any = sys.modules["torch"].Generator

    class Generator(base):  # type: ignore[misc]
        """A generator on the CPU that keeps the state of one on a device, whose algorithm differs."""

        def __new__(cls, device: str) -> Any:
            return super().__new__(cls)

        def __init__(self, device: str) -> None:
            self._device = device
            self._state: tuple[Any, ...] | None = None
            self._unused = self.get_state()

        def __setstate__(self, state: tuple[Any, ...]) -> None:
            _, _, bytes_on_device = state
            self._state = state
            self.manual_seed(_seed_from(bytes_on_device))
            self._unused = self.get_state()

        def __reduce__(self) -> Reduction:  # for `copy` and for the user's own pickles
            return base, (), super().__reduce__()[2]

        def reduction(self) -> Reduction:
            """Return how to pickle the generator that this one stands for."""
            now = self.get_state()
            if self._state is not None and now.equal(self._unused):
                return make_generator, (self._device, None), self._state
            seed = self.initial_seed()
            if not now.equal(base().manual_seed(seed).get_state()):
                seed = _seed_from(now)  # after a draw here, the device must not repeat its earlier numbers
            return make_generator, (self._device, seed)

    return Generator
