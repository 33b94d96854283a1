"""PyTorch's defaults, the flags of its backends, and its global random generators."""

import contextlib
import functools
import operator
import sys
from typing import Any, Final

from lakeshore.cells.generators import GLOBAL_GENERATORS, OBJECTS, Generator, derived_seed
from lakeshore.cells.settings import process_settings
from lakeshore.cells.settings.base import RECORDERS, SETTINGS, Setting, used_names
from lakeshore.integrations.torch.devices import backends, random_states
from lakeshore.integrations.torch.devices.backends import CPU
from lakeshore.worker.cores import allowed_cores

_DENORMAL: Final = sys.float_info.min / 2
_FLAGS: Final = (
    "cudnn.enabled", "cudnn.allow_tf32", "mkldnn.enabled", "mkldnn.deterministic", "cuda.matmul.allow_tf32",
    "cuda.matmul.allow_fp16_reduced_precision_reduction",
    "cuda.matmul.allow_bf16_reduced_precision_reduction",
    # Each of these inherits from an earlier one, and the older flags for TF32 also set them.
    "fp32_precision", "cuda.matmul.fp32_precision", "mkldnn.matmul.fp32_precision", "cudnn.fp32_precision",
    "cudnn.conv.fp32_precision", "cudnn.rnn.fp32_precision",
)  # fmt: skip
"""Attributes within `torch.backends`: https://docs.pytorch.org/docs/stable/backends.html"""
_ATTENTION_KERNELS: Final = ("flash", "mem_efficient", "math", "cudnn")
_SMALL_SEED: Final = 2**32
"""PyTorch seeds itself with 64 random bits, and people choose smaller numbers."""
_stands_for: Final[dict[str, str]] = {}
"""The default device that this process was given, by the one that it uses instead."""


def _get_settings(torch: Any) -> dict[str, Any]:
    readers = {
        "dtype": torch.get_default_dtype,
        "device": lambda: _get_device(torch),
        "grad": torch.is_grad_enabled,
        "deterministic": lambda: torch.are_deterministic_algorithms_enabled(),
        "warn_only": lambda: torch.is_deterministic_algorithms_warn_only_enabled(),
        "cudnn": lambda: (torch.backends.cudnn.deterministic, torch.backends.cudnn.benchmark),
        "matmul": lambda: _matmul_precision(torch),
        "print": lambda: dict(vars(torch._tensor_str.PRINT_OPTS)),
    }
    return process_settings.read_each("PyTorch", readers)


def _matmul_precision(torch: Any) -> str | None:
    with contextlib.suppress(RuntimeError):  # `fp32_precision` was used instead, which is among the flags
        return str(torch.get_float32_matmul_precision())
    return None


def _put_settings(torch: Any, value: dict[str, Any]) -> None:
    now = _get_settings(torch)
    # Some setters have side effects even if the value does not change.
    changed = {name for name in value if value[name] != now.get(name)}
    value = now | value
    torch.set_default_dtype(value["dtype"])
    torch.set_grad_enabled(value["grad"])
    if "device" in value:
        _put_device(torch, value["device"])
    if changed & {"deterministic", "warn_only"}:
        torch.use_deterministic_algorithms(value["deterministic"], warn_only=value.get("warn_only", False))
    if "matmul" in changed and value["matmul"] is not None:
        torch.set_float32_matmul_precision(value["matmul"])
    if "cudnn" in changed:
        torch.backends.cudnn.deterministic, torch.backends.cudnn.benchmark = value["cudnn"]
    if "print" in changed:
        torch.set_printoptions(**value["print"])


@functools.cache
def _default_threads(torch: Any) -> int:
    """Return the first number of threads that PyTorch has reported, which it chose for this machine."""
    return int(torch.get_num_threads())


def _chosen_threads(torch: Any) -> int | None:
    """Return the user's choice, or None if each machine may use its own default."""
    count: int = torch.get_num_threads()
    return count if count != _default_threads(torch) or "set_num_threads" in used_names else None


def _choose_threads(torch: Any, count: int | None) -> None:
    torch.set_num_threads(count or _default_threads(torch))
    if count is None:
        used_names.discard("set_num_threads")
    else:
        used_names.add("set_num_threads")


def _get_anomalies(torch: Any) -> list[bool]:
    return [torch.is_anomaly_enabled(), torch.is_anomaly_check_nan_enabled()]


def _is_flushing(torch: Any) -> bool:
    return not _DENORMAL * 1.0  # it is a mode of the processor, which applies to Python's numbers too


def _get_flags(torch: Any) -> dict[str, Any]:
    """Return the number of threads, and the flags of autograd and of the backends."""
    readers = {
        "threads": lambda: _chosen_threads(torch),
        "anomalies": lambda: tuple(_get_anomalies(torch)),
        "flushes": lambda: _is_flushing(torch),
    }
    flags = process_settings.read_each("PyTorch", readers)
    for kernel in _ATTENTION_KERNELS:
        with contextlib.suppress(AttributeError):  # an older version
            flags[kernel] = getattr(torch.backends.cuda, f"{kernel}_sdp_enabled")()
    for path in _FLAGS:
        flags[path] = _flag(torch, path)
    return flags


def _flag(torch: Any, path: str) -> Any:
    # An older flag for TF32 raises an error once the newer ones contradict it.
    with contextlib.suppress(AttributeError, RuntimeError):
        return operator.attrgetter(path)(torch.backends)
    return None


def _put_flags(torch: Any, flags: dict[str, Any]) -> None:
    """Apply the result of `_get_flags`."""
    now = _get_flags(torch)
    if "threads" in flags and flags["threads"] != now.get("threads"):
        _choose_threads(torch, flags["threads"])
    if "anomalies" in flags:
        torch.set_anomaly_enabled(*flags["anomalies"])
    if flags["flushes"] != now["flushes"]:
        torch.set_flush_denormal(flags["flushes"])
    for kernel in flags.keys() & now.keys() & set(_ATTENTION_KERNELS):
        getattr(torch.backends.cuda, f"enable_{kernel}_sdp")(flags[kernel])
    for path in _FLAGS:
        if flags.get(path) not in (None, _flag(torch, path)):
            owner, _, name = f"backends.{path}".rpartition(".")
            setattr(operator.attrgetter(owner)(torch), name, flags[path])


def _put_next_hook(hooks: Any, number: int) -> None:
    # A tensor keeps its hooks by number, so a new one must not get the number of one that was sent.
    hooks.RemovableHandle.next_id = max(number, hooks.RemovableHandle.next_id)


def _get_states(torch: Any) -> list[Any]:
    """Return the CPU's state, each CUDA state, and then a dict for other types of GPU if there are any."""
    on_gpus = random_states.read()
    states: list[Any] = [torch.get_rng_state().numpy().tobytes(), *on_gpus.pop("cuda", ())]
    if on_gpus:
        states.append(on_gpus)
    return states


def _put_states(torch: Any, states: list[Any]) -> None:
    on_cpu, *on_cuda = states
    on_gpus: random_states.States = {}
    if isinstance(states[-1], dict):
        on_gpus |= on_cuda.pop()
    if on_cuda:
        on_gpus["cuda"] = on_cuda
    torch.set_rng_state(random_states.as_tensor(on_cpu))
    random_states.write(on_gpus)


def _next_seed(state: object, branch: object, initial: int) -> int:
    return derived_seed(state, branch, 4) + (0 if initial < _SMALL_SEED else _SMALL_SEED)


def _move_global(torch: Any, branch: object) -> None:
    torch.manual_seed(_next_seed(_get_states(torch), branch, torch.initial_seed()))


def _move_generator(generator: Any, branch: object) -> None:
    generator.manual_seed(_next_seed(generator.get_state().tolist(), branch, generator.initial_seed()))


def _put_threads(torch: Any, value: list[int]) -> None:
    # Sums depend on the number of threads. On a smaller machine, the former number would be very slow.
    threads, cores = value
    if allowed_cores() >= min(threads, cores):
        torch.set_num_threads(threads)


def _get_gpu(cuda: Any) -> int:
    return int(cuda.current_device()) if cuda.is_initialized() else 0  # asking would initialize CUDA


GLOBAL_GENERATORS.add(
    "torch", Generator(_get_states, _put_states, lambda m: m.initial_seed() < _SMALL_SEED, _move_global)
)
OBJECTS.add("torch:Generator", _move_generator)
RECORDERS.add("torch", lambda _, torch: _default_threads(torch))
SETTINGS.add("torch", Setting("PyTorch settings", _get_settings, _put_settings, affects_results=True))
SETTINGS.add("torch", Setting("PyTorch flags", _get_flags, _put_flags, affects_results=True))
SETTINGS.add(
    "torch.utils.hooks",
    Setting(
        "number of PyTorch's next hook", lambda m: m.RemovableHandle.next_id, _put_next_hook, is_input=False
    ),
)
for _setting in (
    Setting("number of PyTorch's threads", lambda m: [m.get_num_threads(), allowed_cores()], _put_threads),
    Setting("flushing of denormal numbers", _is_flushing, lambda m, value: m.set_flush_denormal(value)),
    Setting("anomaly detection", _get_anomalies, lambda m, value: m.set_anomaly_enabled(*value)),
):
    SETTINGS.add("torch", _setting._replace(is_sent=False))
SETTINGS.add("torch.cuda", Setting("current GPU", _get_gpu, lambda m, gpu: m.set_device(gpu), is_sent=False))


def _actual_device(torch: Any) -> str:
    with contextlib.suppress(AttributeError):  # there is no default, or this version keeps it elsewhere
        chosen = torch._GLOBAL_DEVICE_CONTEXT.device_context.device
        if str(chosen) == "cuda" and not torch.cuda.is_initialized():
            return "cuda:0"  # `get_default_device` would create a tensor to find the index
    return str(torch.get_default_device()) if hasattr(torch, "get_default_device") else CPU


def _get_device(torch: Any) -> str:
    """Return the default device for another process."""
    actual = _actual_device(torch)
    return _stands_for.get(actual, actual)


def _put_device(torch: Any, device: str) -> None:
    """Make a device the default, or its substitute in this process."""
    here = backends.choose([device])
    if here != _actual_device(torch):  # any default but None slows down every call of PyTorch
        torch.set_default_device(None if here == CPU else here)
    _stands_for.clear()
    _stands_for[here] = device
