"""What an allocation and the agent tell each other, about once a second."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from lakeshore.agent.environments import WorkerSpec
from lakeshore.planes.protocol import Route
from lakeshore.planes.ssh.protocol import known_fields

REPORT: Final = Route("POST", "/v1/agent/allocations")


@dataclass(frozen=True, slots=True)
class Report:
    """The state of an allocation.

    Attributes
    ----------
    id : str
        SLURM's job id.
    request : str
        A digest of the options and the login environment with which it was requested.
    n_slots, n_busy : int
        The number of workers that it has room for, and the number that are running a job.
    has_worked : bool
        Whether a worker has started a job.
    is_draining, is_done : bool
        Whether it takes no more jobs, and whether this is its last report.
    error : str or None
        Why it has given up.
    workers : list of str
        The prefixes of its workers' ids.
    """

    id: str
    queue: str
    request: str
    n_slots: int
    n_busy: int
    has_worked: bool
    is_draining: bool
    is_done: bool = False
    error: str | None = None
    workers: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Orders:
    """The agent's reply to a `Report`.

    Attributes
    ----------
    action : {"work", "drain", "stop"}
        Whether to take jobs, to finish the running ones and exit, or to release them and exit.
    specs, waiting : dict
        For each environment id, how to start its workers, and the number of its jobs that are ready.
    idle : float
        The seconds without a job after which the allocation ends.
    limit, seconds_left : float or None
        The allocation's time limit and what remains of it. They are None if there is none, or it is unknown.
    guests : dict
        For the allocation of a kernel, the `waiting` of other queues whose jobs it should run too.
    """

    action: Literal["work", "drain", "stop"] = "work"
    specs: dict[str, WorkerSpec] = field(default_factory=dict)
    waiting: dict[str, int] = field(default_factory=dict)
    idle: float = 0.0
    limit: float | None = None
    seconds_left: float | None = None
    guests: dict[str, dict[str, int]] = field(default_factory=dict)

    @classmethod
    def read(cls, data: Mapping[str, Any]) -> Orders:
        """Convert the result of `dataclasses.asdict` back."""
        specs = {id: known_fields(WorkerSpec, each) for id, each in data["specs"].items()}
        return known_fields(cls, data, specs=specs)
