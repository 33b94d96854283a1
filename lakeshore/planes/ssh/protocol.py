"""The routes that an agent adds to those of a control plane, and their data."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Final, TypeVar

from lakeshore.planes.kernel_queues import kernel_of
from lakeshore.planes.place import short_id
from lakeshore.planes.protocol import Route

T = TypeVar("T")

READY: Final = "ready"
"""The line that the relay prints once the agent accepts connections."""
NOT_INSTALLED: Final = 90
NOT_STARTED: Final = 91
"""The exit statuses of a relay if there is no agent to start, and if the agent exited while starting."""
STOPPED: Final = 92
"""The exit status of a relay between ``disconnect --stop`` and the next ``connect``."""
STATUS: Final = Route("GET", "/v1/agent")
REGISTER: Final = Route("POST", "/v1/agent/environments")
CHECK: Final = Route("POST", "/v1/agent/frameworks")
VARIABLES: Final = Route("POST", "/v1/agent/variables")
SHARED_HOME: Final = "That host shares this home directory"
"""A part of the error with which a second lab machine refuses to start an agent."""
SETUP_SECONDS: Final = 120.0
CHECK_SECONDS: Final = 240.0
"""The time that the commands of ``--setup`` get, and the time for checking that the frameworks see a GPU."""
GPUS_WITH_SLURM: Final = (
    "--gpus cannot be used with SLURM, which chooses the GPUs. Request them with --slurm '--gres=gpu:1'"
)
_COUNT: Final = r"(?:[\w.-]+:)?(\d+)(?![\w.:-])"
"""A number of GPUs, which may follow their type: https://slurm.schedmd.com/sbatch.html#OPT_gpus."""
_GPUS: Final = re.compile(rf"(?<!\S)(?:--gres[= ](?:\S*,)?gpu:|--gpus(?:-per-node)?[= ]|-G ?){_COUNT}")
_GPUS_PER_TASK: Final = re.compile(rf"(?<!\S)--gpus-per-task[= ]{_COUNT}")
_TASKS: Final = re.compile(r"(?<!\S)(?:--ntasks(?:-per-node)?[= ]|-n ?)(\d+)")
_UNUSABLE: Final = {
    ("--array", "-a"): (
        "lakeshore requests each allocation itself. Set the number of allocations with --allocations"
    ),
    ("--wrap",): "lakeshore writes the batch script. To run commands before the workers start, use --setup",
    ("--wait", "-W", "--test-only"): "lakeshore needs sbatch to submit the SLURM job and return immediately",
    ("--clusters", "--cluster", "-M"): (
        "lakeshore can only track SLURM jobs on the cluster that it is connected to"
    ),
    ("--output", "-o", "--error", "-e"): (
        "lakeshore needs to read the SLURM job's log from ~/.lakeshore/agent/logs"
    ),
    ("--chdir", "-D"): "the working directory of jobs is set with `connect --cd`",
}


def known_fields(kind: type[T], data: Mapping[str, Any], **more: Any) -> T:
    """Create a dataclass from a mapping, ignoring the fields that a later version has added."""
    names = {each.name for each in fields(kind)}  # type: ignore[arg-type]
    return kind(**{name: value for name, value in data.items() if name in names} | more)


@dataclass(frozen=True, slots=True)
class Choices:
    """The options of `lakeshore.connect` that the agent remembers for a Python environment."""

    python: str | None = None
    gpus: str | None = None
    workers: int = 1
    gpus_per_worker: int = 1
    setup: str = field(default="", repr=False)  # it may export a token

    def id_for(self, client: str) -> str:
        """Return the id that jobs record. Two notebooks can thus use different GPUs from one environment."""
        group = () if self.gpus_per_worker == 1 else (self.gpus_per_worker,)
        setup = (self.setup,) if self.setup else ()
        return short_id(client, repr((self.python, self.gpus, *group, *setup)))


@dataclass(frozen=True, slots=True)
class SlurmOptions:
    """How the agent requests the allocations of a queue. See `lakeshore.connect`; `sbatch` is its `slurm`.

    Raises
    ------
    ValueError
        If `sbatch` is not a list of options, or has one that the agent cannot work with.
    """

    sbatch: str
    setup: str = field(default="", repr=False)  # it may export a token
    allocations: int = 4
    idle: float = 300.0

    def __post_init__(self) -> None:
        previous = "="
        for word in self.words:
            if not word.startswith("-") and ("=" in previous or not previous.startswith("-")):
                raise ValueError(
                    f"slurm: expected sbatch options, such as '--gres=gpu:1 --time=8:00:00', got {word!r}. "
                    "To run commands before the workers start, use --setup."
                )
            name = word.partition("=")[0] if word.startswith("--") else word[:2]
            if reason := next((text for names, text in _UNUSABLE.items() if name in names), None):
                raise ValueError(f"slurm: remove the option {name}, because {reason}.")
            previous = word

    @property
    def words(self) -> list[str]:
        """The options as arguments of sbatch."""
        try:
            return shlex.split(self.sbatch)
        except ValueError as error:
            raise ValueError(f"slurm: cannot split {self.sbatch!r} into options ({error}).") from None

    @property
    def n_gpus(self) -> int:
        """The number of GPUs per node that the options ask for, as far as they say so."""
        text = " ".join(self.words)
        found = _GPUS.findall(text)
        per_task = _GPUS_PER_TASK.findall(text)
        tasks = _TASKS.findall(text) or ["1"]
        if per_task and not found:
            return int(per_task[-1]) * int(tasks[-1])
        return int(found[-1]) if found else 0

    @property
    def digest(self) -> str:
        """A value that differs if an allocation with other options must not be used."""
        return short_id(self.setup, *self.words)


def options_of(queue: str, queues: Mapping[str, SlurmOptions]) -> SlurmOptions:
    """Return the options of a queue. A queue without its own uses those that were given first."""
    kernel = kernel_of(queue)
    return queues.get(kernel.group if kernel else queue) or next(iter(queues.values()))


@dataclass(frozen=True, slots=True)
class Registration:
    """The host's copy of one Python environment of a client, with the options that it was connected with.

    Attributes
    ----------
    client : str
        The id of the client's environment.
    digest : str
        The name of the copy's directory. For the environment of a durable kernel, it is an absolute path.
    devices : list of dict
        For each GPU or group of GPUs, the environment variables that select it.
    notes : list of str
        What could not be copied.
    inventory : dict
        The contents of the copy, as `Inventory.to_data` returns them.
    login : str
        A digest of the workers' environment variables at the time of the last `lakeshore.connect`.
    """

    client: str
    digest: str
    choices: Choices
    devices: list[dict[str, str]]
    notes: list[str]
    inventory: dict[str, Any]
    login: str = ""

    @classmethod
    def read(cls, data: Mapping[str, Any]) -> Registration:
        """Convert the result of `dataclasses.asdict` back."""
        return known_fields(cls, data, choices=known_fields(Choices, data["choices"]))


@dataclass(frozen=True, slots=True)
class Status:
    """The state of an agent.

    Attributes
    ----------
    version, code : str
        The agent's version of lakeshore, and a digest of its files.
    schema : int
        The schema version of its store.
    environments : dict
        The registered environments, by `Choices.id_for`, with the latest connection last.
    problems : dict
        For each queue whose workers keep failing to start, the reason.
    delays : dict
        For each queue whose jobs are waiting for SLURM, the reason.
    slurm : dict
        The options of each queue that was connected with ``--slurm``.
    """

    version: str
    code: str
    schema: int
    environments: dict[str, Registration]
    problems: dict[str, str]
    delays: dict[str, str] = field(default_factory=dict)
    slurm: dict[str, SlurmOptions] = field(default_factory=dict)

    @classmethod
    def read(cls, data: Mapping[str, Any]) -> Status:
        """Convert the result of `dataclasses.asdict` back."""
        environments = {id: Registration.read(each) for id, each in data["environments"].items()}
        slurm = {queue: known_fields(SlurmOptions, each) for queue, each in data.get("slurm", {}).items()}
        return known_fields(cls, data, environments=environments, slurm=slurm)
