"""What a host gets in addition to this machine's packages, or instead of those that no index has."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from packaging.version import InvalidVersion, Version

from lakeshore.planes.ssh.host import Host

_OF_JAX_PLUGIN: Final = re.compile(r"jax-(cuda|rocm)\d+-(plugin|pjrt)")
_CUDA_13_DRIVER: Final = 580
_CUDA_13_CAPABILITY: Final = 7.5
"""What JAX needs for CUDA 13: https://docs.jax.dev/en/latest/installation.html#nvidia-gpu."""


class JaxPlugin(NamedTuple):
    """JAX's plugin for a major version of CUDA. `version` is that of jaxlib."""

    cuda: int
    version: str

    @property
    def requirement(self) -> str:
        """The plugin with NVIDIA's libraries, as ``jax[cuda12]`` requires it."""
        return f"jax-cuda{self.cuda}-plugin[with-cuda]=={self.version}"

    @property
    def conflict(self) -> str:
        """An override that fails if PyTorch needs the other CUDA's cuDNN, whose files have the same names."""
        other = 12 if self.cuda == 13 else 13
        return f"nvidia-cudnn-cu{other}<0"


def jax_plugins(host: Host, pins: Mapping[str, str]) -> list[JaxPlugin]:
    """Return the plugins to try, best first, if JAX needs one on the host and this machine has none."""
    may_have_nvidia = host.gpu == "nvidia" or (host.has_slurm and not host.gpu)  # on its compute nodes
    if "jaxlib" not in pins or not may_have_nvidia or any(map(_OF_JAX_PLUGIN.fullmatch, pins)):
        return []
    is_new = (
        _number(host.ask_nvidia_smi("driver_version")) >= _CUDA_13_DRIVER
        and _number(host.ask_nvidia_smi("compute_cap")) >= _CUDA_13_CAPABILITY
    )
    # CUDA 12 works with the most drivers. If PyTorch has already settled on CUDA 13, JAX must follow.
    return [JaxPlugin(cuda, pins["jaxlib"]) for cuda in ((13, 12) if is_new else (12, 13))]


def is_about_jax_plugin(output: str) -> bool:
    """Return whether uv's explanation of a failure involves a `JaxPlugin`."""
    return bool(_OF_JAX_PLUGIN.search(output)) or "nvidia-cudnn-cu" in output


def _number(text: str) -> float:
    """Return the first two parts of a version as a number, or 0 if there is none."""
    found = re.match(r"\d+(\.\d+)?", text)
    return float(found[0]) if found else 0.0


def ranges_near(version: str) -> list[str]:
    """Return ever wider ranges around a version, within its major version. uv takes the newest of a range.

    conda-forge's OpenCV 4.13.0, for example, is 4.13.0.92 on PyPI.
    """
    try:
        major, minor, micro = (*Version(version).release, 0, 0)[:3]
    except InvalidVersion:
        return []
    return [
        f"=={major}.{minor}.{micro}.*",
        f"=={major}.{minor}.*",
        f"=={major}.{minor + 1}.*",
        f">={major},<{major}.{minor}",
        f"=={major}.*",
    ]
