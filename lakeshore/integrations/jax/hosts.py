"""The CUDA plugin that JAX needs on a connected host."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from lakeshore.planes.ssh.host import Host
from lakeshore.planes.ssh.variants import FRAMEWORKS, UNAVAILABLE, VARIANTS, Additions, Framework

_OF_JAX_PLUGIN: Final = re.compile(r"jax-(cuda|rocm)\d+-(plugin|pjrt)")
_CUDA_13_DRIVER: Final = 580
_CUDA_13_CAPABILITY: Final = 7.5
"""What JAX needs for CUDA 13: https://docs.jax.dev/en/latest/installation.html#nvidia-gpu."""
_CPU_JAX: Final = (
    "the package index has no CUDA plugin that fits your version of JAX and your other packages, so JAX will "
    "only use the CPU. Upgrade JAX, or prepare an environment on the host and connect with --python PATH"
)


class _Plugin:
    """Tries the plugin for each major version of CUDA, if the host needs one and this machine has none."""

    def __init__(self, host: Host, pins: Mapping[str, str]) -> None:
        may_have_nvidia = host.gpu == "nvidia" or (host.has_slurm and not host.gpu)  # on its compute nodes
        self._is_needed = may_have_nvidia and not any(map(_OF_JAX_PLUGIN.fullmatch, pins))
        self._untried = _cuda_versions(host) if self._is_needed else []
        self._version = pins["jaxlib"]

    def additions(self) -> Additions:
        if not self._untried:
            return Additions(notes=[_CPU_JAX] if self._is_needed else [])
        cuda = self._untried[0]
        other = 12 if cuda == 13 else 13
        return Additions(
            # This is the plugin with NVIDIA's libraries, as `jax[cuda12]` requires it.
            requirements=[f"jax-cuda{cuda}-plugin[with-cuda]=={self._version}"],
            # This fails if PyTorch needs the other CUDA's cuDNN, whose files have the same names.
            overrides=[f"nvidia-cudnn-cu{other}<0"],
        )

    def adapt(self, output: str, culprit: str | None) -> bool:
        is_involved = _OF_JAX_PLUGIN.search(output) or "nvidia-cudnn-cu" in output
        if self._untried and is_involved and UNAVAILABLE.search(output):
            del self._untried[0]
            return True
        return False

    def reconsider(self, package: str | None) -> None:
        """Do nothing, because a plugin that did not fit is not tried again."""


def _cuda_versions(host: Host) -> list[int]:
    """Return the major versions of CUDA to try, best first."""
    is_new = (
        _number(host.ask_nvidia_smi("driver_version")) >= _CUDA_13_DRIVER
        and _number(host.ask_nvidia_smi("compute_cap")) >= _CUDA_13_CAPABILITY
    )
    # CUDA 12 works with the most drivers. If PyTorch has already settled on CUDA 13, JAX must follow.
    return [13, 12] if is_new else [12, 13]


def _number(text: str) -> float:
    """Return the first two parts of a version as a number, or 0 if there is none."""
    found = re.match(r"\d+(\.\d+)?", text)
    return float(found[0]) if found else 0.0


VARIANTS.add("jaxlib", _Plugin)
FRAMEWORKS.add(
    "jax",
    Framework(
        name="JAX",
        module="jax",
        sees_gpu="jax.default_backend() != 'cpu' and (jax.numpy.ones(1) + 1).item()",
        problem="'it has no working plugin for this GPU'",
        # JAX would take 75% of the GPU: https://docs.jax.dev/en/latest/gpu_memory_allocation.html.
        variables={"XLA_PYTHON_CLIENT_PREALLOCATE": "false"},
    ),
)
