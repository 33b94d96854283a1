"""Track which job the running code belongs to, and define the sink that receives that job's output.

The sink is stored in a context variable, so threads that a job starts also belong to the job.
"""

from __future__ import annotations

import contextlib
import traceback
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NoReturn, Protocol, TypeVar

from lakeshore.errors import DispatchError
from lakeshore.worker.os_process import ProcessToken, process_token

if TYPE_CHECKING:
    from lakeshore.worker.content import ChildContent, JobContent

T = TypeVar("T")

COMMIT_BYTES: Final = 4 * 1024 * 1024
"""The approximate maximum size of the frames in one commit."""


class Observer(Protocol):
    """Receives the metrics of a job that are not part of its output."""

    def record(self, values: dict[str, float], axis: str, step: float, is_captured: bool) -> None:
        """Add a point to each curve. The values are from `run.log` or, if `is_captured`, from a library."""

    def observe(self, text: str) -> None:
        """Read metrics and progress from text as if it were printed, without writing it to the log."""


class Sink(Observer, Protocol):
    """Receives everything that one job function produces while it runs.

    Attributes
    ----------
    process : tuple
        The process in which the function runs. Processes forked from it are not part of the job.
    figures : object or None
        The job's open figures, which an integration sets. Their ``show_unseen()`` is called at the end.
    is_automatic : bool
        Whether the job runs in an automatic worker.
    has_own_checkpoints : bool
        Whether the function has called `run.resume` or `run.checkpoint`, or `snapshot` has found a
        checkpoint of an earlier attempt that is not a snapshot.
    """

    process: ProcessToken
    figures: Any
    is_automatic: bool
    has_own_checkpoints: bool

    @property
    def holder(self) -> str:
        """The id of the worker's slot that runs the job."""

    @property
    def content(self) -> JobContent | ChildContent:
        """The job's large data."""

    def values(self, frames: list[bytes]) -> None:
        """Write the frames of one yielded value."""

    def result(self, frames: list[bytes]) -> None:
        """Write a piece of a large result that cannot be stored as content."""

    def variables(self, frames: list[bytes]) -> None:
        """Write frames to the journal of a cell's variables, even if the job has been cancelled."""

    def on_release(self, callback: Callable[[], object]) -> None:
        """Record that this process now holds a notebook's objects, and that `callback` drops them.

        It replaces the callback of an earlier job, and is called at most once, between two jobs.
        """

    def on_deletion(self, callback: Callable[[bytes], object]) -> None:
        """Record what to call between two jobs if the notebook reports that it has deleted variables."""

    def finish(self, *, has_failed: bool = False) -> None:
        """Disable cancellation, because the cell has finished and its variables are being stored.

        A job that is affected (see `lakeshore.worker.sigterm_effects`) leaves instead.
        """

    def checkpoint(
        self, frames: list[bytes], *, more: bool = False, wait: bool = False, is_snapshot: bool = False
    ) -> bool:
        """Save a checkpoint, or a part of one if `more` is set. With `wait`, return whether it was stored.

        A cell's snapshot sets `is_snapshot` for each of its parts. The output up to the first part is
        committed before it, and `rewind` returns there.
        """

    def resume(self, read: Callable[[Iterable[bytes]], T]) -> T:
        """Call `read` with the frames of the latest checkpoint, or with none if that is a snapshot."""

    def snapshot(self, read: Callable[[Iterable[bytes]], T]) -> T:
        """Call `read` with the frames of the latest snapshot, and return its result.

        If there is one, output is held back until `rewind` or `start_over`, or until the job ends.
        """

    def rewind(self) -> None:
        """Return the log and the curves to the snapshot that was read, and drop this attempt's output."""

    def start_over(self) -> None:
        """Discard the log and the curves of earlier attempts, although the job has a snapshot."""

    def leave(self) -> NoReturn:
        """Return the job to its queue without counting an attempt, and end the job's processes at once."""

    def remember(self, value: Any) -> None:
        """Store a small value for later attempts, and wait until it is committed. Any thread may call this.

        Raises
        ------
        DispatchError
            If the value was not stored.
        """

    def remembered(self) -> list[Any]:
        """Return the values of earlier attempts in order. A retry that does not resume has none."""

    def result_of(self, id: str, read: Callable[[Iterable[bytes]], T]) -> T:
        """Call `read` with another job's packed result, followed by its pieces if the result is large."""

    def failed_like(self, place: str) -> str | None:
        """Note where the job has failed. If its frames are not needed, return a job that has such frames."""

    def yielded_keys(self, n_frames: int) -> bytes | None:
        """Return the packed manifest of the keys yielded by all attempts, or None if a value is not a key."""

    def notify(self, fn: dict[str, Any]) -> str:
        """Send a notification about the jobs that this job depends on. Return an error message, or ""."""

    def progress(
        self, done: float, total: float | None = None, note: str | None = None, is_stage: bool = False
    ) -> None:
        """Report progress. If it is only a stage, a bar that the job draws afterwards takes precedence."""

    def write(self, stream: str, text: str) -> None:
        """Write text to the job's stdout or stderr."""

    def display(
        self, bundle: dict[str, Any], id: str | None = None, metadata: dict[str, Any] | None = None
    ) -> None:
        """Write a formatted display, unless it is empty. It replaces an earlier one with the same `id`."""

    def output(self, item: dict[str, Any]) -> None:
        """Write the log item of a display, at its exact position among the printed text."""

    def clear(self, *, wait: bool) -> None:
        """Clear the job's output: immediately or, with `wait`, when more output arrives."""


current: ContextVar[Sink | None] = ContextVar("lakeshore_output", default=None)
relay: Observer | None = None
"""The connection to the job, in the kernel of a notebook job, or the running cell of a durable kernel."""


def sink() -> Sink | None:
    """Return the sink of the job that the calling code belongs to, or None."""
    found = current.get()
    return None if found is None or found.process != process_token() else found


def failed_like(error: BaseException) -> str | None:
    """Return an earlier job whose frames make those of this error unnecessary, or None."""
    places = [f"{frame.f_code.co_qualname}:{line}" for frame, line in traceback.walk_tb(error.__traceback__)]
    found = sink()
    with contextlib.suppress(DispatchError):  # the frames are then recorded
        return None if found is None else found.failed_like(ascii([type(error).__name__, *places[-100:]]))
    return None


def observer() -> Observer | None:
    """Return what receives the metrics of the calling code, or None if it does not belong to a job."""
    return sink() or relay
