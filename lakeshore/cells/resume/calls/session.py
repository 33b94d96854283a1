"""`CallSession`: the snapshots of one attempt at a submitted call."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, NoReturn

from lakeshore.cells.call_changes import watched
from lakeshore.cells.ending import variables_in
from lakeshore.cells.pickling.changes import Changes
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.request import Cell
from lakeshore.cells.resident.job_variables import Preview, packed_preview
from lakeshore.cells.resume.bodies import Point
from lakeshore.cells.resume.calls.stream import RESULT, Stream
from lakeshore.cells.resume.job_session import JobSession
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.position import Position
from lakeshore.cells.resume.process.sources import Sources
from lakeshore.cells.resume.snapshots import Snapshot, State
from lakeshore.operations.stored import SavingReport
from lakeshore.tracking.reads import Reads
from lakeshore.wire.parcel_records import Kind
from lakeshore.worker.children import gpu_use
from lakeshore.worker.output import Sink

FUNCTION: Final = "_lakeshore_function"
ARGS: Final = "_lakeshore_args"
KWARGS: Final = "_lakeshore_kwargs"
ADVANCE: Final = "__lakeshore_advance__"
CODE: Final = f"{RESULT} = {FUNCTION}(*{ARGS}, **{KWARGS})\nwhile {ADVANCE}():\n    pass\n"
"""The cell. Snapshots contain the numbers of its statements, and the names of its variables."""
_NOTEBOOKS: Final = Kind.CELL.name_for("the notebook's ")
_CHANGED: Final = Kind.CELL.name_for("the changed variables")
_THE_CELL: Final = re.compile(r"\b([Tt]he (resumed )?)cell\b")


class _AllVariables:
    """The `variables.Saved` of a call."""

    def __init__(self, namespace: dict[str, Any]) -> None:
        self.table = Table(namespace)

    def preview(self, table: Table, more: Mapping[str, Any]) -> Preview:
        failure = gpu_use.failure()
        if failure is not None:
            raise Obstacle(failure)
        values = variables_in(table.namespace) | dict(more)
        return Preview(*packed_preview(table, {}, values, Changes([], [], [])), [], [])

    def note_replaced(self, numbers: list[int]) -> None:
        """Do nothing, since the table has no objects."""


class CallSession(JobSession):
    """Stores all variables of a call, and the end of its stream, as the checkpoint of its job."""

    shares_files = True
    share_of_time = 0.025  # with the job's slower start, the option then adds less than 3 %

    def __init__(
        self,
        cell: Cell,
        namespace: dict[str, Any],
        stream: Stream,
        sink: Sink,
        reads: Reads,
        earlier: Snapshot | None,
    ) -> None:
        self._stream = stream
        super().__init__(cell, _AllVariables(namespace), sink, reads, earlier)
        self.flow.consume = stream.consume

    def name_obstacle(self, obstacle: str) -> None:
        """Report why the call cannot be saved."""
        self._report.note_obstacle(obstacle)

    def _send_report(self, report: SavingReport) -> None:
        obstacle = report["obstacle"]
        reworded = report | {
            "obstacle": obstacle and _of_a_job(obstacle),
            "notes": list(map(_of_a_job, report["notes"])),
            "remarks": list(map(_of_a_job, report["remarks"])),
        }
        super()._send_report(reworded)

    def _has_lost_an_attempt(self) -> bool:
        """Return False after an exception or a requeue, which make a call forget its earlier attempts."""
        return super()._has_lost_an_attempt() and bool(self.sink.remembered())

    def _read_sources(self) -> Sources:
        """Store no sources. The job has those that it was submitted with."""
        return {}

    def _on_point(self, point: Point) -> None:
        has_returned = point.body.caller is None and not point.place.depth
        if not has_returned:
            super()._on_point(point)

    def _position(self, point: Point, *, is_in_call: bool) -> Position:
        at = super()._position(point, is_in_call=is_in_call)
        at.dispensable |= {FUNCTION, ARGS, KWARGS}  # the function's own variables have what it still needs
        if (changed := watched.get()) is not None:
            data, at.values[_CHANGED] = changed.saved()
            at.values |= {_NOTEBOOKS + name: value for name, value in data.items()}
            at.dispensable |= {_NOTEBOOKS + name for name in data}
        return at

    def _why_delayed(self, point: Point) -> str:
        if point.body.caller is not None:
            return super()._why_delayed(point)
        if RESULT in self.namespace:
            return (
                "this generator can only be saved when it yields. Yield more often, or remove its decorators "
                "and its `yield from`"
            )
        return "the function cannot be saved while it runs. Split its work into the iterations of a loop"

    def _load(self, state: State) -> dict[str, Any]:
        # The snapshot has every variable that still existed, and the originals may be as large as a model.
        for name in variables_in(self.namespace):
            del self.namespace[name]
        values = super()._load(state)
        if (changed := watched.get()) is not None:
            data = {n.removeprefix(_NOTEBOOKS): v for n, v in values.items() if n.startswith(_NOTEBOOKS)}
            changed.resume(data, values.get(_CHANGED, []))
        return values

    def _resumed(self, state: State, when: str) -> str:
        return f"the job resumed from its snapshot of {when}"

    def start_again(self, reason: str) -> NoReturn:
        """End this process, and let the next attempt call the function again."""
        if self._stream.end["n_values"]:
            reason += ". The values that it had already yielded are those of the earlier attempt"
        super().start_again(reason)

    def _snapshot(self, state: State | None) -> Snapshot:
        snapshot = super()._snapshot(state)
        snapshot["stream"] = self._stream.end
        return snapshot


def _of_a_job(text: str) -> str:
    """Reword a sentence about a cell."""
    return _THE_CELL.sub(r"\1job", text.replace(f"`{RESULT}`", "the generator"))
