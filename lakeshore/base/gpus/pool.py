"""The GPUs of one ``worker start --exclusive``, which it passes to its workers in a variable."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from lakeshore.base.gpus.assignment import with_assignment
from lakeshore.base.gpus.devices import ORDER, Gpu, identified_gpus

_VARIABLE: Final = "LAKESHORE_GPU_POOL"


class Pool(NamedTuple):
    """The GPUs of a command, and those among them that are one worker's own.

    Attributes
    ----------
    command : str
        A random id that the workers of the command share.
    """

    command: str
    gpus: tuple[Gpu, ...]
    own: tuple[Gpu, ...]

    @classmethod
    def inherited(cls) -> Pool | None:
        """Return this worker's pool, and remove it from the environment that its jobs inherit."""
        text = os.environ.pop(_VARIABLE, None)
        if text is None:
            return None
        command, gpus, own = json.loads(text)
        return cls(command, tuple(map(Gpu._make, gpus)), tuple(map(Gpu._make, own)))


def exclusive_environments(environments: Sequence[Mapping[str, str]]) -> list[dict[str, str]]:
    """Return the variables of exclusive workers, given the result of `gpu_environments`.

    Raises
    ------
    ValueError
        If the GPUs cannot be locked. The message continues a sentence that starts with the option.
    """
    if sys.platform != "linux":
        raise ValueError("needs Linux, so omit it on this machine")
    groups = [identified_gpus({**os.environ, **each}) for each in environments]
    distinct = {gpu.id: gpu for group in groups for gpu in group}
    command = os.urandom(8).hex()
    pools = [Pool(command, tuple(distinct.values()), tuple(group)) for group in groups]
    return [selecting(pool.own) | {_VARIABLE: json.dumps(pool)} for pool in pools]


def selecting(gpus: Sequence[Gpu]) -> dict[str, str]:
    """Return the variables that restrict a process to these GPUs."""
    variables = dict(gpus[0].variables)
    for name in variables.keys() - {ORDER}:
        values = [gpu.variables[name] for gpu in gpus]
        if len(set(values)) < len(values):  # on AMD, it counts within the GPUs of another variable
            values = [str(number) for number in range(len(values))]
        variables[name] = ",".join(values)
    return with_assignment(variables)
