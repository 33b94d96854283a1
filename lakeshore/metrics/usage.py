"""The processor, memory and GPU use of a job."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from lakeshore.base.text import size

_NEAR: Final = 0.8


class Usage(NamedTuple):
    """The resource use of a job's process and its descendants at the last measurement.

    This is a stored format. New fields must be added at the end.

    Attributes
    ----------
    cpu : float
        Percent of one core since the previous measurement, so four busy cores are 400.
    memory_limit_bytes : int or None
        The limit of the worker's control group, or else the machine's memory.
    is_shared : bool
        Whether the job runs in a thread, so that the figures include the rest of the worker's process.
    gpu : float or None
        The mean utilization of the job's GPUs in percent, or None if it uses none or they do not report it.
    gpu_memory_bytes, peak_gpu_memory_bytes, gpu_limit_bytes : int or None
        Summed over the job's GPUs. None if it has used none.
    seconds : int or None
        How long the attempt had run. Earlier releases omit it.
    """

    cpu: float
    memory_bytes: int
    peak_memory_bytes: int
    memory_limit_bytes: int | None = None
    is_shared: bool = False
    gpu: float | None = None
    gpu_memory_bytes: int | None = None
    peak_gpu_memory_bytes: int | None = None
    gpu_limit_bytes: int | None = None
    seconds: int | None = None

    @property
    def is_near_limit(self) -> bool:
        """Whether the job was using so much memory that it could have reached the limit soon afterwards."""
        return self.memory_bytes >= _NEAR * (self.memory_limit_bytes or math.inf)

    def last_text(self) -> str:
        """Return a sentence about the memory use of a process that has died, without its full stop."""
        return f"Its last measured memory use was {_share(self.memory_bytes, self.memory_limit_bytes)}"

    def text(self, *, is_running: bool) -> str:
        """Describe the current use of a running job, or the peak of any other job, in one line."""
        whose = " (whole process)" if self.is_shared else ""
        if not is_running:
            parts = [f"peak memory {size(self.peak_memory_bytes)}{whose}"]
            if self.peak_gpu_memory_bytes:
                parts.append(f"peak GPU memory {size(self.peak_gpu_memory_bytes)}")
            return " · ".join(parts)
        parts = [
            f"CPU {self.cpu:.0f}%",
            f"memory {_share(self.memory_bytes, self.memory_limit_bytes)}{whose}",
        ]
        if self.gpu is not None:
            parts.append(f"GPU {self.gpu:.0f}%")
        if self.gpu_memory_bytes:
            parts.append(f"GPU memory {_share(self.gpu_memory_bytes, self.gpu_limit_bytes)}")
        return " · ".join(parts)


def _share(n_bytes: int, limit: int | None) -> str:
    return f"{size(n_bytes)} of {size(limit)}" if limit else size(n_bytes)
