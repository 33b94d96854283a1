"""`CellSession`: the snapshots of a kernel's running cell, which have the whole namespace."""

from __future__ import annotations

import ast
import contextlib
import functools
import math
import os
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn, cast

from blake3 import blake3

from lakeshore import settings
from lakeshore.analysis import bytecode, dynamic
from lakeshore.base.patching import tolerating
from lakeshore.cells.request import Cell
from lakeshore.cells.resume import aspects, position, variables
from lakeshore.cells.resume.bodies import Point, line_in_cell
from lakeshore.cells.resume.files.contents import FileContents
from lakeshore.cells.resume.files.records import FileRecords
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.cells.resume.pace import INTERVAL_SECONDS, SHARE, Pace
from lakeshore.cells.resume.process.surroundings import Surroundings
from lakeshore.cells.resume.process.user_code import UserCode
from lakeshore.cells.resume.session import Report, Session, all_aspects, described, ticking
from lakeshore.cells.resume.snapshots import Checkpoint
from lakeshore.errors import DispatchError
from lakeshore.kernel import packets
from lakeshore.kernel.process.keeper_link import KeeperLink
from lakeshore.kernel.saving import attempt, image
from lakeshore.kernel.saving.attempt import Attempt, Interrupts, silenced, transient_pass
from lakeshore.kernel.saving.features import DEFAULT_DATABASES, GRADIENT_MODES, default_databases
from lakeshore.kernel.saving.head import CHECKPOINT, SUFFIX, Save, heads
from lakeshore.kernel.saving.image import Image, Losses, facts_of, subject_of
from lakeshore.kernel.saving.index import Damaged, index_of
from lakeshore.kernel.saving.shell_state import RESULT
from lakeshore.kernel.saving.waiting import FINISHED, TOUCHED, TRAINING, KernelFiles, Waiting, attaches_to_job
from lakeshore.operations.stored import SavingReport
from lakeshore.tracking import accesses
from lakeshore.tracking.reads import Reads
from lakeshore.wire.parcel_records import Kind, label_of
from lakeshore.worker.os_process import process_token
from lakeshore.worker.programs.attempt import keep_present_programs
from lakeshore.worker.sigterm_effects import watch

_FIRST_SECONDS: Final = 20.0
"""When the first snapshot is due if earlier cells are not saved, or if the cell waits for a program."""
_SAVED: Final = "saved at"
_BATCH: Final = ".calls"
_QUEUED_SECONDS: Final = 1.0
"""An advance on the share of a kernel that has just started, for cells that are waiting anyway."""
_ADVANCE_SECONDS: Final = 0.1
"""The advance for other cells."""
_UNNOTICED_SECONDS: Final = 0.02
_AUTOMATIC_SECONDS: Final = 0.1
"""A cell that follows another one within this time was not sent by a person."""
_IDLE_SECONDS: Final = 0.25
"""The time without a request after which a save starts."""
_EARLY_SECONDS: Final = 0.02
"""The same for a short save after a cell, which is then complete before a person sends the next one."""
_WAIT_SECONDS: Final = 1.0
"""How long a request waits for a save, without which the next cell could not be undone."""
_MOST_VAIN_WAITS: Final = 3
"""After this many saves in a row that were not complete after such a wait, no request waits any more."""


class Source(NamedTuple):
    """A cell's request number, its code as Python, and the file name of that code."""

    number: int
    code: str
    file: str
    tree: ast.Module


class StoredPosition(NamedTuple):
    """Where a cell was, the variables that it reads, and the gradient mode before it started.

    `can_repeat` is None unless it was waiting for a program. It says whether that statement can run again.
    """

    frames: list[position.StoredFrame]
    needed: set[str]
    had_gradients: bool
    can_repeat: bool | None = None


class CellRunner:
    """Keeps what the attempts at a cell remember in a directory, which most cells never create."""

    has_own_checkpoints = False

    def __init__(self, saves: Path, number: int, keeper: KeeperLink) -> None:
        self.folder = saves / "cells" / str(number)
        self.process = process_token()
        self._keeper = keeper

    @accesses.unobserved()
    def remember(self, value: Any) -> None:
        """Store a small value for later attempts."""
        try:
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            with (self.folder / "remembered").open("ab") as file:
                file.write(packets.packed(value))
        except OSError as error:
            raise DispatchError(str(error)) from None

    @accesses.unobserved()
    def remembered(self) -> list[Any]:
        """Return the values of all attempts."""
        with contextlib.suppress(OSError, ValueError), (self.folder / "remembered").open("rb") as file:
            return list(packets.unpacker(file))
        return []

    def last(self, key: str) -> Any:
        """Return the latest value that was remembered under a key, or None."""
        return next(
            (each[key] for each in reversed(self.remembered()) if type(each) is dict and key in each), None
        )

    def leave(self) -> NoReturn:
        """End this process."""
        self._keeper.leave()


@functools.cache
def _unused_reads() -> Reads:
    """A kernel reuses no results, so nothing records its inputs."""
    return Reads(lambda _: None, ())


class CellSession(Session):
    """One attempt at a cell. `progress` is what the status line says about it, or None."""

    sink: CellRunner

    def __init__(self, source: Source, image: Image, keeper: KeeperLink) -> None:
        runner = CellRunner(image.store.folder, source.number, keeper)
        report = Report(runner, functools.partial(setattr, self, "progress"))
        super().__init__(runner, image.namespace, report, Pace(chosen_interval(), keeper.is_stopping))
        constants = [node.value for node in ast.walk(source.tree) if isinstance(node, ast.Constant)]
        texts = [each for each in constants if type(each) is str]
        self.cell = cast("Cell", {"code": source.code, "texts": texts, "may_retry": False})
        self.job = ""
        self.inputs: list[Any] = []
        self.reads = _unused_reads()
        self.serial = 0
        self.is_resumed = False
        self.checkpoint: Checkpoint | None = None
        self.progress: SavingReport | None = None
        self._number = source.number
        self._image = image
        self._store = image.store
        self._keeper = keeper
        self._lacks_earlier_cells = False
        self._can_repeat: bool | None = None
        self._interrupts = Interrupts()
        self._had_gradients = all(mode.read() for mode in GRADIENT_MODES.active())
        chosen: dict[type, aspects.Aspect] = {type(each): each for each in image.aspects}
        chosen[FileContents] = KernelFiles(self, runner.folder)
        kinds = [kind for kind in all_aspects() if kind not in (Surroundings, FileRecords)]
        kinds += DEFAULT_DATABASES.declared()
        self._use([image.shell_state, *(chosen.get(kind) or kind(self) for kind in kinds)], source.file)

    @contextlib.contextmanager
    def running(self, *, resumes: bool, lacks_earlier_cells: bool) -> Iterator[None]:
        """Restore the newest save if the cell `resumes`, and save the cell that runs in the block."""
        own = [aspect for aspect in self._aspects if aspect not in self._image.aspects]
        self._image.activity.tolerate_running()
        with contextlib.ExitStack() as stack:
            stack.callback(self._close)
            stack.enter_context(self.flow.installed())
            for aspect in own:
                stack.enter_context(aspect.watching())
            self.is_resumed = resumes
            self.checkpoint = self.sink.last(TRAINING)
            if resumes:
                self._resume()
            elif self.checkpoint is None:
                for aspect in own:
                    aspect.start()
            if not attaches_to_job(self.cell["code"]):
                self._review_lost_work()
            self._lacks_earlier_cells = lacks_earlier_cells
            if lacks_earlier_cells:
                self._pace.hurry(_FIRST_SECONDS)
            self._set_flags()
            stack.enter_context(watch.alerting(self._set_flags))
            waiting = Waiting(self)
            stack.enter_context(waiting.watching())
            stack.enter_context(ticking(waiting.tick, self._tick))  # the latter reports what the former finds
            yield

    @accesses.unobserved()
    def _close(self) -> None:
        self._aspects = []  # they are in a cycle with this object, and may refer to variables
        if self.sink.process == process_token():
            shutil.rmtree(self.sink.folder.parent, ignore_errors=True)

    def _resume(self) -> None:
        try:
            with transient_pass(), silenced():
                self._load()
        except (CannotResume, Damaged) as error:
            self.start_again(str(error))
        except Exception as error:  # noqa: BLE001 - loading runs the user's code, which may raise anything
            self.start_again(f"its snapshot could not be loaded ({described(error)})")
        self.serial = 1
        self._pace = Pace(chosen_interval(), self._keeper.is_stopping)

    def _load(self) -> None:
        head = next(heads(self._store.folder))
        parcel, damaged = self._store.read(head)
        # The cell's files can only be returned to their state at the newest snapshot.
        if damaged or (self.sink.last(_SAVED) or 0) > head.save.saved_at:
            raise Damaged("its snapshot is damaged")
        at: StoredPosition = facts_of(parcel).position
        if at.can_repeat is not None:
            self._check_program(f"the program at line {head.save.line}", can_repeat=at.can_repeat)
        values, losses = self._image.load(parcel, self._aspects)
        for name, why in losses.values.items():
            if _is_needed(name, at.needed):
                subject = subject_of(name) or "its state"
                raise CannotResume(f"{subject} could not be restored ({why})")
        for subject, why in losses.others.items():
            raise CannotResume(f"{subject} could not be restored ({why})")
        for subject, why in self._image.missing(losses).items():
            self.note(f"{subject} could not be restored: {why}")
        self.flow.resume(position.activations(at.frames, values, self.namespace))
        self._image.moment = index_of(head).moment
        self._had_gradients = at.had_gradients
        self._report.saved_at = head.save.saved_at
        self._report.line = head.save.line

    def _check_program(self, program: str, *, can_repeat: bool) -> None:
        """Raise `CannotResume` unless a scheduler has stopped the program in which the cell was saved."""
        _, start, *_ = self._keeper.call("start")
        if self.sink.last(FINISHED):
            raise CannotResume(f"{program} has finished since it was saved. Run only the rest of the cell")
        if packets.Start(*start).has_crashed:
            raise CannotResume(f"{program} may have changed files. Check them, and then run it again")
        if not can_repeat:
            raise CannotResume(f"more than {program} would run twice. Start it in a plain `!` statement")
        self.note(f"{program} starts again. Unless it continues from its own checkpoint, it may never finish")

    def has_unsaved_work(self) -> bool:
        """Return whether the cell could not simply start again, and can afford a snapshot."""
        return self._pace.is_affordable() and bool(
            self._lacks_earlier_cells or self.serial or self.sink.last(FINISHED) or self.sink.last(TOUCHED)
        )

    def is_due_in_wait(self, seconds: float) -> bool:
        """Return whether to save a cell that has waited this long. Only SLURM's stops repeat a program."""
        is_due = self.is_stopping() or (seconds > _FIRST_SECONDS and self._pace.is_affordable())
        return is_due and not self._is_saving and bool(self._lacks_earlier_cells or settings.allocation())

    def save_in_wait(self, point: Point, *, can_repeat: bool) -> None:
        """Save the cell before the statement whose program is running, if only for the earlier cells."""
        if not (can_repeat or self._lacks_earlier_cells):
            return
        if not can_repeat:
            self._image.activity.tolerate_running()
        self._can_repeat = can_repeat
        try:
            self.try_to_save(lambda: self.save_at(point, point.place.depth, is_in_call=False), 1)
        finally:
            self._can_repeat = None
            self._pace.hurry(0.0)  # the snapshot is useless once the program has finished

    @property
    def is_in_wait(self) -> bool:
        """Whether the cell is being saved while it waits for a program."""
        return self._can_repeat is not None

    def start_again(self, reason: str) -> NoReturn:
        """End this process. The cell fails, since the variables from before it are gone."""
        self._keeper.leave(cannot_resume=reason)

    def note(self, text: str) -> None:
        """Warn the user in the cell's output, since a short cell has no status line."""
        self._keeper.note(f"{text.removesuffix('.')}.")

    def try_to_save(self, save: Callable[[], bool], depth: int) -> bool:
        """Take a snapshot. An interrupt abandons it, and then reaches the cell."""
        with Interrupts() as self._interrupts:
            is_stored = super().try_to_save(save, depth)
        if self._interrupts.has_arrived:
            signal.raise_signal(signal.SIGINT)
        return is_stored

    def _store_with(self, put: Callable[[], tuple[Save, str] | None], suffix: str) -> Save | None:
        written = Attempt(self._store, lambda: self._interrupts.has_arrived).run(put)
        if written is None:
            return None
        if not self.is_in_wait and watch.is_affected():  # it could record a killed script as finished
            self.sink.leave()
        save, index_name = written
        self._store.commit(save, index_name, suffix)
        self._report.saved_at = save.saved_at
        if not self.is_in_wait:  # a cell that resumes here will not start them again
            keep_present_programs()
        return save

    def save_at(self, point: Point, depth: int, *, is_in_call: bool) -> bool:
        """Store a snapshot, and return True, unless it is interrupted or would take too long for now."""
        self.depth = depth
        save = self._store_with(functools.partial(self._put, point, is_in_call=is_in_call), SUFFIX)
        if save is None:
            return False
        self.serial += 1
        self.checkpoint = None
        self._lacks_earlier_cells = False
        self._report.line = save.line
        for aspect in self._aspects:
            aspect.stored()
        self.sink.remember({_SAVED: save.saved_at, TRAINING: None, FINISHED: False})
        self._keeper.report_save(save)
        return True

    def _put(self, point: Point, *, is_in_call: bool) -> tuple[Save, str] | None:
        began = time.monotonic()
        at = position.capture(self.flow, point, self.namespace, is_in_call=is_in_call)
        needed = set() if self._can_repeat is False else self._needed() - at.dispensable
        packed = self._image.pack(self._aspects, at.values)
        _refuse(packed.losses, needed, at)
        names = [name for name in packed.packer.probes if _is_needed(name, needed)]
        objects = [obj for name in names for obj in packed.packer.objects_of(name)]
        for aspect in self._aspects:
            aspect.check(objects)
        if not self.is_in_wait and self._pace.postpones(packed.parcel.size, time.monotonic() - began):
            return None
        stored = StoredPosition(at.frames, needed, self._had_gradients, self._can_repeat)
        index_name = self._image.put(packed, self._aspects, stored)
        _refuse(packed.losses, needed, at)
        if self._can_repeat:
            packed.losses.others = image.without_newest(packed.losses.others)
        return Save(
            self._number, line_in_cell(point), time.time(), self._image.missing(packed.losses)
        ), index_name

    def _needed(self) -> set[str]:
        """Return the variables without which the cell cannot resume. Any other loss is only named."""
        needed: set[str] = set()
        private = set(self._image.process.private())
        for code, names in UserCode.of_cell(self).codes:
            texts = bytecode.string_literals(code)
            if names is self.namespace:
                needed.update(bytecode.globals_read(code), texts if dynamic.reads_any_global(code) else ())
            needed.update(f"os.environ[{name!r}]" for name in os.environ.keys() & texts)
            for name in private.intersection(texts):
                raise Obstacle(
                    f"the cell uses the environment variable {name}, which may be a credential and is not "
                    "stored. Read it from a file such as .env, or set it before the kernel starts"
                )
        running = attempt.background_frames(self._image.activity.running())
        for name in sorted(needed & attempt.variables_of(running, self._image.shell_state.variables())):
            raise Obstacle(f"the cell shares `{name}` with a thread or a task, which cannot be saved")
        return needed

    def put_calls(self, batch: bytes) -> str:
        """Store a batch of the journal in a file, which is named after its digest."""
        name = blake3(batch).hexdigest(16)
        self.sink.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        (self.sink.folder / f"{name}{_BATCH}").write_bytes(batch)
        return name

    def get_calls(self, name: str) -> bytes:
        """Return a batch that an earlier attempt has stored."""
        batch = (self.sink.folder / f"{name}{_BATCH}").read_bytes()
        if blake3(batch).hexdigest(16) != name:
            raise DispatchError("the finished calls are damaged")
        return batch

    def drop_calls(self) -> None:
        """Delete all batches of the journal."""
        for file in self.sink.folder.glob(f"*{_BATCH}"):
            file.unlink(missing_ok=True)

    def save_checkpoint(self, value: Any, number: int, fingerprint: bytes) -> bool:
        """Store the state of a training call beside the newest save."""
        if self._lacks_earlier_cells:
            raise Obstacle("the cells before this one have not been saved")

        def put() -> tuple[Save, str]:
            packer = self._image.packer(())
            parcel = packer.pack_all({TRAINING: value})
            for why in packer.refused.values():
                raise Obstacle(f"the training's checkpoint cannot be saved: {why}")
            return Save(self._number, number, time.time(), {}), self._store.put(parcel)

        if self._store_with(put, CHECKPOINT) is None:
            return False
        self.checkpoint = Checkpoint(number=number, fingerprint=fingerprint, index="", contents=[])
        self.sink.remember({TRAINING: self.checkpoint})
        return True

    def load_checkpoint(self) -> Any:
        """Return the value of `checkpoint`, or None if it cannot be loaded."""
        assert self.checkpoint is not None
        with transient_pass(), contextlib.suppress(Damaged):
            for head in heads(self._store.folder, CHECKPOINT):
                # The head of a checkpoint has the number of the call in place of a line.
                if (head.save.cell, head.save.line) == (self._number, self.checkpoint["number"]):
                    parcel, _ = self._store.read(head)
                    return variables.load_alone(parcel, self.namespace)
        return None


def _is_needed(name: str, needed: set[str]) -> bool:
    if Kind.VARIABLE.includes(name) or name.startswith(RESULT):
        return label_of(name) in needed
    return name not in default_databases()


def _refuse(losses: Losses, needed: set[str], at: position.Position) -> None:
    for name, why in (losses.values | losses.parts).items():
        if _is_needed(name, needed) and name not in at.dispensable:
            raise variables.refusal(name, why, at)


def chosen_interval() -> float | None:
    """Return LAKESHORE_SNAPSHOT_EVERY, which a cell may set. An invalid value must not fail a cell."""
    with tolerating("read LAKESHORE_SNAPSHOT_EVERY"):
        return settings.snapshot_every()
    return None


def keeps_history() -> bool:
    """Return whether the user wants cells to be undoable. If so, those of a shell wait for any save."""
    with contextlib.suppress(ValueError):  # the cell reports an invalid value
        return settings.history_bytes() > 0
    return True


class Budget:
    """Saves before cells may take `SHARE` of the time of all cells, unless the user has set an interval.

    Apart from that, a person's request waits briefly for a save, and so does the last of the queued cells.

    Attributes
    ----------
    expected : float
        The seconds that the next save will probably take.
    """

    def __init__(self) -> None:
        self.expected = 0.0
        self._credit = 0.0
        self._unsaved = 0.0
        self._ended_at = -math.inf
        self._has_waited = False  # for the latest save, since the last cell
        self._n_vain_waits = 0

    def note_cell(self, seconds: float) -> None:
        """Count a cell that has just ended."""
        self._credit += SHARE * seconds
        self._unsaved += seconds
        self._ended_at = time.monotonic()
        self._has_waited = False

    def note_save(self, seconds: float, *, is_complete: bool, has_delayed: bool) -> None:
        """Count a save, which may have delayed a cell."""
        self.expected = seconds if is_complete else max(self.expected, 2 * seconds)
        if is_complete:
            self._unsaved = 0.0
        self._n_vain_waits = 0 if is_complete else self._n_vain_waits + self._has_waited
        if has_delayed and not self._has_waited:
            self._credit -= seconds

    def _is_just_after_cell(self) -> bool:
        return time.monotonic() <= self._ended_at + _AUTOMATIC_SECONDS

    def idle_seconds(self) -> float:
        """Return how long the kernel must now be idle before a save starts."""
        is_early = self._is_just_after_cell() and self.expected < _IDLE_SECONDS
        return _EARLY_SECONDS if is_early else _IDLE_SECONDS

    def idle_patience(self, is_wanted: Callable[[], bool]) -> Callable[[], bool]:
        """Like `patience`, for an idle kernel. An early save gives way to a program's request at once."""
        is_over = self.patience(is_wanted)
        return lambda: is_wanted() if self._is_just_after_cell() else is_over()

    def patience(self, is_wanted: Callable[[], bool]) -> Callable[[], bool]:
        """Return what tells a save that starts now to give way. `is_wanted` tells that a request waits."""
        due_at = time.monotonic() + self.expected
        deadline = math.inf
        self._has_waited = False

        def is_over() -> bool:
            nonlocal deadline
            now = time.monotonic()
            if deadline == math.inf and is_wanted():
                # The margin is wide, because a save after a small change is much faster than the one before.
                self._has_waited = self._n_vain_waits < _MOST_VAIN_WAITS and due_at < now + 3 * _WAIT_SECONDS
                deadline = now + _WAIT_SECONDS * self._has_waited
            return now >= deadline

        return is_over

    def may_wait(self, *, was_queued: bool, is_last: bool) -> bool:
        """Return whether a cell that is about to start has the `patience` for a save."""
        is_from_person = is_last if was_queued else not self._is_just_after_cell()
        is_promising = self._n_vain_waits < _MOST_VAIN_WAITS and self.expected < 3 * _WAIT_SECONDS
        return is_from_person and is_promising and not self._has_waited

    def allowance(self, every: float | None, *, was_queued: bool, has_loop: bool) -> float:
        """Return the seconds that a save may take now, or 0 if it would probably not finish."""
        if every is not None and self._unsaved >= every:
            return math.inf
        is_automatic = was_queued or self._is_just_after_cell()
        seconds = self._credit + (_QUEUED_SECONDS if was_queued else _ADVANCE_SECONDS)
        if not ((has_loop and was_queued) or (is_automatic and self._unsaved > INTERVAL_SECONDS)):
            seconds /= 3  # the rest is kept for a cell that is more likely to be long
            if not (has_loop or was_queued):  # the user may just be looking at a value
                seconds = min(seconds, _UNNOTICED_SECONDS)
        return seconds if seconds > self.expected else 0.0
