"""`Aspect`: one kind of state that a snapshot needs besides the cell's variables and position."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, ClassVar, Final, NamedTuple, NoReturn, Protocol

from lakeshore.base.integrations.features import Feature
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.cells.request import Cell
from lakeshore.cells.resume.bodies import Point
from lakeshore.cells.resume.snapshots import Checkpoint
from lakeshore.tracking.reads import Reads


class Runner(Protocol):
    """The part of a job's `lakeshore.worker.output.Sink` that snapshots need. A kernel has its own."""

    @property
    def process(self) -> object:
        """The `process_token` of the process that runs the cell."""
        ...

    @property
    def has_own_checkpoints(self) -> bool:
        """Whether the cell has called ``run.checkpoint``."""
        ...

    def remember(self, value: Any, /) -> None:
        """Store a small value for the later attempts."""
        ...

    def remembered(self) -> list[Any]:
        """Return the values that the attempts have stored."""
        ...

    def leave(self) -> NoReturn:
        """End this process, so that the next attempt starts."""
        ...


class Session(Protocol):
    """One attempt at a cell, as an aspect sees it.

    Attributes
    ----------
    job : str
        The id of the job.
    inputs : list
        The objects that the cell has received from the notebook.
    depth : int
        The number of loops around the point that is being saved.
    serial : int
        The number of the last snapshot that any attempt has stored, or 0.
    is_resumed : bool
        Whether this attempt continues from a snapshot.
    checkpoint : Checkpoint or None
        The state of a training call that started after the snapshot.
    shares_files : bool
        Whether other jobs may write to the same paths, as the calls of a sweep do. A change is then only
        undone if the file is exactly as this job has left it.
    """

    cell: Cell
    job: str
    namespace: dict[str, Any]
    inputs: list[Any]
    reads: Reads
    depth: int
    serial: int
    is_resumed: bool
    checkpoint: Checkpoint | None
    shares_files: bool

    @property
    def sink(self) -> Runner:
        """The job or the kernel that runs the cell."""
        ...

    @property
    def interval(self) -> float:
        """The least number of seconds between two snapshots."""
        ...

    @property
    def is_in_wait(self) -> bool:
        """Whether the cell is being saved while it waits for a program."""
        ...

    def is_stopping(self) -> bool:
        """Return whether the process has been asked to end."""
        ...

    def is_due(self, depth: int) -> bool:
        """Return whether it is time for a snapshot within this many loops."""
        ...

    def try_to_save(self, save: Callable[[], bool], depth: int) -> bool:
        """Call `save`, which calls the two methods below, and return whether it has stored a snapshot.

        An obstacle is reported instead of raised. If the worker is stopping, the call does not return.
        """
        ...

    def save_at(self, point: Point, depth: int, *, is_in_call: bool) -> bool:
        """Save the cell before a statement, or within the library's function that it has called."""
        ...

    def save_checkpoint(self, value: Any, number: int, fingerprint: bytes) -> bool:
        """Add the state of a training call to the latest snapshot."""
        ...

    def load_checkpoint(self) -> Any:
        """Return the value of `checkpoint`, or None if it cannot be loaded."""
        ...

    def put_calls(self, batch: bytes) -> str:
        """Store a batch of the journal until `drop_calls`, and return its name. Any thread may call this."""
        ...

    def get_calls(self, name: str) -> bytes | memoryview:
        """Return a batch that an earlier attempt has stored, and keep it until `drop_calls`."""
        ...

    def drop_calls(self) -> None:
        """Free all batches of the journal."""
        ...

    def expect_obstacle(self, obstacle: str | None) -> None:
        """Give the reason to report if the cell does not reach a save point in time."""
        ...

    def note(self, text: str) -> None:
        """Warn the user, below the status line, of a way in which the resumed cell may differ."""
        ...

    def remark(self, text: str, replaces: str | None = None) -> None:
        """Tell the user something that needs no attention, possibly in place of an earlier remark."""
        ...

    def start_again(self, reason: str) -> NoReturn:
        """End this process, and let the next attempt start at the first line. `reason` follows "because"."""
        ...

    def stop(self, reason: str) -> NoReturn:
        """Fail the cell, since resuming it would do harm. `reason` follows "because"."""
        ...


class Rebuild(NamedTuple):
    """The call that makes an object anew in a resuming job. The arguments are pickled with the variables.

    Attributes
    ----------
    state, set_state
        Parts that may refer to the object itself, and the function that gets the new object and these parts.
    """

    function: Callable[..., Any]
    arguments: tuple[Any, ...]
    state: Any = None
    set_state: Callable[[Any, Any], object] | None = None


class Aspect:
    """A kind of state. A subclass overrides the methods that it needs.

    The methods for saving may raise `Obstacle`, and those for resuming `CannotResume`. Saving must not change
    what the cell computes. Snapshots store the state under the name of the class.

    Attributes
    ----------
    SUBJECT : str or None
        What messages call the state of a library, if a kernel also saves it between cells.
    STARTS_PROCESSES : bool
        Whether restoring starts processes, which must get a copy of what the other aspects restore.
    """

    SUBJECT: ClassVar[str | None] = None
    STARTS_PROCESSES: ClassVar[bool] = False

    def __init__(self, session: Session) -> None:
        self.session = session

    def watching(self) -> AbstractContextManager[object]:
        """Return a context for the restoration and the cell. Every cell enters it, so it must be cheap."""
        return contextlib.nullcontext()

    def start(self) -> None:
        """Learn that the cell is about to run its first line, and that no attempt has saved anything."""

    def objects(self) -> Any:
        """Return a value to pickle with the variables. It shares their objects."""
        return None

    def reduce(self, obj: Any) -> Rebuild | Reduction | None:
        """Return how to rebuild an object that pickles refuse or get wrong, or None for any other object.

        It may be called several times for an object during one snapshot. Any process may load a plain
        reduction.
        """
        return None

    def check(self, objects: Sequence[Any]) -> None:
        """Examine the cell's inputs, and the mutable objects that were just pickled, at any depth."""

    def facts(self) -> Any:
        """Return a value of plain types to store. This is called after the variables have been pickled."""
        return None

    def stored(self) -> None:
        """Learn that the snapshot is durable."""

    def prepare(self, facts: Any) -> None:
        """Receive the result of `facts` in a resuming job, before any variable is loaded."""

    def restore(self, objects: Any) -> None:
        """Receive the result of `objects` in a resuming job, after the variables have been loaded."""


LIBRARY_ASPECTS: Final = Feature[type[Aspect]]("resume")
"""State outside the variables. A job creates these aspects for its first snapshot, or to restore one.

Their library may be imported later or never, so they check their needs with `obstacles.require`.
"""
