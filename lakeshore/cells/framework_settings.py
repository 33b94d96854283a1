"""Read and apply the flags of PyTorch, the options of JAX, and the global state of Keras.

Each function takes the library's module, as `lakeshore.cells.settings.process_settings.Setting` describes.
"""

from __future__ import annotations

import collections
import contextlib
import enum
import operator
import os
import re
import sys
from dataclasses import dataclass
from typing import Any, Final

from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells.settings import unread

_DENORMAL: Final = sys.float_info.min / 2
_TORCH_FLAGS: Final = (
    "cudnn.enabled", "cudnn.allow_tf32", "mkldnn.enabled", "mkldnn.deterministic", "cuda.matmul.allow_tf32",
    "cuda.matmul.allow_fp16_reduced_precision_reduction",
    "cuda.matmul.allow_bf16_reduced_precision_reduction",
    # Each of these inherits from an earlier one, and the older flags for TF32 also set them.
    "fp32_precision", "cuda.matmul.fp32_precision", "mkldnn.matmul.fp32_precision", "cudnn.fp32_precision",
    "cudnn.conv.fp32_precision", "cudnn.rnn.fp32_precision",
)  # fmt: skip
"""Attributes within `torch.backends`: https://docs.pytorch.org/docs/stable/backends.html"""
_ATTENTION_KERNELS: Final = ("flash", "mem_efficient", "math", "cudnn")
_OF_ONE_MACHINE: Final = re.compile(r"platform|visible_devices|_dir$|_path$|_to$")
"""The options of JAX that choose hardware or name a directory."""
_KERAS_OPTIONS: Final = (
    "floatx", "epsilon", "image_data_format", "max_epochs", "max_steps_per_epoch", "x64_mode",
)  # fmt: skip
"""Functions of `keras.config` that have a setter. Older versions have only the first three."""
_KERAS_GLOBALS: Final = (
    "flash_attention", "global_random_seed", "interactive_logging", "safe_mode_saving", "traceback_filtering",
)  # fmt: skip
"""Names in ``keras/src/backend/common/global_state.py``."""


@dataclass(slots=True)
class _Threads:
    """Tells a number of threads that the user has chosen from the one that PyTorch chose for this machine.

    Attributes
    ----------
    is_chosen : bool
        Whether the number counts as the user's choice even if it equals the default.
    """

    default: int | None = None
    is_chosen: bool = False

    def note_default(self, torch: Any) -> None:
        """Take the first number that PyTorch reports as its default."""
        self.default = self.default or torch.get_num_threads()

    def read(self, torch: Any) -> int | None:
        """Return the user's choice, or None if each machine may use its own default."""
        self.note_default(torch)
        count: int = torch.get_num_threads()
        return count if self.is_chosen or count != self.default else None


threads: Final = _Threads()


def get_torch(torch: Any) -> dict[str, Any]:
    """Return the number of threads, and the flags of autograd and of the backends."""
    readers = {
        "threads": lambda: threads.read(torch),
        "anomalies": lambda: (torch.is_anomaly_enabled(), torch.is_anomaly_check_nan_enabled()),
        # It is a mode of the processor, which applies to Python's numbers too.
        "flushes": lambda: not _DENORMAL * 1.0,
    }
    flags = unread.read_each("PyTorch", readers)
    for kernel in _ATTENTION_KERNELS:
        with contextlib.suppress(AttributeError):  # an older version
            flags[kernel] = getattr(torch.backends.cuda, f"{kernel}_sdp_enabled")()
    for path in _TORCH_FLAGS:
        flags[path] = _torch_flag(torch, path)
    return flags


def _torch_flag(torch: Any, path: str) -> Any:
    # An older flag for TF32 raises an error once the newer ones contradict it.
    with contextlib.suppress(AttributeError, RuntimeError):
        return operator.attrgetter(path)(torch.backends)
    return None


def put_torch(torch: Any, flags: dict[str, Any]) -> None:
    """Apply the result of `get_torch`."""
    now = get_torch(torch)
    if "threads" in flags and flags["threads"] != now.get("threads"):
        torch.set_num_threads(flags["threads"] or threads.default)
        threads.is_chosen = flags["threads"] is not None
    if "anomalies" in flags:
        torch.set_anomaly_enabled(*flags["anomalies"])
    if flags["flushes"] != now["flushes"]:
        torch.set_flush_denormal(flags["flushes"])
    for kernel in flags.keys() & now.keys() & set(_ATTENTION_KERNELS):
        getattr(torch.backends.cuda, f"enable_{kernel}_sdp")(flags[kernel])
    for path in _TORCH_FLAGS:
        if flags.get(path) not in (None, _torch_flag(torch, path)):
            owner, _, name = f"backends.{path}".rpartition(".")
            setattr(operator.attrgetter(owner)(torch), name, flags[path])


def get_jax(jax: Any) -> dict[str, Any]:
    """Return the options in `jax.config`, apart from those that only make sense on this machine."""
    options = {}
    for name, value in jax.config.values.items():
        # Every machine has a CPU. JAX could not even load an array with a platform that is missing.
        chooses_cpu = value == "cpu" and name.upper() not in os.environ
        if _OF_ONE_MACHINE.search(name) and not chooses_cpu:
            continue
        plain = value.value if isinstance(value, enum.Enum) else value
        if type(plain) in ATOMS:
            options[name] = plain
        elif name == "jax_default_device":
            with unread.reading("default device of JAX"):
                options[name] = (value.platform, jax.devices(value.platform).index(value))
    return options


def put_jax(jax: Any, options: dict[str, Any]) -> None:
    """Apply the result of `get_jax`. An option that cannot be changed does not affect the others."""
    known = jax.config.values
    now = known | get_jax(jax)
    failed = []
    for name, value in options.items():
        if name not in known or value == now[name]:
            continue
        try:
            if type(value) is tuple:
                platform, index = value
                jax.config.update(name, jax.devices(platform)[index])
            else:
                jax.config.update(name, value)
        except (IndexError, RuntimeError, ValueError):  # a missing device, or JAX has already started
            failed.append(name)
    if failed:
        raise ValueError(f"{', '.join(failed)} cannot be changed in this process")


def _keras_state(keras: Any) -> Any:
    return keras.src.backend.common.global_state


def get_keras(keras: Any) -> dict[str, Any]:
    """Return the configuration of Keras."""
    options: dict[str, Any] = {
        name: getattr(keras.config, name) for name in _KERAS_OPTIONS if name in dir(keras.config)
    }
    readers = {
        "backend": keras.config.backend,
        "options": lambda: unread.read_each("Keras", options),
        "policy": lambda: _policy_name(keras),
        "globals": lambda: {name: _keras_state(keras).get_global_attribute(name) for name in _KERAS_GLOBALS},
    }
    return unread.read_each("Keras", readers)


def _policy_name(keras: Any) -> str:
    try:
        policy = _keras_state(keras).get_global_attribute("dtype_policy")
    except AttributeError:
        # This is the second choice, as it creates the policy, which then no longer follows `set_floatx`.
        policy = keras.config.dtype_policy()
    return str(keras.config.floatx() if policy is None else policy.name)


def put_keras(keras: Any, value: dict[str, Any]) -> None:
    """Apply the result of `get_keras`."""
    now = get_keras(keras)
    for name, option in value["options"].items():
        if option != now["options"].get(name, option):
            getattr(keras.config, f"set_{name}")(option)
    if "policy" in value and value["policy"] != _policy_name(keras):
        keras.config.set_dtype_policy(value["policy"])
    for name, option in value.get("globals", {}).items():
        _keras_state(keras).set_global_attribute(name, option)
    if value["backend"] != now["backend"]:
        raise ValueError(
            f"the backend is {now['backend']} here, and not {value['backend']}. Set KERAS_BACKEND before "
            "importing Keras, and run `%lakeshore release`"
        )


def get_counters(keras: Any) -> tuple[dict[str, int], list[int] | None]:
    """Return the counters for the names of layers, and the state of the global seed generator."""
    state = _keras_state(keras)
    names = dict(state.get_global_attribute("object_name_uids") or {})
    generator = state.get_global_attribute("global_seed_generator")
    return names, None if generator is None else generator.state.numpy().tolist()


def put_counters(keras: Any, value: tuple[dict[str, int], list[int] | None]) -> None:
    """Apply the result of `get_counters`."""
    names, seeds = value
    generator = None
    if seeds is not None:
        generator = keras.random.SeedGenerator(0)  # without a seed, it would draw from `random`
        generator.state.assign(seeds)
    state = _keras_state(keras)
    state.set_global_attribute("global_seed_generator", generator)
    state.set_global_attribute("object_name_uids", collections.defaultdict(int, names))
