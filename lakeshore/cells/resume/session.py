"""One attempt at a cell: take snapshots when they are due. A job and a kernel each store them their way."""

from __future__ import annotations

import abc
import contextlib
import sys
import threading
import time
from collections.abc import Callable, Sequence
from types import GeneratorType
from typing import Any, Final, NoReturn

from lakeshore.base.integrations.imports import patched
from lakeshore.base.locks import RLock
from lakeshore.base.patching import tolerating
from lakeshore.base.text import first_line
from lakeshore.base.threads import in_background
from lakeshore.cells.pickling.table import without_collections
from lakeshore.cells.resume.aspects import LIBRARY_ASPECTS, Aspect, Rebuild, Runner
from lakeshore.cells.resume.bodies import Point, where
from lakeshore.cells.resume.databases import Databases
from lakeshore.cells.resume.entries.calls import Entries
from lakeshore.cells.resume.features import PATCHES, REDUCERS, Reducer
from lakeshore.cells.resume.files.contents import FileContents, LogHandlers
from lakeshore.cells.resume.files.handles import OpenFiles
from lakeshore.cells.resume.files.records import FileRecords
from lakeshore.cells.resume.flow import Flow
from lakeshore.cells.resume.frameworks.aspect import Frameworks
from lakeshore.cells.resume.iterators import containers, frames, wrappers
from lakeshore.cells.resume.journal.aspect import Journal
from lakeshore.cells.resume.lossy import LossyPickles
from lakeshore.cells.resume.modes import Modes
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.pace import DEPTHS, Pace
from lakeshore.cells.resume.process.activity import Activity
from lakeshore.cells.resume.process.attributes import Attributes
from lakeshore.cells.resume.process.caveats import Caveats
from lakeshore.cells.resume.process.omissions import Omissions
from lakeshore.cells.resume.process.surroundings import LibrarySettings, Surroundings
from lakeshore.cells.resume.process.trackers import Trackers
from lakeshore.cells.set_up.recorder import record_unseen
from lakeshore.cells.settings.shown_warnings import keeping_shown
from lakeshore.errors import ClaimLost, DispatchError
from lakeshore.operations.stored import SavingReport
from lakeshore.tracking import accesses
from lakeshore.worker.children.crashes import crashes_in, has_finished_calls
from lakeshore.worker.os_process import process_token
from lakeshore.worker.sigterm_effects import watch

_BY_TYPE: Final[dict[type, Reducer]] = {**containers.REDUCERS, **wrappers.REDUCERS}
_OBSTACLE: Final = "obstacle"
_NOTHING: Final = SavingReport(saved_at=None, line=None, obstacle=None, notes=[], remarks=[])


class Reducers(Aspect):
    """Saves the objects that pickles refuse or get wrong, wherever the cell keeps them."""

    def watching(self) -> contextlib.AbstractContextManager[None]:
        """Let the integrations record what cannot be read later."""
        return patched(PATCHES)

    def reduce(self, obj: Any) -> Rebuild | None:
        """Return how to rebuild an object."""
        kind = type(obj)
        if kind is GeneratorType:
            return frames.reduce_generator(obj, self.session.namespace)
        if kind.__name__ == "generator":  # Cython has its own type
            raise Obstacle(
                f"the generator `{obj.__qualname__}` is compiled, and cannot be saved. Put its items in a "
                "`list(...)`"
            )
        reduce = _BY_TYPE.get(kind) or REDUCERS.for_class(kind)
        return None if reduce is None else reduce(obj)

    def restore(self, objects: None) -> None:
        """Free what loading has needed."""
        containers.forget_listings()


ASPECTS: Final[tuple[type[Aspect], ...]] = (
    Surroundings,
    Modes,
    Reducers,
    Databases,
    FileContents,
    FileRecords,
    OpenFiles,
    LogHandlers,
    LibrarySettings,
    Trackers,
    Attributes,
    Activity,
    Omissions,
    LossyPickles,
    Caveats,
    Frameworks,
    Journal,
)
"""They are prepared in this order, and restored in the reverse order, so that the random states come last."""
_LASTING: Final = {
    Modes: "the modes of PyTorch and the redirected output",
    Reducers: "the iterators",
    OpenFiles: "the open files",
    LogHandlers: "the log files",
    LibrarySettings: "the settings of libraries",
    Activity: "the alarms and signal handlers",
    LossyPickles: "the proxies",
}
BEGAN: Final = "began at"
"""The key under which a cell remembers the Unix time of its first attempt."""
_TICK_SECONDS: Final = 0.1
_OVERDUE_SECONDS: Final = 15.0
"""How long a cell may fail to reach a save point before the user is told."""


def all_aspects() -> list[type[Aspect]]:
    """Return the aspects in their order, including those of libraries that are not imported yet."""
    kinds = list(ASPECTS)
    for kind in LIBRARY_ASPECTS.declared():
        following = Reducers if kind.STARTS_PROCESSES else Omissions
        kinds.insert(kinds.index(following), kind)
    return kinds


def lasting_aspects() -> dict[type[Aspect], str]:
    """Return the aspects that are not about one cell, with what messages call them."""
    subjects = {kind: _LASTING.get(kind, kind.SUBJECT) for kind in all_aspects()}
    return {kind: subject for kind, subject in subjects.items() if subject is not None}


class Session(abc.ABC):
    """The snapshots of one attempt. `lakeshore.cells.resume.aspects.Session` describes its attributes."""

    shares_files = False

    def __init__(self, sink: Runner, namespace: dict[str, Any], report: Report, pace: Pace) -> None:
        self.sink = sink
        self.namespace = namespace
        self.depth = 0
        self._report = report
        self._pace = pace
        self._thread = threading.get_ident()
        self._has_given_up = False
        self._is_saving = False
        self._unreported: str | None = None  # the obstacle at an inner point, which may not matter

    def _use(self, aspects: Sequence[Aspect], file: str) -> None:
        """Complete the construction, since the aspects need the session. `file` names the cell's code."""
        self._aspects = aspects
        frameworks = next(aspect for aspect in aspects if isinstance(aspect, Frameworks))
        self._journal = next(aspect for aspect in aspects if isinstance(aspect, Journal))
        self.flow = Flow(self.namespace, file, self._on_point, self.start_again, frameworks)
        self.flow.entries = Entries(self.flow, self)

    def _review_lost_work(self) -> None:
        """Name what earlier attempts have left in files, after all that can be undone has been undone."""
        with tolerating("look for the files of an earlier attempt"):
            starts = (each[BEGAN] for each in self.sink.remembered() if type(each) is dict and BEGAN in each)
            since = self._report.saved_at or next(starts, None)
            if since is None:
                with contextlib.suppress(DispatchError):  # a full disk must not disturb the cell
                    self.sink.remember({BEGAN: time.time()})
                return
            files = next(aspect for aspect in self._aspects if isinstance(aspect, FileContents))
            self._journal.depend_on(files.name_unrestored(since), since)

    @abc.abstractmethod
    def start_again(self, reason: str) -> NoReturn:
        """End this process, since the cell cannot continue from its snapshot."""

    @abc.abstractmethod
    def save_at(self, point: Point, depth: int, *, is_in_call: bool) -> bool:
        """Store a snapshot, and return True, unless it would take too long for now."""

    def stop(self, reason: str) -> NoReturn:
        """Fail the cell. A kernel's cell never starts again by itself."""
        self.start_again(reason)

    def note(self, text: str) -> None:
        """Warn the user of a way in which the resumed cell may differ."""
        if text not in self._report.notes:
            self._report.notes.append(text)
            self._report.send()

    def remark(self, text: str, replaces: str | None = None) -> None:
        """Tell the user something that needs no attention, possibly in place of an earlier remark."""
        others = [each for each in self._report.remarks if each != replaces]
        self._report.remarks = [*others, text]

    @property
    def interval(self) -> float:
        """The least number of seconds between two snapshots."""
        return self._pace.interval

    @property
    def is_in_wait(self) -> bool:
        """Whether the cell is being saved while it waits for a program, which only a kernel does."""
        return False

    def _is_due(self, depth: int) -> bool:
        if self._has_given_up or self._is_saving or self.sink.has_own_checkpoints:
            return False
        return self.sink.process == process_token() and self._pace.is_due(depth)

    def is_due(self, depth: int) -> bool:
        """Return whether it is time for a snapshot within this many loops."""
        return threading.get_ident() == self._thread and self._is_due(depth)

    def is_stopping(self) -> bool:
        """Return whether the process has been asked to end."""
        return self._pace.is_worker_stopping()

    def expect_obstacle(self, obstacle: str | None) -> None:
        """Give the reason to report if the cell does not reach a save point in time."""
        self._unreported = obstacle

    def name_obstacle_at(self, depth: int, obstacle: str) -> None:
        """Say why a call within `depth` loops cannot be saved, once that has cost a snapshot."""
        self.expect_obstacle(obstacle)
        if not depth and self._is_due(1):
            self._report.note_obstacle(obstacle)

    def _tick(self) -> None:
        self._set_flags()
        self._journal.tick()
        self.flow.tick()
        if self._journal.is_keeping():
            self._report.obstacle = None
        elif self._is_due(1):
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
        self._report.note_obstacle(self._why_delayed(point))

    def _why_delayed(self, point: Point) -> str:
        line = where(point.body, point.place.statement.lineno)
        return (
            f"the statement at {line} cannot be saved while it runs. Split its work into the iterations of "
            "a loop, in the cell or in one of your functions"
        )

    def _on_point(self, point: Point) -> None:
        # The cell must not go on with what a killed script has left. Its own handler may still want to save.
        if watch.is_suspected() and watch.is_affected(trusts_handler=True):
            self.sink.leave()
        depth = point.place.depth
        if self._is_due(depth):
            self.try_to_save(lambda: self.save_at(point, depth, is_in_call=False), depth)
        else:
            self._set_flags()

    def try_to_save(self, save: Callable[[], bool], depth: int) -> bool:
        """Take a snapshot with `save`. No error of that reaches the cell, apart from its cancellation."""
        began = time.monotonic()
        is_stored = False
        self._is_saving = True
        try:
            with accesses.unobserved(), without_collections(), keeping_shown():
                record_unseen()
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
            if self._pace.is_stopping() and not self.is_in_wait:
                self.sink.leave()
        self._set_flags()
        return is_stored

    def _note_failure(self, error: Exception, depth: int) -> None:
        obstacle = str(error)
        if not isinstance(error, Obstacle):
            obstacle = f"taking a snapshot raised {described(error)}"
        if self._journal.is_busy():  # it reports its own obstacles
            return
        if depth == 1:
            self._report.note_obstacle(obstacle)
        else:
            self._unreported = obstacle


def described(error: BaseException) -> str:
    """Return an error as one short line."""
    return first_line(f"{type(error).__name__}: {error}", 200)


def ticking(*ticks: Callable[[], Any]) -> contextlib.AbstractContextManager[None]:
    """Call functions regularly from another thread, until the block ends."""

    def repeat(done: threading.Event) -> None:
        while not done.wait(_TICK_SECONDS):
            # Without this thread, no snapshot would become due any more.
            with tolerating("prepare the next snapshot"):
                try:
                    for tick in ticks:
                        tick()
                except ClaimLost:  # the worker has exited
                    return

    return in_background(repeat, "lakeshore-snapshots")


class Report:
    """The content of a `SavingReport`, which `send` writes if it has changed. Any thread may use it."""

    def __init__(self, sink: Runner, write: Callable[[SavingReport], object]) -> None:
        self.saved_at: float | None = None
        self.line: int | None = None
        self.obstacle: str | None = None
        self.notes: list[str] = []
        self.remarks: list[str] = []
        self._sink = sink
        self._write = write
        self._sent = _NOTHING
        self._lock = RLock()

    def note_restart(self) -> None:
        """Record that the cell starts at its first line again, since it had not been saved."""
        why = "it had no snapshot"
        remembered = self._sink.remembered()
        # With a journal, the cell has lost little, and the user need not remove the obstacle.
        for value in () if any(map(has_finished_calls, remembered)) else remembered:
            if type(value) is dict and _OBSTACLE in value:
                why = f"it could not be saved: {value[_OBSTACLE]}"
        self.notes.append(f"the cell started again from its first line, because {why}")

    def note_crashes(self) -> None:
        """Warn of the crashes of earlier attempts, which have not failed the job."""
        for how in crashes_in(self._sink.remembered()):
            note = f"the job ran again, because its process {how}"
            if note not in self.notes:
                self.notes.append(note)

    def note_obstacle(self, obstacle: str) -> None:
        """Report why the cell cannot be saved, also to the next attempt."""
        if obstacle == self.obstacle:
            return
        self.obstacle = obstacle
        if self.saved_at is None:
            with contextlib.suppress(DispatchError):  # the next attempt then gives no reason
                self._sink.remember({_OBSTACLE: obstacle})
        self.send()

    def send(self) -> None:
        """Write the report, unless the notebook has it already."""
        with self._lock:
            report = self._current()
            if report != self._sent:
                self._sent = report
                self._write(report)

    def _current(self) -> SavingReport:
        if self._sink.has_own_checkpoints:
            return _NOTHING
        return SavingReport(
            saved_at=self.saved_at,
            line=self.line,
            obstacle=self.obstacle,
            notes=list(self.notes),
            remarks=list(self.remarks),
        )
