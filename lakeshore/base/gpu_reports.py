"""What a worker reports about its GPUs. This is not in `lakeshore.base.gpus`, which no submit imports."""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple


class Condition(StrEnum):
    """The condition of a GPU, as one worker sees it."""

    OWN = "own"  # the worker's job runs on it, or its next job would
    UNMEASURED = "unmeasured"  # the same, but nvidia-smi does not answer
    KEPT = "kept"  # the same, and the process of a notebook has memory on it
    AWAITED = "awaited"  # the worker's job waits for it
    TAKEN = "taken"  # the job of another worker has it
    RESERVED = "reserved"  # the job of another worker waits for it
    FULL = "full"  # another program fills it
    LOST = "lost"  # nvidia-smi no longer lists it, or cannot reach it
    STUCK = "stuck"  # the processes of an earlier job do not exit


USABLE: Final = frozenset({Condition.OWN, Condition.UNMEASURED, Condition.KEPT})


class GpuReport(NamedTuple):
    """A GPU with its machine-wide id, its number in nvidia-smi, its product name and its `Condition`."""

    id: str
    number: str
    product: str
    condition: str = Condition.OWN.value
