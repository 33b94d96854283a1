"""Describe the machine and the accelerators that the process of a cell's job has been given."""

from __future__ import annotations

import functools
import os
import socket

from lakeshore.base.gpus import gpu_names
from lakeshore.base.patching import tolerating
from lakeshore.operations.stored import Hardware
from lakeshore.planes.place import machine_id
from lakeshore.worker.children.gpu_use import GPU_LIBRARIES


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
    names = list(_gpus(selection))
    for library in GPU_LIBRARIES.active():  # only they know of other kinds, such as MPS
        with tolerating("ask a library for its accelerators"):
            names = names or library.names()
    return names


@functools.cache  # asking the driver takes longer than a short cell
def _gpus(selection: tuple[tuple[str, str], ...]) -> list[str]:
    """Return the NVIDIA or AMD GPUs, which depend on the environment variables in `selection`."""
    return gpu_names()
