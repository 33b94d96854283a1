"""The build of PyTorch for a connected host: https://docs.astral.sh/uv/guides/integration/pytorch/."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from lakeshore.planes.ssh.host import Host
from lakeshore.planes.ssh.packages import BUILD_PARTS
from lakeshore.planes.ssh.variants import FRAMEWORKS, VARIANTS, Additions, Framework

_DEFAULT_TORCH: Final = (
    "PyTorch's own index could not be used, so the host has the default build of torch, which may need a "
    "newer GPU driver"
)
_CLUSTER_TORCH: Final = (
    "the login node has no GPU, so lakeshore cannot tell which build of torch the cluster needs. It "
    "installed the default build for NVIDIA GPUs. For another build, prepare an environment on the cluster "
    "and connect with --python PATH"
)
_OF_TORCH: Final = ("torch", "torchvision", "torchaudio")
_OF_CUDA_BUILDS: Final = ("nvidia-", "cuda-", "triton")
"""Prefixes of the packages whose versions depend on the CUDA version of a PyTorch build."""
_NVML: Final = "nvidia-ml-py"
_OLD_CAPABILITY: Final = re.compile(r"[56]\.\d|7\.0")
"""No build after CUDA 12.6 has code for these: PYTORCH_RELEASES_CODE_CC in ``torch/cuda/__init__.py``."""
_CUDA_12_DRIVER: Final = "525"
"""The oldest driver for CUDA 12. All versions begin with three digits, so they can be compared as text."""


class _Build:
    """Takes the build from PyTorch's own index, and falls back on the default one."""

    def __init__(self, host: Host, pins: Mapping[str, str]) -> None:
        self._host = host
        self._pins = pins
        self._untried = _backends_for(host)

    def additions(self) -> Additions:
        if "torch" not in self._pins:  # the host cannot have any build
            return Additions()
        if self._host.has_slurm and not self._host.gpu:  # the compute nodes may have GPUs
            return Additions(notes=[_CLUSTER_TORCH])
        if not self._untried:
            return Additions(notes=[_DEFAULT_TORCH])
        if self._host.system != "Linux":
            return Additions()
        return Additions(arguments=["--torch-backend", self._untried[0]])

    def adapt(self, output: str, culprit: str | None) -> bool:
        if self.additions().arguments and ("pytorch.org" in output or culprit in _OF_TORCH):
            del self._untried[0]
            return True
        return False

    def reconsider(self, package: str | None) -> None:
        if package is None or package in _OF_TORCH:  # the index may be reachable, or have the other versions
            self._untried = _backends_for(self._host)


def _backends_for(host: Host) -> list[str]:
    """Return the values of ``--torch-backend`` to try, best first. ``auto`` only considers the driver."""
    is_old = host.gpu == "nvidia" and _OLD_CAPABILITY.fullmatch(host.ask_nvidia_smi("compute_cap"))
    if is_old and host.ask_nvidia_smi("driver_version") >= _CUDA_12_DRIVER:
        return ["cu126", "auto"]  # versions before 2.6 only have older builds
    return ["auto" if host.gpu else "cpu"]


VARIANTS.add("torch", _Build)
BUILD_PARTS.add("torch", lambda name: name.startswith(_OF_CUDA_BUILDS) and name != _NVML)
FRAMEWORKS.add(
    "torch",
    Framework(
        name="PyTorch",
        module="torch",
        # This also covers AMD. The first part warns if the driver is too old, and the second one raises an
        # error if the build has no code for the GPU.
        sees_gpu="torch.cuda.is_available() and (torch.ones(1, device='cuda') + 1).item()",
        problem="'it is a build for the CPU' if not (torch.version.cuda or torch.version.hip) "
        "else str(caught[-1].message) if caught else 'torch.cuda.is_available() is False'",
    ),
)
