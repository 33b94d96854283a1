"""Pickle tensors without needless copies, and carry a class's registration as a pytree."""

import operator
import pickle
import sys
from collections.abc import Callable
from types import FunctionType
from typing import Any

from lakeshore.base.integrations.facts import Needs
from lakeshore.functions.layouts import LAYOUTS, Layout
from lakeshore.functions.outlines import has_imported_hook
from lakeshore.functions.reference import is_installed_global
from lakeshore.functions.registries import Entry, Registry, add_registry


class _Tensors(Layout):
    def as_buffer(self, obj: Any, least_bytes: int) -> Callable[[], tuple[Any, ...]] | None:
        from lakeshore.integrations.torch.wire_format import is_plain, memory_of

        if not is_plain(obj) or obj.numel() * obj.element_size() < least_bytes:
            return None
        memory = pickle.PickleBuffer(memory_of(obj))
        return lambda: (make_tensor, (memory, obj.dtype, tuple(obj.shape), obj.requires_grad))

    def reduce_alone(self, obj: Any) -> Any:
        from lakeshore.integrations.torch.wire_format import is_dense

        if not is_dense(obj) or obj.is_meta:
            return NotImplemented
        return _from_array, (obj.detach().cpu().numpy(), str(obj.device), obj.requires_grad)


class _Parameters(Layout):
    def reduce(self, obj: Any) -> Any:
        """Keep the class of a subclass. Its constructor is not called, since it may quantize the data."""
        torch = sys.modules["torch"]
        kind = type(obj)
        if kind is torch.nn.Parameter:
            return NotImplemented
        with torch._C.DisableTorchFunctionSubclass():
            reduced = obj.__reduce_ex__(5)
        if reduced[0] not in (torch._utils._rebuild_parameter, torch._utils._rebuild_parameter_with_state):
            return reduced
        data, requires_grad, _, *state = reduced[1]
        make = operator.methodcaller("_make_subclass", kind, data, requires_grad)
        if not state:
            return make, (torch.Tensor,)
        return torch._tensor._rebuild_from_type_v2, (make, kind, (torch.Tensor,), *state)


def _from_array(array: Any, device: str, requires_grad: bool) -> Any:
    return sys.modules["torch"].from_numpy(array).to(device).requires_grad_(requires_grad)


def make_tensor(memory: Any, dtype: Any, shape: tuple[int, ...], requires_grad: bool) -> Any:
    """Return a tensor backed by `memory`."""
    import torch

    if memoryview(memory).readonly:  # a trial load at submit time; torch would ignore the read-only flag
        memory = bytearray(memory)
    items = torch.frombuffer(memory, dtype=dtype)
    return items.view(shape).detach().requires_grad_(requires_grad)


def _read(trees: Any, cls: type) -> Entry | None:
    node = trees.SUPPORTED_NODES.get(cls)
    if node is None:
        return None
    flatten = node.flatten_fn
    if has_imported_hook(cls) and type(flatten) is FunctionType and is_installed_global(flatten):
        return None  # the hook registers each subclass
    functions = {name: value for name, value in node._asdict().items() if name.endswith("_fn")}
    return {**functions, "serialized_type_name": trees.SUPPORTED_SERIALIZED_TYPES[cls].serialized_type_name}


def _write(trees: Any, cls: type, entry: Entry) -> None:
    if cls not in trees.SUPPORTED_NODES:
        trees.register_pytree_node(cls, **entry)


_PRIVATE = [
    "torch:_C.DisableTorchFunctionSubclass",
    "torch:Tensor._make_subclass",
    "torch._tensor:_rebuild_from_type_v2",
    "torch._utils:_rebuild_parameter",
    "torch._utils:_rebuild_parameter_with_state",
]
LAYOUTS.add("torch:Tensor", _Tensors())
LAYOUTS.add("torch.nn:Parameter", _Parameters(), Needs("send subclasses of Parameter exactly", _PRIVATE))
add_registry(Registry("torch.utils._pytree", "SUPPORTED_NODES", _read, _write, order=2))
