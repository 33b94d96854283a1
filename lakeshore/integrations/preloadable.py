"""Which libraries an idle worker may import before it has a job. See `lakeshore.worker.preloading`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

_WITHOUT_GPUS: Final = (
    "accelerate", "datasets", "lightning", "matplotlib", "networkx", "numpy", "pandas", "polars", "pyarrow",
    "pytorch_lightning", "scipy", "seaborn", "sklearn", "sympy", "torchvision", "transformers", "xarray",
)  # fmt: skip
"""These reach a GPU only through another library."""
_GPU_ENTRIES: Final = {
    # See `is_available`, `device_count` and `_lazy_init` in ``torch/cuda/__init__.py`` and ``torch/xpu/``.
    "torch": (
        "torch._C:_cuda_getDeviceCount",
        "torch._C:_cuda_init",
        "torch.cuda:_raw_device_count_nvml",
        "torch._C:_xpu_getDeviceCount",
        "torch._C:_xpu_init",
    ),
    "jax": ("jax._src.xla_bridge:_init_backend",),
}
_LIBRARIES: Final = dict.fromkeys(_WITHOUT_GPUS, ()) | _GPU_ENTRIES


def libraries() -> Mapping[str, Collection[str]]:
    """Return the libraries whose import has no effect outside the process.

    Each has the functions through which it first reaches a GPU, as ``"module:function"``. Its own import
    calls none of them, but that of another library may.
    """
    return _LIBRARIES


def draws_numbers(package: str) -> bool:
    """Return whether the import of a library advances the global generator of `random` or of NumPy."""
    return package in ("jax", "lightning", "pytorch_lightning")


def comes_first(package: str) -> bool:
    """Return whether a library only notices those that are imported after it, through an import hook."""
    return package == "comet_ml"
