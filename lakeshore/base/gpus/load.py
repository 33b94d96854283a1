"""How much of each NVIDIA GPU is in use, by any user of the machine."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from lakeshore.base.gpus.devices import BY_BUS, ORDER
from lakeshore.base.gpus.survey import Reading, survey


class Load(NamedTuple):
    """The fractions of a GPU's memory and time that are in use. What is unknown counts as 0."""

    memory: float = 0.0
    time: float = 0.0


class Loads:
    """One measurement of all GPUs. It is empty if nvidia-smi is missing, or does not answer the query."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._readings = survey(environment) or []

    def of(self, gpus: Iterable[str], variables: Mapping[str, str]) -> Load:
        """Return the highest load among some GPUs. `variables` decide how their numbers are meant."""
        has_same_numbers = variables.get(ORDER) == BY_BUS
        names = [name for name in gpus if name.startswith("GPU-") or (has_same_numbers and name.isdecimal())]
        loads = [Load(), *map(self._of_one, names)]
        return Load(max(each.memory for each in loads), max(each.time for each in loads))

    def _of_one(self, name: str) -> Load:
        """Return the load of a whole GPU. One that the driver has lost has no room for a job."""
        for reading in self._readings:
            if reading.uuid.startswith(name) or reading.number == name:
                return _load(reading)
        return Load(1.0, 1.0) if self._readings else Load()


def _load(reading: Reading) -> Load:
    if reading.memory is None and reading.has_process:  # nothing tells how much the process takes
        return Load(time=1.0)
    return Load(reading.memory or 0.0, reading.time or 0.0)
