"""The capabilities of a plane that starts its own workers on a host. `SshDispatch` is such a plane."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast

if TYPE_CHECKING:
    from lakeshore.inventory import Inventory
    from lakeshore.planes.contract import Plane
    from lakeshore.planes.requirements import Difference


class WorkerNote(NamedTuple):
    """What a plane that starts its own workers is doing about a queue: it may be stuck, or wait for SLURM."""

    text: str
    is_stuck: bool
    is_delayed: bool = False


class Destination(NamedTuple):
    """An environment in which jobs run.

    Attributes
    ----------
    name : str
        The subject of a message, as in "NAME has no torch".
    inventory : Inventory
        What the environment contains.
    advise : callable
        Returns a sentence, without a final period, that says how to remove the given differences.
    """

    name: str
    inventory: Inventory
    advise: Callable[[Sequence[Difference]], str]


class HostedPlane:
    """What a plane knows about its host. A method returns None if users start the plane's workers.

    The public planes inherit from this class, because these methods are part of their released interface.
    """

    def prepare(self) -> None:
        """Get ready for a submit, by updating the host's copy of this Python environment."""

    def placement(self) -> dict[str, Any] | None:
        """Return the entries of a job's ``origin`` option that say where on the host it runs."""
        return None

    def worker_note(self, queue: str) -> WorkerNote | None:
        """Explain why a queue has no worker for a job."""
        return None

    def destination(self) -> Destination | None:
        """Return the environment that will run this process's jobs."""
        return None


def host_of(plane: Plane) -> HostedPlane:
    """Return the host capabilities of any plane, including one from a third party."""
    if hasattr(plane, "placement"):
        return cast(HostedPlane, plane)
    return HostedPlane()
