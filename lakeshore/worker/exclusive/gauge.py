"""Detect the GPUs that another program fills, or that the driver has lost."""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Collection, Sequence
from typing import Final

from lakeshore.base.gpu_reports import Condition
from lakeshore.base.gpus.devices import Gpu
from lakeshore.base.gpus.load import Loads
from lakeshore.worker.exclusive.locks import Locks

FULL_MEMORY: Final = 0.5
"""The fraction of its memory from which a GPU is full. A desktop or an idle CUDA context uses far less."""
ANSWER_SECONDS = 10.0
"""How long a worker waits for nvidia-smi. With a failed driver, that program may not even be killable."""
_HEALTHY_SECONDS: Final = 5.0
_FAULTY_SECONDS: Final = 2.0

_log = logging.getLogger("lakeshore.worker")


class Gauge:
    """Measures whole NVIDIA GPUs. While nvidia-smi does not answer, its last answer applies.

    Attributes
    ----------
    faults : dict
        The condition of each GPU that no job should get, by id.
    is_silent : bool
        Whether the last measurement has failed.
    """

    def __init__(self, gpus: Sequence[Gpu]) -> None:
        self._ids = [gpu.id for gpu in gpus if gpu.id.startswith("GPU-")]
        self.faults: dict[str, Condition] = {}
        self.is_silent = False
        self._due_at = -math.inf
        self._thread = threading.Thread()

    def refresh(self) -> None:
        """Measure the GPUs if the last measurement is old."""
        if time.monotonic() >= self._due_at:
            self.measure()

    def measure(self, cleared: Collection[str] = ()) -> None:
        """Measure the GPUs without a job. The caller has locked the `cleared` ones, but not yet used them."""
        if not self._ids or self._thread.is_alive():
            return
        self._thread = threading.Thread(
            target=self._read, args=[cleared], name="lakeshore-gauge", daemon=True
        )
        self._thread.start()
        self._thread.join(_FAULTY_SECONDS if self.is_silent else ANSWER_SECONDS)
        if self._thread.is_alive():
            self._note_silence()
        self._due_at = time.monotonic() + (_FAULTY_SECONDS if self.faults else _HEALTHY_SECONDS)

    def _read(self, cleared: Collection[str]) -> None:
        is_in_use = Locks("memory").is_taken
        began = time.monotonic()
        used = set(filter(is_in_use, self._ids))
        memory = Loads(os.environ).memory_by_uuid()
        used.update(filter(is_in_use, self._ids))
        if not memory:
            self._note_silence()
            return
        if time.monotonic() < began + ANSWER_SECONDS:  # otherwise the caller has started its job
            used.difference_update(cleared)
        faults = {}
        for id in self._ids:
            if id not in memory:
                faults[id] = Condition.LOST
            elif memory[id] >= FULL_MEMORY and id not in used:
                faults[id] = Condition.FULL
        self.faults = faults
        self.is_silent = False

    def _note_silence(self) -> None:
        if not self.is_silent:
            _log.warning(
                "nvidia-smi has failed or does not answer, so this worker cannot tell whether another "
                "program fills a GPU. It uses the GPUs that were free before. Check the output of nvidia-smi"
            )
        self.is_silent = True
