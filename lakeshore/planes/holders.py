"""Send a notebook's next cell to the worker that still has its variables in memory.

A *holder* is the worker slot that keeps the notebook's process, and a *wish* names the process that a cell
prefers.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from lakeshore.wire.job_config import JobConfig

NOTICED_SECONDS: Final = 0.25
"""The time within which every claim knows of a new holder. Until then, claims may overlook it."""
_TYPES: Final[dict[str, tuple[type, ...]]] = {
    "worker_id": (str,),
    "queue": (str,),
    "host": (str,),
    "process": (str,),
    "pid": (int,),
    "idle_since": (float, int, type(None)),
    "has_objects": (bool,),
    "uses_gpu": (bool,),
    "n_slots": (int,),
    "is_released": (bool,),
}


class Holder(NamedTuple):
    """A worker's slot that keeps the process of one kernel's cells.

    Attributes
    ----------
    process : str
        The option ``process`` of the cells' jobs, which identifies the kernel.
    pid : int
        The id of the kept process on `host`.
    idle_since : float or None
        When the last cell finished, or None while a cell is running.
    has_objects : bool
        Whether the process has the notebook's objects, as opposed to only its imports.
    uses_gpu : bool
        Whether the process has opened a GPU.
    n_slots : int
        The number of workers that an agent may start for the queue on `host`, including this one.
    is_released : bool
        Whether the worker has been asked to end the process, and has yet to do so.
    """

    worker_id: str
    queue: str
    host: str
    process: str
    pid: int
    idle_since: float | None = None
    has_objects: bool = False
    uses_gpu: bool = False
    n_slots: int = 1
    is_released: bool = False

    @classmethod
    def from_data(cls, data: object) -> Holder:
        """Rebuild a holder from its `_asdict`, ignoring unknown fields. Raise `ValueError` if invalid."""
        if not isinstance(data, dict):
            raise ValueError(f"holder: expected a map, got {type(data).__name__}")
        for name, kinds in _TYPES.items():
            if name not in data or type(data[name]) not in kinds:
                raise ValueError(f"holder: expected {kinds[0].__name__} for the field {name!r}")
        return cls(**{name: data[name] for name in _TYPES})


class Wish(NamedTuple):
    """The process in which the job of a cell wants to run.

    Attributes
    ----------
    worker_id : str or None
        The slot that ran the kernel's last cell.
    is_required : bool
        Whether the job waits for that slot while it is busy, because it needs objects that only exist there.
    """

    process: str
    worker_id: str | None = None
    is_required: bool = False

    @classmethod
    def of(cls, cfg: JobConfig) -> Wish | None:
        """Read the wish from a job's options. Return None if the job is not a cell."""
        match cfg:
            case {
                "process": str(process),
                "holder": {"id": str(worker_id), "is_required": bool(is_required)},
            }:
                return cls(process, worker_id, is_required)
            case {"process": str(process)}:
                return cls(process)
        return None

    @classmethod
    def in_envelope(cls, data: bytes | None) -> Wish | None:
        """Read the wish from a serialized job. A plain payload has none."""
        from lakeshore.wire.envelope import stored_envelope  # a new worker starts its child without it

        envelope = stored_envelope(data)
        return None if envelope is None else cls.of(envelope.cfg)

    def holder_among(self, holders: Iterable[Holder]) -> Holder | None:
        """Return the holder that the job names or, failing that, another one with the kernel's process."""
        fitting = [holder for holder in holders if holder.process == self.process and not holder.is_released]
        return max(fitting, key=lambda holder: holder.worker_id == self.worker_id, default=None)

    def waits_for(self, holder: Holder) -> bool:
        """Return whether the job waits for this holder even while it is busy."""
        return self.is_required and holder.worker_id == self.worker_id
