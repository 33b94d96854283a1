"""Detect the GPUs that another program uses or fills, or that the driver has lost."""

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
from lakeshore.base.gpus.survey import Reading, survey
from lakeshore.worker.exclusive.locks import Locks

FULL_MEMORY: Final = 0.5
"""The fraction of its memory from which a GPU is full. A desktop or an idle CUDA context uses far less."""
_USED_MEMORY: Final = 0.1
"""The fraction from which a GPU is in use although no process is listed, as in a container."""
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
    used, idle : set of str
        The ids of the machine's working GPUs that another program uses, and of those that none uses.
    is_silent : bool
        Whether the last measurement has failed.
    """

    def __init__(self, gpus: Sequence[Gpu]) -> None:
        self._ids = [gpu.id for gpu in gpus if gpu.id.startswith("GPU-")]
        self._numbers = [gpu.number for gpu in gpus if gpu.id in self._ids]
        self.faults: dict[str, Condition] = {}
        self.used: set[str] = set()
        self.idle: set[str] = set()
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
        ours = set(filter(is_in_use, {*self._ids, *self.used, *self.idle}))
        readings = survey(os.environ, self._numbers)
        if readings is None:
            self._note_silence()
            return
        working = {reading.uuid for reading in readings}
        ours.update(filter(is_in_use, working))
        if time.monotonic() < began + ANSWER_SECONDS:  # otherwise the caller has started its job
            ours.difference_update(cleared)
        others = [reading for reading in readings if reading.uuid not in ours]
        full = {reading.uuid for reading in others if (reading.memory or 0.0) >= FULL_MEMORY}
        faults = {id: Condition.LOST for id in self._ids if id not in working}
        self.faults = faults | {id: Condition.FULL for id in self._ids if id in full}
        # A job hides the other programs on its GPU, so the last finding applies until it has left.
        self.used = {reading.uuid for reading in others if _is_used(reading)} | (self.used & ours & working)
        self.idle = working - self.used
        self.is_silent = False

    def _note_silence(self) -> None:
        if not self.is_silent:
            _log.warning(
                "nvidia-smi has failed or does not answer, so this worker cannot tell whether another "
                "program fills a GPU. It uses the GPUs that were free before. Check the output of nvidia-smi"
            )
        self.is_silent = True


def _is_used(reading: Reading) -> bool:
    return reading.has_process or (reading.memory or 0.0) >= _USED_MEMORY
