"""The GPUs that a worker was given, and what a job's own choice of GPUs means within them.

A notebook that sets ``CUDA_VISIBLE_DEVICES=0`` wants its first GPU. The runtimes read that number as the
first GPU of the machine, which may belong to another worker.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from lakeshore.base.gpus.devices import HIP, ORDER, ROCR, names_in

SELECTORS: Final = (*HIP, ROCR)
"""The variables that select GPUs."""
VARIABLES: Final = (*SELECTORS, ORDER)
"""The variables that decide which GPUs a process uses."""
_RECORD: Final = "LAKESHORE_ASSIGNED_GPUS"
"""The variable that holds a worker's `VARIABLES` as JSON, so that they are known after a job changes them."""


class Choice(NamedTuple):
    """The value that a variable gets, or None to remove it, and the requested GPUs that the worker lacks."""

    value: str | None
    missing: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Assignment:
    """The `VARIABLES` that a worker was started with."""

    variables: Mapping[str, str]

    @classmethod
    def of(cls, environment: Mapping[str, str] = os.environ) -> Assignment | None:
        """Return the assignment of the worker with this environment, or None if it may use any GPU."""
        text = environment.get(_RECORD)
        return cls(json.loads(text)) if text else None

    @property
    def gpus(self) -> list[str]:
        """The names of the GPUs. If one variable selects from another's GPUs, it is the narrower one."""
        lists = [names_in(self.variables[name]) for name in (ROCR, *HIP) if name in self.variables]
        return min(lists, key=len)

    def choose(self, variable: str, wanted: str | None) -> Choice:
        """Return what one of the `VARIABLES` becomes if a job sets it to `wanted`, or removes it."""
        assigned = self.variables.get(variable)
        if wanted is None or wanted == assigned or variable == ORDER:  # another order renumbers the GPUs
            return Choice(assigned)
        names = names_in(wanted)
        if not names and wanted.strip().lower() != "all":  # "", "-1" and other invalid values hide all GPUs
            return Choice(wanted)
        pool = self._pool(variable)
        if pool is None:
            return Choice(assigned)
        found = {name: _find(name, pool) for name in names}
        chosen = dict.fromkeys(gpu for gpu in found.values() if gpu is not None)
        missing = tuple(name for name, gpu in found.items() if gpu is None)
        return Choice(",".join(chosen or pool), missing)

    def _pool(self, variable: str) -> list[str] | None:
        """Return the worker's GPUs as a variable names them, or None if the variable must not change."""
        gpus = self.gpus
        is_selected_by_rocr = ROCR in self.variables and names_in(self.variables[ROCR]) == gpus
        if variable == ROCR:  # otherwise the other variables count within its GPUs
            return gpus if is_selected_by_rocr else None
        if variable in self.variables:
            return names_in(self.variables[variable])
        if is_selected_by_rocr:
            return [str(number) for number in range(len(gpus))]
        return gpus


def _find(name: str, pool: list[str]) -> str | None:
    """Return the GPU at an index of `pool`, or else the one with this number or abbreviated UUID."""
    if not name.isdecimal():
        return next((gpu for gpu in pool if gpu.startswith(name)), None)
    if int(name) < len(pool):
        return pool[int(name)]
    return name if name in pool else None


def with_assignment(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a worker whose jobs must keep to the GPUs that `environment` selects."""
    variables = {name: environment[name] for name in VARIABLES if name in environment}
    marked = {name: value for name, value in environment.items() if name != _RECORD}
    if variables.keys() & SELECTORS:
        marked[_RECORD] = json.dumps(variables)
    return marked
