"""The settings and generators of libraries that a snapshot has in addition to `surroundings.SETTINGS`.

A notebook does not send these to its jobs, but a cell that resumes needs the values that it has set itself.
"""

from __future__ import annotations

import enum
import importlib
import os
import sys
from collections.abc import Mapping
from typing import Any, Final

from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells.resume.aspects import Aspect
from lakeshore.cells.resume.obstacles import CannotResume
from lakeshore.cells.settings import unread
from lakeshore.cells.settings.process_settings import Setting, not_applied
from lakeshore.integrations import libraries

_DENORMAL: Final = sys.float_info.min / 2


def _cores() -> int:
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def _put_threads(torch: Any, value: list[int]) -> None:
    # Sums depend on the number of threads. On a smaller machine, the former number would be very slow.
    threads, cores = value
    if _cores() >= min(threads, cores):
        torch.set_num_threads(threads)


def _get_umask(module: Any) -> int:
    mask: int = module.umask(0o077)  # it can only be read by setting it
    module.umask(mask)
    return mask


def _get_gpu(cuda: Any) -> int:
    return int(cuda.current_device()) if cuda.is_initialized() else 0  # asking would initialize CUDA


def _get_jax(jax: Any) -> dict[str, Any]:
    options = {}
    for name, value in jax.config.values.items():
        plain = value.value if isinstance(value, enum.Enum) else value
        if type(plain) in ATOMS:
            options[name] = plain
    return options


def _put_jax(jax: Any, options: dict[str, Any]) -> None:
    present = _get_jax(jax)
    for name in options.keys() & present.keys():
        if options[name] != present[name]:
            jax.config.update(name, options[name])


def _get_numba(helpers: Any) -> list[Any]:
    pointers = (helpers.rnd_get_py_state_ptr(), helpers.rnd_get_np_state_ptr())
    return [list(helpers.rnd_get_state(pointer)) for pointer in pointers]


def _put_numba(helpers: Any, states: list[Any]) -> None:
    pointers = (helpers.rnd_get_py_state_ptr(), helpers.rnd_get_np_state_ptr())
    for pointer, (index, words) in zip(pointers, states, strict=True):
        helpers.rnd_set_state(pointer, (index, list(words)))


_SETTINGS: Final[Mapping[str, Setting]] = {
    "number of PyTorch's threads": Setting("torch", lambda m: [m.get_num_threads(), _cores()], _put_threads),
    # It is a mode of the processor, which also applies to Python's own numbers.
    "flushing of denormal numbers": Setting(
        "torch", lambda _: not _DENORMAL * 1.0, lambda m, value: m.set_flush_denormal(value)
    ),
    "anomaly detection": Setting(
        "torch",
        lambda m: [m.is_anomaly_enabled(), m.is_anomaly_check_nan_enabled()],
        lambda m, value: m.set_anomaly_enabled(*value),
    ),
    "umask": Setting("os", _get_umask, lambda m, mask: m.umask(mask)),
    "current GPU": Setting("torch.cuda", _get_gpu, lambda m, index: m.set_device(index)),
    "JAX options": Setting("jax", _get_jax, _put_jax),
    "Keras float type": Setting("keras", lambda m: m.config.floatx(), lambda m, v: m.config.set_floatx(v)),
    "Keras epsilon": Setting("keras", lambda m: m.config.epsilon(), lambda m, v: m.config.set_epsilon(v)),
    "Keras image format": Setting(
        "keras", lambda m: m.config.image_data_format(), lambda m, v: m.config.set_image_data_format(v)
    ),
    "Numba generators": Setting("numba._helperlib", _get_numba, _put_numba),
}


class LibrarySettings(Aspect):
    """Applies the settings before the variables are loaded, which may depend on them."""

    def facts(self) -> dict[str, Any]:
        """Return the settings of the libraries that are loaded."""
        values = {}
        for name, setting in _SETTINGS.items():
            module = libraries.loaded(setting.module)
            if module is not None:
                with unread.reading(name):
                    values[name] = setting.get(module)
        return values

    def prepare(self, facts: dict[str, Any]) -> None:
        """Apply the settings. Without ``jax_enable_x64``, for example, loading would round the arrays."""
        for name, value in facts.items():
            setting = _SETTINGS[name]
            try:
                module = importlib.import_module(setting.module)
                if setting.get(module) != value:
                    setting.put(module, value)
            except Exception as error:
                raise CannotResume(not_applied(name, error)) from error
