"""How much of each NVIDIA GPU is in use, by any user of the machine.

The fields are described by ``nvidia-smi --help-query-gpu``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from lakeshore.base.gpus.devices import BY_BUS, ORDER, nvidia_smi

_QUERY: Final = "--query-gpu=index,uuid,memory.used,memory.total,utilization.gpu"


class Load(NamedTuple):
    """The fractions of a GPU's memory and time that are in use. What is unknown counts as 0."""

    memory: float = 0.0
    time: float = 0.0


class _Reading(NamedTuple):
    number: str
    uuid: str
    load: Load


class Loads:
    """One measurement of all GPUs. It is empty if nvidia-smi is missing, or does not answer the query."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._readings = []
        for line in nvidia_smi(environment, _QUERY, "--format=csv,noheader,nounits").splitlines():
            match [field.strip() for field in line.split(",")]:
                case [number, uuid, used, total, percent]:
                    memory = _amount(used) / (_amount(total) or math.inf)
                    self._readings.append(_Reading(number, uuid, Load(memory, _amount(percent) / 100)))

    def memory_by_uuid(self) -> dict[str, float]:
        """Return the fraction of each GPU's memory that is in use."""
        return {each.uuid: each.load.memory for each in self._readings}

    def of(self, gpus: Iterable[str], variables: Mapping[str, str]) -> Load:
        """Return the highest load among some GPUs. `variables` decide how their numbers are meant."""
        has_same_numbers = variables.get(ORDER) == BY_BUS
        loads = [Load()]
        loads += [
            each.load
            for name in gpus
            for each in self._readings
            if each.uuid.startswith(name) or (has_same_numbers and each.number == name)
        ]
        return Load(max(each.memory for each in loads), max(each.time for each in loads))


def _amount(text: str) -> float:
    """Read a number. A field that the GPU does not support is ``[N/A]``."""
    try:
        return float(text)
    except ValueError:
        return 0.0
