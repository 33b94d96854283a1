"""The record of the devices that a tensor belongs on.

A record lists the devices that a storage has had, one for each kind of machine, such as
``("cuda:0", "mps:0")``. A process uses the first one that it has, or else the CPU, and sends the whole record
back. Views share the record of their storage. A storage gets its record when it is first sent or loaded.
"""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from lakeshore.base.patching import Patches
from lakeshore.cells.pickling import passes
from lakeshore.integrations.torch.devices import backends
from lakeshore.integrations.torch.devices.backends import CPU

Devices = tuple[str, ...]


@dataclass(slots=True)
class _History:
    """What is known about a parameter, which stays the same object when ``module.to`` replaces its storage.

    Attributes
    ----------
    parameter : weakref.ref
        The reference whose callback removes this history.
    devices : tuple of str
        The record of its latest storage.
    address, former_address : int or None
        Where its data is in the CPU's memory, and where it was before that.
    """

    parameter: weakref.ref[Any]
    devices: Devices
    address: int | None
    former_address: int | None = None


_by_storage: Final[weakref.WeakKeyDictionary[Any, Devices]] = weakref.WeakKeyDictionary()
_histories: Final[dict[int, _History]] = {}
"""By the `id` of the parameter, since tensors compare by their items."""
_elsewhere: Final[set[Devices]] = set()
"""The records so far that say more than where their tensors are in this process."""


def any_from_elsewhere() -> bool:
    """Return whether any tensor has had a device in another process that differs from its device here."""
    return bool(_elsewhere)


def known(tensor: Any) -> Devices | None:
    """Return the record of a tensor, or None if the tensor is new."""
    devices = _by_storage.get(tensor.untyped_storage())
    history = _histories.get(id(tensor))
    if devices is None and history is not None:
        devices = _after_move(history.devices, tensor)
        put(tensor, devices)
    return devices


def _after_move(before: Devices, tensor: Any) -> Devices:
    """Return the record of a parameter that has a new storage."""
    here = str(tensor.device)
    if backends.choose(before, tensor.dtype) == here:  # it was only converted, as by ``module.half()``
        return before
    if here == CPU:
        return (CPU,)
    # A move to this machine's GPU says nothing of the kinds of GPU that it lacks.
    return here, *(device for device in before if not backends.count(device))


def put(tensor: Any, devices: Devices) -> None:
    """Set the record of a tensor."""
    _by_storage[tensor.untyped_storage()] = devices
    if devices != (str(tensor.device),):
        if not _elsewhere:
            _follow_copies()
        _elsewhere.add(devices)


def to_send(tensor: Any) -> Devices:
    """Return the record of a tensor that is being pickled. A new tensor belongs where it is."""
    devices = known(tensor)
    if devices is not None:
        return devices
    devices = (str(tensor.device),)
    this_pass = passes.current()
    if this_pass is not None:  # until it ends, the pass may still find a module that the tensor belongs to
        this_pass.at_end.callback(_by_storage.setdefault, tensor.untyped_storage(), devices)
    return devices


def note_parameter(parameter: Any, devices: Devices, address: int | None) -> int | None:
    """Remember a parameter's record and address. Return the address that it had before this one, or None."""
    key = id(parameter)
    history = _histories.get(key)
    if history is None:
        reference = weakref.ref(parameter, functools.partial(_histories.pop, key))
        _histories[key] = _History(reference, devices, address)
        passes.if_transient(_histories.pop, key, None)  # `swap_tensors` refuses a weakly referenced tensor
        return None
    history.devices = devices
    if address != history.address:
        history.former_address = history.address
        history.address = address
    return history.former_address


def _follow_copies() -> None:
    """Let `copy.deepcopy`, ``cpu`` and ``numpy`` treat a tensor as if it were on the device in its record."""
    torch = sys.modules["torch"]
    patches = Patches()
    patches.add(lambda: torch.Tensor, "__deepcopy__", _copying_record)
    patches.add(lambda: torch.nn.Parameter, "__deepcopy__", _copying_record)
    patches.add(lambda: torch.Tensor, "cpu", _leaving_device)
    patches.add(lambda: torch.Tensor, "numpy", _never_sharing)


def _copying_record(deepcopy: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    @functools.wraps(deepcopy)
    def with_record(tensor: Any, memo: Any) -> Any:
        copy = deepcopy(tensor, memo)
        if can_have(tensor) and can_have(copy):
            devices = known(tensor)
            if devices is not None:
                put(copy, devices)
        return copy

    return with_record


def _leaving_device(cpu: Callable[..., Any]) -> Callable[..., Any]:
    """Make ``cpu`` copy. Otherwise a snapshot such as ``weight.cpu()`` would change in the next job."""

    @functools.wraps(cpu)
    def as_from_device(tensor: Any, *args: Any, **kwargs: Any) -> Any:
        result = cpu(tensor, *args, **kwargs)
        if result is tensor and _belongs_on_device(tensor):
            result = tensor.clone()
            put(result, (CPU,))
        return result

    return as_from_device


def _never_sharing(numpy: Callable[..., Any]) -> Callable[..., Any]:
    """Make ``numpy`` copy. An array cannot share a GPU's memory, so a job's write to it would be lost."""

    @functools.wraps(numpy)
    def as_from_device(tensor: Any, *, force: bool = False) -> Any:
        array = numpy(tensor, force=force)
        if not (tensor.is_cpu and _belongs_on_device(tensor)):
            return array
        copy = array.copy(order="K")
        # Without `force`, the caller may expect a write to change the tensor.
        copy.flags.writeable = force
        return copy

    return as_from_device


def _belongs_on_device(tensor: Any) -> bool:
    return can_have(tensor) and known(tensor) not in (None, (CPU,))


def can_have(obj: Any) -> bool:
    """Return whether an object is a tensor with a storage, unlike a sparse or a lazy one."""
    torch = sys.modules["torch"]
    if not issubclass(type(obj), torch.Tensor) or torch.nn.parameter.is_lazy(obj):
        return False
    try:
        return torch._C._has_storage(obj) and not torch._C._functorch.is_functorch_wrapped_tensor(obj)
    except AttributeError:  # without these private names, only the tensors within `vmap` are misjudged
        return obj.layout is torch.strided
