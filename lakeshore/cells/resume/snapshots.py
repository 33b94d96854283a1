"""The stored form of a snapshot. Its head is the job's checkpoint, and its parcel is content.

Each large buffer of the parcel is content of its own, so a snapshot writes only the arrays that have changed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any, Final, NotRequired, TypedDict

from lakeshore import wire
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.resident.group_parcels import Opener, split_off
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.position import StoredFrame
from lakeshore.cells.resume.process.sources import Sources
from lakeshore.errors import ClaimLost, ContentError, DispatchError
from lakeshore.operations.stored import Ending
from lakeshore.wire.content import Split
from lakeshore.wire.large import Source
from lakeshore.worker.output import Sink
from lakeshore.worker.reporting import checkpoints

FORMAT: Final = 1
_KEY: Final = "lakeshore.snapshot"


class State(TypedDict):
    """A cell at a save point.

    Attributes
    ----------
    line : int
        The line of the cell that was running.
    ending : Ending
        The cell's changes to its inputs so far. The variables of its held groups count as assigned.
    superseded, gone : list of str
        The versions of those groups, and their variables that the snapshot lacks.
    index, contents
        The name of the parcel's index, and the names of all its content.
    sources : str
        The name of the content that has the `Sources` of the user's modules.
    facts : dict
        The facts of each aspect, by the name of its class.
    """

    line: int
    frames: list[StoredFrame]
    ending: Ending
    superseded: list[str]
    gone: list[str]
    index: str
    contents: list[str]
    sources: str
    facts: dict[str, Any]


class Checkpoint(TypedDict):
    """The state of a training call without the cell's variables. See `lakeshore.cells.resume.frameworks`.

    Attributes
    ----------
    number : int
        The number of training calls that the cell had made before.
    fingerprint : bytes
        The digest of the call's inputs.
    index, contents
        As in `State`.
    """

    number: int
    fingerprint: bytes
    index: str
    contents: list[str]


class StreamEnd(TypedDict):
    """How many values a job's stream had when a snapshot was committed, and how many frames these take."""

    n_values: int
    n_frames: int


class Snapshot(TypedDict):
    """The head of a snapshot.

    Attributes
    ----------
    serial : int
        Counts the snapshots of all attempts.
    notes : list of str
        The warnings that earlier attempts have given.
    state : State or None
        If it is None, the cell starts at its first line. Unless there is a checkpoint, an earlier snapshot
        could not be used, and the cell is not saved any more.
    stream : StreamEnd
        For a submitted call, the end of its stream.
    """

    format: int
    serial: int
    saved_at: float
    notes: list[str]
    state: State | None
    checkpoint: Checkpoint | None
    stream: NotRequired[StreamEnd]


def contents_of(snapshot: Snapshot | None) -> list[str]:
    """Return the names of all content of a snapshot."""
    parts = () if snapshot is None else (snapshot["state"], snapshot["checkpoint"])
    return [name for part in parts if part is not None for name in part["contents"]]


def read(frames: Iterable[bytes]) -> Snapshot | None:
    """Return the snapshot in the frames of a checkpoint, or None if they are something else."""
    saved = checkpoints.read(frames)
    if saved is None or type(saved.value) is not dict:
        return None
    snapshot: Snapshot | None = saved.value.get(_KEY)
    return snapshot


def sources_of(snapshot: Snapshot | None, open_content: Opener) -> Sources:
    """Return the source of the user's modules as the saved attempt ran them."""
    if snapshot is None or snapshot["state"] is None:
        return {}
    try:
        sources: Sources = wire.unpack(bytes(open_content(snapshot["state"]["sources"])))
    except ContentError:
        return {}  # restoring the snapshot then fails too, with the reason
    return sources


class Writer:
    """Stores the snapshots of one attempt, and frees the content of each when it is replaced.

    Parameters
    ----------
    contents : collection of str
        The content of the snapshot that an earlier attempt has stored.
    """

    def __init__(self, sink: Sink, attempt: int, contents: Collection[str]) -> None:
        self._sink = sink
        self._attempt = attempt
        self._contents = contents
        self.batches: set[str] = set()  # those of the journal

    def put_batch(self, batch: bytes) -> str:
        """Store a batch of the journal, and return its name."""
        split = Split(self._sink.content.is_possible)
        name = split.add(Source.of(batch), batch)
        self.batches.add(name)
        self._sink.content.put("checkpoint", split)
        return name

    def put_state(self, parcel: Parcel, sources: Sources, state: State) -> None:
        """Store the content of a state, and enter its names there."""
        split = Split(self._sink.content.is_possible)
        state["sources"] = split.add(Source.of(wire.pack(sources)), sources)
        self.put(parcel, state, split)
        state["contents"].append(state["sources"])

    def put(self, parcel: Parcel, state: State | Checkpoint, split: Split | None = None) -> None:
        """Store a parcel and the content in `split`, and enter the parcel's names in `state`."""
        content = self._sink.content
        if not content.is_possible():
            raise Obstacle("the control plane cannot store large values. Upgrade lakeshore on it")
        split = split or Split(content.is_possible)
        state["index"], state["contents"] = split_off(parcel, split)
        try:
            content.put("checkpoint", split)
        except ClaimLost:
            raise
        except DispatchError as error:
            self.drop_unused()
            raise Obstacle(f"the snapshot could not be stored: {error}") from None

    def commit(self, snapshot: Snapshot) -> None:
        """Make a snapshot the job's checkpoint."""
        frames = checkpoints.frames_of(wire.pack_apart({_KEY: snapshot}), self._attempt, 0)
        is_stored = self._sink.checkpoint(list(frames), wait=True, is_snapshot=True)
        if is_stored:
            self._contents = contents_of(snapshot)
        self.drop_unused()
        if not is_stored:
            raise Obstacle("the snapshot could not be stored. The cell's output has the reason")

    def drop_unused(self) -> None:
        """Free all content but that of the latest committed snapshot, and the `batches`."""
        self._sink.content.keep("checkpoint", [*self._contents, *self.batches])
