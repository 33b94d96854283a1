"""One attempt at a job: continue from the latest snapshot, and store new ones in the plane."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Any, NoReturn

from lakeshore import context, settings
from lakeshore.base.text import plural, timestamp
from lakeshore.cells.clients import credentials
from lakeshore.cells.pickling.table import without_collections
from lakeshore.cells.request import Cell
from lakeshore.cells.resident.group_parcels import read_parcel
from lakeshore.cells.resume import position, snapshots, variables
from lakeshore.cells.resume.bodies import Point, line_in_cell
from lakeshore.cells.resume.files import set_aside
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.cells.resume.pace import SHARE, Pace
from lakeshore.cells.resume.position import Position
from lakeshore.cells.resume.process.sources import SourceReader, Sources
from lakeshore.cells.resume.session import ASPECTS, Report, Session, all_aspects, described, ticking
from lakeshore.cells.resume.snapshots import Checkpoint, Snapshot, State
from lakeshore.errors import ClaimLost
from lakeshore.operations.stored import SavingReport, saving_frames
from lakeshore.shipping import standby
from lakeshore.tracking import accesses
from lakeshore.tracking.reads import Reads
from lakeshore.wire.parcel_records import label_of
from lakeshore.worker.outcome import Declined
from lakeshore.worker.output import Sink
from lakeshore.worker.sigterm_effects import watch


def latest_snapshot(cell: Cell, sink: Sink) -> Snapshot | None:
    """Return the snapshot that an earlier attempt has left, or None."""
    if "snapshots" not in cell:
        return None
    return sink.snapshot(snapshots.read)


class JobSession(Session):
    """Stores the changes to a cell's inputs as the checkpoint of its job."""

    sink: Sink
    share_of_time = SHARE

    def __init__(
        self, cell: Cell, job_variables: variables.Saved, sink: Sink, reads: Reads, earlier: Snapshot | None
    ) -> None:
        run = context.current()
        self.cell = cell
        report = Report(sink, self._send_report)
        super().__init__(sink, job_variables.table.namespace, report, self._new_pace())
        self.job = run.invocation_id or ""
        self.inputs = job_variables.table.objects
        self.reads = reads
        self.serial = 0 if earlier is None else earlier["serial"]
        self.checkpoint = None if earlier is None else earlier["checkpoint"]
        self._job_variables = job_variables
        self._earlier = earlier
        self._state = None if earlier is None else earlier["state"]
        self.is_resumed = self._state is not None
        # If one snapshot could not be used, the next would fail too, and the job might never end.
        self._has_given_up = earlier is not None and not self.is_resumed and self.checkpoint is None
        self._writer = snapshots.Writer(sink, run.attempt, snapshots.contents_of(earlier))
        self._sources = SourceReader(snapshots.sources_of(earlier, sink.content.open))
        if earlier is not None:
            self._report.notes += earlier["notes"]
            self._report.note_crashes()
        elif self._has_lost_an_attempt():
            self._report.note_restart()
        self._contexts = contextlib.ExitStack()
        self._use([kind(self) for kind in ASPECTS], cell["file"])

    def _send_report(self, report: SavingReport) -> None:
        self.sink.variables(saving_frames(report))

    def _has_lost_an_attempt(self) -> bool:
        return context.current().fence > 1 and not standby.has_only_waited.get()

    def _new_pace(self) -> Pace:
        run = context.current()
        every = self.cell["snapshots"]["every"]
        if every is None:
            every = settings.snapshot_every()
        return Pace(every, lambda: run.stopping, share=self.share_of_time)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Restore the earlier snapshot if there is one, and save the cell that runs in the block."""
        with self._contexts as stack:
            stack.callback(self._report.send)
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
            self._review_lost_work()
            self._set_flags()
            self._report.send()
            stack.enter_context(watch.alerting(self._set_flags))
            stack.enter_context(ticking(self._tick))
            yield

    def _add_library_aspects(self) -> None:
        """Complete the aspects. Most cells end before their first snapshot, and need not load them."""
        kinds = all_aspects()
        aspects = {type(aspect): aspect for aspect in self._aspects}
        for kind in kinds:
            if kind not in aspects:
                aspects[kind] = kind(self)
                self._contexts.enter_context(aspects[kind].watching())
        self._aspects = [aspects[kind] for kind in kinds]

    def _restore(self) -> None:
        assert self._earlier is not None
        assert self._state is not None
        state = self._state
        try:
            if self._earlier["format"] != snapshots.FORMAT:
                raise CannotResume("another version of lakeshore has saved it")
            self._load(state)
        except (ClaimLost, Declined):
            raise
        except CannotResume as error:
            self.start_again(str(error))
        except Exception as error:  # noqa: BLE001 - loading runs the user's code, which may raise anything
            self.start_again(f"its snapshot could not be loaded ({described(error)})")
        self._report.saved_at = self._earlier["saved_at"]
        self._report.line = state["line"]
        resumed = self._resumed(state, timestamp(self._report.saved_at))
        if n_items := self.flow.n_kept_items():
            resumed += f", with {n_items:,} finished {plural(n_items, 'item')} of the loop in that statement"
        self._report.remarks.insert(0, resumed)

    def _resumed(self, state: State, when: str) -> str:
        return f"the cell resumed at line {state['line']} from its snapshot of {when}"

    @accesses.unobserved()
    def _load(self, state: State) -> dict[str, Any]:
        """Restore a state, and return its values apart from the variables."""
        self._add_library_aspects()
        # Another release, or a worker with other integrations, may have had other aspects.
        saved = [aspect for aspect in self._aspects if variables.name_of(aspect) in state["facts"]]
        for name in state["facts"].keys() - map(variables.name_of, saved):
            raise CannotResume(f"this worker lacks the integration that has saved `{label_of(name)}`")
        with without_collections():
            for aspect in saved:
                aspect.prepare(state["facts"][variables.name_of(aspect)])
            parcel = read_parcel(state["index"], self.sink.content.open)
            values = variables.restore(self._job_variables, state["ending"], parcel, self.note)
        self.flow.resume(position.activations(state["frames"], values, self.namespace))
        for aspect in reversed(saved):
            aspect.restore(values[variables.name_of(aspect)])
        return values

    def start_again(self, reason: str) -> NoReturn:
        """End this process, and let the next attempt start at the first line."""
        outlook = "This job takes no more snapshots, and keeps the files that it had written"
        lasting = [note for note in self._report.notes if note.startswith(set_aside.NOTE)]
        self._report.notes = [
            f"the cell started again from its first line, because {reason}. {outlook}",
            *lasting,
        ]
        self.checkpoint = None
        with contextlib.suppress(Obstacle):  # the next attempt then gets here too
            self._writer.commit(self._snapshot(None))
        self.sink.leave()

    def stop(self, reason: str) -> NoReturn:
        """Fail the job without a retry. It keeps its snapshot."""
        fix = f"Delete its latest rows, and run `%lakeshore requeue {self.job} --resume`"
        raise Declined("CannotResume", f"the job was not resumed, because {reason}. {fix}", retry_after=None)

    def _tick(self) -> None:
        super()._tick()
        self._read_sources()

    def _read_sources(self) -> Sources:
        """Return the sources that a snapshot stores."""
        self._sources.read_new()
        return self._sources.sources

    def _position(self, point: Point, *, is_in_call: bool) -> Position:
        return position.capture(self.flow, point, self.namespace, is_in_call=is_in_call)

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

    def put_calls(self, batch: bytes) -> str:
        """Store a batch of the journal as content."""
        credentials.keep_for_next_attempt(self.job)
        return self._writer.put_batch(batch)

    def get_calls(self, name: str) -> memoryview:
        """Return a batch that an earlier attempt has stored."""
        batch = self.sink.content.open(name)
        self._writer.batches.add(name)
        return batch

    def drop_calls(self) -> None:
        """Free all batches of the journal."""
        if self._writer.batches:
            self._writer.batches.clear()
            self._writer.drop_unused()

    def save_at(self, point: Point, depth: int, *, is_in_call: bool) -> bool:
        """Store a snapshot, and return True, unless it would take too long for now."""
        began = time.monotonic()
        self.depth = depth
        self._add_library_aspects()
        at = self._position(point, is_in_call=is_in_call)
        preview = variables.pack(self._job_variables, self._aspects, at)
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
        self._writer.put_state(preview.parcel, self._read_sources(), state)
        snapshot = self._snapshot(state)
        self._commit(snapshot)
        self._state = state
        self.serial = snapshot["serial"]
        self._report.line = state["line"]
        for aspect in self._aspects:
            aspect.stored()
        return True

    def _commit(self, snapshot: Snapshot) -> None:
        if watch.is_affected():  # the snapshot could record a killed script as finished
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
