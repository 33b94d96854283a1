"""One attempt at a cell: continue from the latest snapshot, and take new ones while the cell runs."""

from __future__ import annotations

import contextlib
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Final, NoReturn

from lakeshore import context, settings
from lakeshore.cells.request import Cell
from lakeshore.cells.resident.group_parcels import read_parcel
from lakeshore.cells.resident.stay import Stay
from lakeshore.cells.resume import position, snapshots, variables
from lakeshore.cells.resume.aspects import Aspect
from lakeshore.cells.resume.files.contents import FileContents
from lakeshore.cells.resume.files.handles import OpenFiles
from lakeshore.cells.resume.files.log_handlers import LogHandlers
from lakeshore.cells.resume.files.records import FileRecords
from lakeshore.cells.resume.flow import Flow, Point, line_in_cell, where
from lakeshore.cells.resume.frameworks.aspect import Frameworks
from lakeshore.cells.resume.frameworks.keras_state import KerasObjects
from lakeshore.cells.resume.iterators import Iterators
from lakeshore.cells.resume.lossy import LossyPickles
from lakeshore.cells.resume.modes import Modes
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.cells.resume.pace import DEPTHS, Pace
from lakeshore.cells.resume.process.activity import Activity
from lakeshore.cells.resume.process.attributes import Attributes
from lakeshore.cells.resume.process.caveats import Caveats
from lakeshore.cells.resume.process.figures import Figures
from lakeshore.cells.resume.process.graphs import Graphs
from lakeshore.cells.resume.process.library_settings import LibrarySettings
from lakeshore.cells.resume.process.omissions import Omissions
from lakeshore.cells.resume.process.sources import SourceReader
from lakeshore.cells.resume.process.surroundings import Surroundings
from lakeshore.cells.resume.process.trackers import Trackers
from lakeshore.cells.resume.report import Report
from lakeshore.cells.resume.snapshots import Checkpoint, Snapshot, State
from lakeshore.cells.shown_warnings import keeping_shown
from lakeshore.cells.table import without_collections
from lakeshore.errors import ClaimLost
from lakeshore.patching import tolerating
from lakeshore.text import first_line, timestamp
from lakeshore.tracking import accesses
from lakeshore.tracking.reads import Reads
from lakeshore.worker.disturbance import watch
from lakeshore.worker.os_process import process_token
from lakeshore.worker.output import Sink

_ASPECTS: Final[tuple[type[Aspect], ...]] = (
    Surroundings,
    Modes,
    Iterators,  # the workers of a data loader get a copy of all that the later aspects restore
    FileContents,
    FileRecords,
    OpenFiles,
    LogHandlers,
    LibrarySettings,
    Trackers,
    Attributes,
    Activity,
    Figures,
    Graphs,
    Omissions,
    LossyPickles,
    Caveats,
    KerasObjects,
    Frameworks,
)
"""They are prepared in this order, and restored in the reverse order, so that the random states come last."""
_TICK_SECONDS: Final = 0.1
_OVERDUE_SECONDS: Final = 15.0
"""How long a cell may fail to reach a save point before the user is told."""


def latest_snapshot(cell: Cell, sink: Sink) -> Snapshot | None:
    """Return the snapshot that an earlier attempt has left, or None."""
    if "snapshots" not in cell:
        return None
    return sink.snapshot(snapshots.read)


class Session:
    """The snapshots of one attempt. `lakeshore.cells.resume.aspects.Session` describes its attributes."""

    def __init__(self, cell: Cell, stay: Stay, sink: Sink, reads: Reads, earlier: Snapshot | None) -> None:
        run = context.current()
        self.sink = sink
        self.cell = cell
        self.job = run.invocation_id or ""
        self.namespace = stay.table.namespace
        self.inputs = stay.table.objects
        self.reads = reads
        self.depth = 0
        self.serial = 0 if earlier is None else earlier["serial"]
        self.checkpoint = None if earlier is None else earlier["checkpoint"]
        self._stay = stay
        self._earlier = earlier
        self._state = None if earlier is None else earlier["state"]
        self.is_resumed = self._state is not None
        # If one snapshot could not be used, the next would fail too, and the job might never end.
        self._has_given_up = earlier is not None and not self.is_resumed and self.checkpoint is None
        self._writer = snapshots.Writer(sink, run.attempt, snapshots.contents_of(earlier))
        self._sources = SourceReader(snapshots.sources_of(earlier, sink.content.open))
        self._report = Report(sink)
        if earlier is not None:
            self._report.notes += earlier["notes"]
            self._report.note_crashes()
        elif run.fence > 1:
            self._report.note_restart()
        self._pace = self._new_pace()
        self._thread = threading.get_ident()
        self._is_saving = False
        self._unreported: str | None = None  # the obstacle at an inner point, which may not matter
        self._aspects = [kind(self) for kind in _ASPECTS]
        frameworks = next(aspect for aspect in self._aspects if isinstance(aspect, Frameworks))
        self.flow = Flow(self.namespace, cell["file"], self._on_point, self.start_again, frameworks)

    def _new_pace(self) -> Pace:
        run = context.current()
        every = self.cell["snapshots"]["every"]
        if every is None:
            every = settings.snapshot_every()
        return Pace(every, lambda: run.stopping)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Restore the earlier snapshot if there is one, and save the cell that runs in the block."""
        with contextlib.ExitStack() as stack:
            stack.enter_context(self.flow.installed())
            for aspect in self._aspects:
                stack.enter_context(aspect.watching())
            if self.is_resumed:
                self._restore()
                self.sink.rewind()
                self._pace = self._new_pace()
            elif self._has_given_up:
                self.sink.start_over()
            elif self.checkpoint is not None:
                self.sink.rewind()
            else:
                for aspect in self._aspects:
                    aspect.start()
            self._set_flags()
            self._report.send()
            stack.callback(self._report.send)
            stack.enter_context(watch.alerting(self._set_flags))
            stack.enter_context(_ticking(self._tick))
            yield

    def _restore(self) -> None:
        assert self._earlier is not None
        assert self._state is not None
        state = self._state
        try:
            if self._earlier["format"] != snapshots.FORMAT:
                raise CannotResume("another version of lakeshore has saved it")
            self._load(state)
        except ClaimLost:
            raise
        except CannotResume as error:
            self.start_again(str(error))
        except Exception as error:  # noqa: BLE001 - loading runs the user's code, which may raise anything
            self.start_again(f"its snapshot could not be loaded ({_described(error)})")
        self._report.saved_at = self._earlier["saved_at"]
        self._report.line = state["line"]
        when = timestamp(self._report.saved_at)
        resumed = f"the cell resumed at line {state['line']} from its snapshot of {when}"
        self._report.remarks.insert(0, resumed)

    @accesses.unobserved()
    def _load(self, state: State) -> None:
        for aspect in self._aspects:
            aspect.prepare(state["facts"][variables.name_of(aspect)])
        parcel = read_parcel(state["index"], self.sink.content.open)
        with without_collections():
            values = variables.restore(self._stay, state["ending"], parcel)
        self.flow.resume(position.activations(state["frames"], values, self.namespace))
        for aspect in reversed(self._aspects):
            aspect.restore(values[variables.name_of(aspect)])

    def start_again(self, reason: str) -> NoReturn:
        """End this process, and let the next attempt start at the first line."""
        outlook = "This job takes no more snapshots, and keeps the files that it had written"
        self._report.notes = [f"the cell started again from its first line, because {reason}. {outlook}"]
        self.checkpoint = None
        with contextlib.suppress(Obstacle):  # the next attempt then gets here too
            self._writer.commit(self._snapshot(None))
        self.sink.leave()

    def note(self, text: str) -> None:
        """Warn the user of a way in which the resumed cell may differ."""
        if text not in self._report.notes:
            self._report.notes.append(text)
            self._report.send()

    def remark(self, text: str) -> None:
        """Tell the user something that needs no attention."""
        self._report.remarks.append(text)

    def _is_due(self, depth: int) -> bool:
        if self._has_given_up or self._is_saving or self.sink.has_own_checkpoints:
            return False
        return self.sink.process == process_token() and self._pace.is_due(depth)

    def is_due(self, depth: int) -> bool:
        """Return whether it is time for a snapshot within this many loops."""
        return threading.get_ident() == self._thread and self._is_due(depth)

    def expect_obstacle(self, obstacle: str) -> None:
        """Give the reason to report if the cell does not reach a save point in time."""
        self._unreported = obstacle

    def _tick(self) -> None:
        self._set_flags()
        self._sources.read_new()
        if self._is_due(1):
            self._report_delay()
        self._report.send()

    def _set_flags(self) -> None:
        for depth in DEPTHS:
            self.flow.enable(depth, self._is_due(depth) or watch.is_suspected())

    def _report_delay(self) -> None:
        """Say why the cell is not being saved, if it has not reached a usable point for a while."""
        overdue = self._pace.overdue_seconds() - _OVERDUE_SECONDS
        if overdue < 0 or self._report.obstacle is not None:
            return
        if self._unreported is not None:
            self._report.note_obstacle(self._unreported)
            return
        point = self.flow.running_point(sys._current_frames().get(self._thread))
        if point is None or (point.place.depth and overdue < 2 * self._pace.interval):
            return  # an inner loop may still be saved
        line = where(point.body, point.place.statement.lineno)
        self._report.note_obstacle(
            f"the statement at {line} cannot be saved while it runs. Split its work into the iterations of "
            "a loop, in the cell or in a function without decorators that the cell calls"
        )

    def _on_point(self, point: Point) -> None:
        # The cell must not go on with what a killed script has left. Its own handler may still want to save.
        if watch.is_suspected() and watch.is_disturbed(trusts_handler=True):
            self.sink.leave()
        depth = point.place.depth
        if self._is_due(depth):
            self.try_to_save(lambda: self._save(point, depth, is_in_call=False), depth)
        else:
            self._set_flags()

    def try_to_save(self, save: Callable[[], bool], depth: int) -> bool:
        """Take a snapshot with `save`. No error of that reaches the cell, apart from its cancellation."""
        began = time.monotonic()
        is_stored = False
        self._is_saving = True
        try:
            with accesses.unobserved(), without_collections(), keeping_shown():
                is_stored = save()
        except ClaimLost:
            self._has_given_up = True  # the worker is about to stop the cell
        except Exception as error:  # noqa: BLE001 - pickling runs the user's code, which may raise anything
            self._note_failure(error, depth)
            self._pace.note_failed(depth, time.monotonic() - began)
        finally:
            self._is_saving = False
        if is_stored:
            self._pace.note_saved(depth, time.monotonic() - began)
            self._unreported = None
            self._report.obstacle = None
            self._report.send()
            if self._pace.is_stopping():
                self.sink.leave()
        self._set_flags()
        return is_stored

    def _note_failure(self, error: Exception, depth: int) -> None:
        obstacle = str(error)
        if not isinstance(error, Obstacle):
            obstacle = f"taking a snapshot raised {_described(error)}"
        if depth == 1:
            self._report.note_obstacle(obstacle)
        else:
            self._unreported = obstacle

    def save_in_call(self, point: Point, depth: int) -> bool:
        """Save the cell from within the library's function that a statement has called."""
        return self._save(point, depth, is_in_call=True)

    def save_checkpoint(self, value: Any, number: int, fingerprint: bytes) -> bool:
        """Add the state of a training call to the latest snapshot, which keeps its serial."""
        began = time.monotonic()
        parcel = variables.pack_alone(value, self.namespace)
        if self._pace.postpones(parcel.size, time.monotonic() - began):
            return False
        checkpoint = Checkpoint(number=number, fingerprint=fingerprint, index="", contents=[])
        self._writer.put(parcel, checkpoint)
        snapshot = self._snapshot(self._state)
        snapshot["serial"] = self.serial
        snapshot["checkpoint"] = checkpoint
        self._commit(snapshot)
        self.checkpoint = checkpoint
        return True

    @accesses.unobserved()
    def load_checkpoint(self) -> Any:
        """Return the value of `checkpoint`, or None if it cannot be loaded."""
        assert self.checkpoint is not None
        return variables.load_alone(
            read_parcel(self.checkpoint["index"], self.sink.content.open), self.namespace
        )

    def _save(self, point: Point, depth: int, *, is_in_call: bool) -> bool:
        """Store a snapshot, and return True, unless it would take too long for now."""
        began = time.monotonic()
        self.depth = depth
        at = position.capture(self.flow, point, self.namespace, is_in_call=is_in_call)
        preview = variables.pack(self._stay, self._aspects, at)
        if self._pace.postpones(preview.parcel.size, time.monotonic() - began):
            return False

        state = State(
            line=line_in_cell(point),
            frames=at.frames,
            ending=preview.ending,
            superseded=preview.superseded,
            gone=preview.gone,
            index="",
            contents=[],
            sources="",
            facts={variables.name_of(aspect): aspect.facts() for aspect in self._aspects},
        )
        self._sources.read_new()
        self._writer.put_state(preview.parcel, self._sources.sources, state)
        snapshot = self._snapshot(state)
        self._commit(snapshot)
        self._state = state
        self.serial = snapshot["serial"]
        self._report.line = state["line"]
        for aspect in self._aspects:
            aspect.stored()
        return True

    def _commit(self, snapshot: Snapshot) -> None:
        if watch.is_disturbed():  # the snapshot could record a killed script as finished
            self.sink.leave()
        self._writer.commit(snapshot)
        self._report.saved_at = snapshot["saved_at"]

    def _snapshot(self, state: State | None) -> Snapshot:
        return Snapshot(
            format=snapshots.FORMAT,
            serial=self.serial + 1,
            saved_at=time.time(),
            notes=list(self._report.notes),
            state=state,
            checkpoint=self.checkpoint,
        )


def _described(error: Exception) -> str:
    return first_line(f"{type(error).__name__}: {error}", 200)


@contextlib.contextmanager
def _ticking(tick: Callable[[], Any]) -> Iterator[None]:
    """Call a function regularly from another thread, until the block ends."""
    done = threading.Event()

    def repeat() -> None:
        while not done.wait(_TICK_SECONDS):
            # Without this thread, no snapshot would become due any more.
            with tolerating("prepare the next snapshot"):
                try:
                    tick()
                except ClaimLost:  # the worker has exited
                    return

    thread = threading.Thread(target=repeat, name="lakeshore-snapshots", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
