"""Link the error of a job that did not succeed to that job, so that ``%debug`` can open the job's frames."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from lakeshore.errors import InvocationCancelled, InvocationFailed
from lakeshore.planes.contract import Plane

FAILURES: Final = (InvocationFailed, InvocationCancelled)
_ATTRIBUTE: Final = "_lakeshore_job"


@dataclass(frozen=True, slots=True)
class FailedJob:
    """A job, and the plane that has it."""

    plane: Plane
    id: str

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as None, so that another process can receive the error."""
        return type(None), ()


def link(error: BaseException, plane: Plane, id: str) -> None:
    """Record the job of an error, and drop lakeshore's frames from it. A bare ``raise`` then adds none."""
    vars(error)[_ATTRIBUTE] = FailedJob(plane, id)
    error.__traceback__ = None


def job_of(error: object) -> FailedJob | None:
    """Return the job that an error was linked to."""
    job = getattr(error, "__dict__", {}).get(_ATTRIBUTE)
    return job if isinstance(job, FailedJob) else None
