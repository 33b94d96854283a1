"""The queues of durable kernels.

Each kernel has its own, ``kernel:SPEC:ID``, so that it never blocks other kernels or jobs. The name
``kernel:SPEC`` has no jobs. An agent keeps the SLURM options of the kernelspec under it.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

_QUEUE: Final = re.compile(r"(kernel:lakeshore(?:-[^:]*)?):([^:]+)")


class KernelQueue(NamedTuple):
    """The `group_of` a kernel's kernelspec, and the kernel's id."""

    group: str
    id: str


def group_of(spec: str) -> str:
    """Return the name under which an agent keeps the options of a kernelspec."""
    return f"kernel:{spec}"


def is_group(name: str) -> bool:
    """Return whether a name is the `group_of` a kernelspec."""
    return name.startswith(group_of("lakeshore"))


def queue_of(spec: str, id: str) -> str:
    """Return the queue of a kernel."""
    return f"{group_of(spec)}:{id}"


def kernel_of(queue: str) -> KernelQueue | None:
    """Return the kernel that a queue belongs to, or None for an ordinary queue."""
    found = _QUEUE.fullmatch(queue)
    return None if found is None else KernelQueue(*found.groups())
