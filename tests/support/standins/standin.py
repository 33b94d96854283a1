"""A PyTorch device, "gpu", for tests on machines without one.

Its tensors live in ordinary memory, and CPU kernels compute them. Like CUDA, it refuses to mix its tensors
with CPU tensors, and has a random generator of its own. It uses private functions of PyTorch, and changes its
whole process, so import it only in kernels and subprocesses.

Also like CUDA (``cudaErrorAssert`` in its Runtime API), a lookup beyond an embedding breaks the device for
the rest of the process.

By default, the device is absent in a Jupyter kernel and present in all other processes. These environment
variables change that, and are read at each use:

STANDIN_EVERYWHERE
    It is present in all processes, as on one machine with a GPU.
STANDIN_KERNEL_ONLY
    It is present only in a kernel, like MPS on a laptop.
"""

import os
import sys
import weakref

import torch
from torch.utils import _pytree, backend_registration

from lakeshore.base.integrations.imports import Watch
from lakeshore.base.patching import Patches

aten = torch.ops.aten
_CPU_KERNEL = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
_ALLOW_CPU_INDEXES = (aten.index.Tensor, aten.index_put_.default, aten._index_put_impl_.default)
_ONLY_SET_FIELDS = (aten.set_.source_Storage_storage_offset,)
_generator = torch.Generator()


def _present():
    if "STANDIN_EVERYWHERE" in os.environ:
        return True
    return ("ipykernel_launcher" in sys.orig_argv) == ("STANDIN_KERNEL_ONLY" in os.environ)


class _Backend(backend_registration._DummyBackendModule):
    """What `torch.gpu` is."""

    def __init__(self):
        # Attributes of the class would travel with jobs, as the state of one of the user's modules.
        self.is_broken = False
        self.storages = weakref.WeakSet()

    def memory_allocated(self, device=None):
        return sum(storage.nbytes() for storage in self.storages)

    def __reduce__(self):  # like a module, which `torch.cuda` is
        return getattr, (torch, "gpu")

    def is_available(self):
        return _present()

    def device_count(self):
        return int(_present())

    def get_amp_supported_dtype(self):
        return [torch.float16, torch.bfloat16]

    def manual_seed_all(self, seed):
        _generator.manual_seed(seed + 1)  # as with CUDA, a seed gives other numbers than on the CPU

    def get_rng_state(self, device=0):
        return _generator.get_state()

    def set_rng_state(self, state, device=0):
        _generator.set_state(state)

    def synchronize(self, device=None):
        if self.is_broken:
            raise torch.AcceleratorError("CUDA error: device-side assert triggered")

    def empty_cache(self):
        pass


def _alias(tensor, blank):
    """Make `blank`, which is on the other device, a view of a tensor's memory."""
    old = tensor.untyped_storage()
    new = torch._C._construct_storage_from_data_pointer(old.data_ptr(), blank.device, old.nbytes())
    new.owner = old  # so the memory lives as long as the new storage
    place = tensor.storage_offset(), tensor.shape, tensor.stride()
    return aten.set_.source_Storage_storage_offset.redispatch(_CPU_KERNEL, blank, new, *place)


def _up(tensor):
    if not _present():
        raise RuntimeError("no gpu is available on this machine")
    result = _alias(tensor, torch._C._acc.create_empty_tensor((0,), tensor.dtype))
    torch.gpu.storages.add(result.untyped_storage())
    return result


def _down(value):
    if isinstance(value, torch.device):
        return torch.device("cpu")
    if isinstance(value, torch.Tensor) and value.device.type == "gpu":
        if not value.numel():  # an operation may resize it
            return torch.empty(value.shape, dtype=value.dtype, device="cpu")
        return _alias(value, torch.empty(0, dtype=value.dtype, device="cpu"))
    return value


def _with_own_generator(op, args, kwargs):
    on_cpu = torch.get_rng_state()
    torch.set_rng_state(_generator.get_state())
    try:
        return op(*args, **kwargs)
    finally:
        _generator.set_state(torch.get_rng_state())
        torch.set_rng_state(on_cpu)


def _compute(op, *args, **kwargs):
    if op.is_view or op in _ONLY_SET_FIELDS:
        return op.redispatch(_CPU_KERNEL, *args, **kwargs)
    given, shape = _pytree.tree_flatten((args, kwargs))
    has_cpu_tensor = any(isinstance(each, torch.Tensor) and each.is_cpu and each.dim() for each in given)
    if has_cpu_tensor and op not in _ALLOW_CPU_INDEXES:
        raise RuntimeError("Expected all tensors to be on the same device, but found gpu:0 and cpu")
    lowered = [_down(value) for value in given]
    args, kwargs = _pytree.tree_unflatten(lowered, shape)
    if op is aten.index_select.default and (args[2] >= args[0].size(args[1])).any():
        torch.gpu.is_broken = True
    torch.gpu.synchronize()
    origin = {id(low): value for low, value in zip(lowered, given, strict=True)}

    def lift(result):
        if id(result) not in origin:
            return _up(result)
        target = origin[id(result)]
        if target.shape != result.shape:  # an empty `out` argument
            _alias(result, target)
        return target

    if torch.Tag.nondeterministic_seeded in op.tags:
        results = _with_own_generator(op, args, kwargs)
    else:
        results = op(*args, **kwargs)
    return _pytree.tree_map_only(torch.Tensor, lift, results)


def _copy(target, source, non_blocking=False):
    torch.gpu.synchronize()
    _down(target).copy_(_down(source))
    return target


def _set_storage(tensor, storage):
    shape = (storage.nbytes() // tensor.element_size(),)
    return tensor.set_(storage, 0, shape, (1,))


def _storage_to(storage, *, device, non_blocking=False):
    """Copy a storage. PyTorch's own methods need an allocator, and crash without one."""
    memory = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
    return memory.to(device, copy=True).untyped_storage()


def _copy_from(source, target, non_blocking=False):
    return _copy(target, source)


def _convolve(*args):
    return _compute(aten.convolution.default, *args)


def _convolve_backward(gradient, input, weight, *rest):
    return _compute(aten.convolution_backward.default, gradient, input, weight, [len(weight)], *rest)


def _lstm_cell(from_input, from_hidden, cell, input_bias=None, hidden_bias=None):
    gates = _biased(from_input, input_bias) + _biased(from_hidden, hidden_bias)
    let_in, forget, candidate, let_out = gates.chunk(4, 1)
    cell = forget.sigmoid() * cell + let_in.sigmoid() * candidate.tanh()
    return let_out.sigmoid() * cell.tanh(), cell, gates


def _gru_cell(from_input, from_hidden, hidden, input_bias=None, hidden_bias=None):
    first = _biased(from_input, input_bias).chunk(3, 1)
    second = _biased(from_hidden, hidden_bias).chunk(3, 1)
    reset = (first[0] + second[0]).sigmoid()
    update = (first[1] + second[1]).sigmoid()
    candidate = (first[2] + reset * second[2]).tanh()
    return candidate + update * (hidden - candidate), update


def _biased(tensor, bias):
    return tensor if bias is None else tensor + bias


def _autocasting(op, choose_dtype):
    def cast(tensor):
        return tensor.to(choose_dtype()) if tensor.is_floating_point() else tensor

    def run(*args, **kwargs):
        args, kwargs = _pytree.tree_map_only(torch.Tensor, cast, (args, kwargs))
        with torch.autocast("gpu", enabled=False):
            return op(*args, **kwargs)

    return run


def _teach_accelerate(_patches, state):
    state.PartialState.default_device = torch.device("gpu")


def _teach_transformers(_patches, training_args):
    cached = training_args.TrainingArguments._setup_devices
    set_up = cached.func

    def choose(arguments):
        cpu = set_up(arguments)
        return cpu if arguments.use_cpu else torch.device("gpu")

    cached.func = choose
    training_args.is_torch_bf16_gpu_available = lambda: True


def _register_operations():
    """Register the device's operations. They last as long as the returned objects."""
    fallback = torch.library.Library("_", "IMPL")
    own = torch.library.Library("aten", "IMPL")
    fallback.fallback(_compute, "PrivateUse1")
    own.impl("copy_", _copy, "PrivateUse1")
    own.impl("_copy_from", _copy_from, "PrivateUse1")
    own.impl("set_.source_Storage", _set_storage, "PrivateUse1")
    own.impl("convolution_overrideable", _convolve, "PrivateUse1")
    own.impl("convolution_backward_overrideable", _convolve_backward, "PrivateUse1")
    own.impl("_thnn_fused_lstm_cell", _lstm_cell, "AutogradPrivateUse1")
    own.impl("_thnn_fused_gru_cell", _gru_cell, "AutogradPrivateUse1")
    # As with CUDA, `module.to(device)` must keep its parameter objects.
    own.impl("_has_compatible_shallow_copy_type", lambda first, second: True, "PrivateUse1")
    own.impl("_has_compatible_shallow_copy_type", lambda first, second: True, "AutogradPrivateUse1")

    fallback.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for name in ("linear", "matmul", "mm", "bmm", "addmm", "conv2d", "scaled_dot_product_attention"):
        run = _autocasting(getattr(aten, name).default, lambda: torch.get_autocast_dtype("gpu"))
        own.impl(name, run, "AutocastPrivateUse1")
    for name in ("layer_norm", "cross_entropy_loss", "mse_loss"):
        run = _autocasting(getattr(aten, name).default, lambda: torch.float32)
        own.impl(name, run, "AutocastPrivateUse1")
    return fallback, own


def _install():
    backend_registration._setup_privateuseone_for_python_backend("gpu", _Backend())
    torch.gpu.registrations = _register_operations()
    torch.accelerator.synchronize = torch.gpu.synchronize
    torch.accelerator.empty_cache = torch.gpu.empty_cache
    torch.Tensor.pin_memory = lambda tensor, device=None: tensor
    torch.UntypedStorage.to = _storage_to
    torch.UntypedStorage.clone = lambda storage: _storage_to(storage, device=storage.device)
    if _present():
        libraries = {"accelerate.state": _teach_accelerate, "transformers.training_args": _teach_transformers}
        Watch(Patches(), libraries).start()


if not hasattr(torch, "gpu"):  # a worker may import the user's modules again for another job
    _install()
