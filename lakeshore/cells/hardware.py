"""Describe the machine and the accelerators that the process of a cell's job has been given."""

from __future__ import annotations

import functools
import os
import socket
import sys

from lakeshore.gpus import gpu_names
from lakeshore.operations.stored import Hardware
from lakeshore.patching import tolerating
from lakeshore.planes.place import machine_id


def hardware() -> Hardware:
    """Return where this process runs."""
    return Hardware(
        machine=machine_id(),
        host=socket.gethostname(),
        is_node="SLURM_JOB_ID" in os.environ,
        accelerators=accelerators(),
    )


def accelerators() -> list[str]:
    """Return the name of each accelerator that this process may use.

    This does not initialize CUDA, after which the cell could not use it in a forked process.
    """
    selection = tuple(sorted(item for item in os.environ.items() if item[0].endswith("_VISIBLE_DEVICES")))
    return list(_gpus(selection)) or _of_pytorch()


@functools.cache  # asking the driver takes longer than a short cell
def _gpus(selection: tuple[tuple[str, str], ...]) -> list[str]:
    """Return the NVIDIA or AMD GPUs, which depend on the environment variables in `selection`."""
    return gpu_names()


def _of_pytorch() -> list[str]:
    """Return the accelerators that PyTorch has, such as MPS, if the process has imported it."""
    torch = sys.modules.get("torch")
    if torch is None:
        return []
    with tolerating("ask PyTorch for its accelerators"):
        if hasattr(torch, "accelerator"):  # since PyTorch 2.6
            count = torch.accelerator.device_count()
            if count:
                return [torch.accelerator.current_accelerator().type.upper()] * int(count)
        elif hasattr(torch, "backends") and torch.backends.mps.is_available():
            return ["MPS"]
    return []
