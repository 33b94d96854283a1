"""How much of each NVIDIA GPU is in use, by any user of the machine.

Ask nvidia-smi what runs on each NVIDIA GPU, and which GPUs the driver has lost.

The options, ``N/A`` and the exit status are described in https://docs.nvidia.com/deploy/nvidia-smi/index.html,
and the fields by ``nvidia-smi --help-query-gpu`` and ``--help-query-compute-apps``. The program calls NVML,
whose header ``nvml.h`` (12.9, in the package nvidia-nvml-dev-cu12) documents two more facts:

- ``nvmlDeviceGetHandleByUUID`` fails if *any* GPU is lost, but ``nvmlDeviceGetHandleByIndex_v2`` only if the
  target is. A single GPU is therefore queried by its number.
- ``nvmlDeviceGetComputeRunningProcesses_v3`` omits graphics programs, such as a desktop.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from lakeshore.base.gpus.devices import BY_BUS, ORDER, nvidia_smi

_GPUS: Final = "--query-gpu=index,uuid,memory.used,memory.total,utilization.gpu"
_PROCESSES: Final = "--query-compute-apps=gpu_uuid,pid,used_memory"
_FORMAT: Final = "--format=csv,noheader,nounits"
_LISTED: Final = re.compile(r"^GPU (\d+):", re.MULTILINE)
_LOSS: Final = re.compile(r"GPU is lost|GPU requires reset|Unable to determine the device handle")
"""What users have seen in place of a lost GPU's values. The manual does not list these texts."""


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


class Reading(NamedTuple):
    """The use of a GPU that works.

    Attributes
    ----------
    memory, time : float or None
        The fractions that are in use, or None if the GPU does not report them.
    has_process : bool
        Whether a compute process is listed. A container may not see those of the rest of the machine.
    """

    number: str
    uuid: str
    memory: float | None
    time: float | None
    has_process: bool = False


def survey(environment: Mapping[str, str], expected: Collection[str] = ()) -> list[Reading] | None:
    """Measure the GPUs that work. Return None if nvidia-smi is missing, or fails for an unknown reason.

    One lost GPU can make a query of all GPUs fail. Each GPU is then queried alone, if it is among the
    `expected` numbers or in the output of ``nvidia-smi -L``.
    """
    answer = nvidia_smi(environment, _GPUS, _FORMAT)
    readings = list(_readings(answer))
    has_loss = _LOSS.search(answer) is not None
    answered = {reading.number for reading in readings}
    if readings and not has_loss and answered.issuperset(expected):
        return _with_processes(readings, environment)
    listed = _LISTED.findall(nvidia_smi(environment, "-L"))
    found = {reading.uuid: reading for reading in readings}
    n_lost = 0
    numbers = sorted({*listed, *expected} - answered)
    for number in numbers:
        answer = nvidia_smi(environment, _GPUS, _FORMAT, f"--id={number}")
        found |= {reading.uuid: reading for reading in _readings(answer)}
        n_lost += _LOSS.search(answer) is not None
    if not found:
        return [] if numbers and n_lost == len(numbers) else None
    return [_with_processes([each], environment, f"--id={each.number}")[0] for each in found.values()]


def _readings(answer: str) -> Iterator[Reading]:
    for line in answer.splitlines():
        match [field.strip() for field in line.split(",")]:
            case [number, uuid, used, total, percent] if not _LOSS.search(line):
                yield Reading(number, uuid, _fraction(used, total), _fraction(percent, "100"))


def _fraction(part: str, whole: str) -> float | None:
    """Divide two fields. A field that the GPU does not support is ``[N/A]``."""
    try:
        return float(part) / float(whole)
    except (ValueError, ZeroDivisionError):
        return None


def _with_processes(readings: list[Reading], environment: Mapping[str, str], *target: str) -> list[Reading]:
    lines = nvidia_smi(environment, _PROCESSES, _FORMAT, *target).splitlines()
    used = {line.partition(",")[0].strip() for line in lines}
    return [reading._replace(has_process=reading.uuid in used) for reading in readings]
