"""`Saver`: decide when a kernel is saved."""

from __future__ import annotations

import ast
import asyncio
import contextlib
import contextvars
import errno
import functools
import math
import os
import re
import sysconfig
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from types import CodeType
from typing import Any, Final

from lakeshore.base.patching import tolerating
from lakeshore.base.text import size
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.request import CellSource
from lakeshore.cells.resume.frameworks.training import do_nothing
from lakeshore.cells.resume.modes import Modes
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.pace import SHARE
from lakeshore.cells.resume.process import trackers
from lakeshore.cells.resume.rewrite import timed_magic
from lakeshore.cells.resume.tracebacks import without_wrappers
from lakeshore.cells.set_up.recorder import recording
from lakeshore.functions.project import module_origins
from lakeshore.kernel.options import KernelFolder
from lakeshore.kernel.packets import Plan
from lakeshore.kernel.process.keeper_link import KeeperLink
from lakeshore.kernel.saving import attempt, history
from lakeshore.kernel.saving.attempt import Attempt, Interrupts, silenced, transient_pass
from lakeshore.kernel.saving.cell_session import (
    Budget,
    CellRunner,
    CellSession,
    Source,
    chosen_interval,
    keeps_history,
)
from lakeshore.kernel.saving.features import GRADIENT_MODES
from lakeshore.kernel.saving.head import Head, Save, heads, latest
from lakeshore.kernel.saving.history import HARMLESS_BYTES, RECOVERY_SAVES
from lakeshore.kernel.saving.image import STILL_RUNNING, Assignments, Image, check_gpu, facts_of
from lakeshore.kernel.saving.index import Damaged, index_of
from lakeshore.kernel.saving.pythons import mismatch, newest_python
from lakeshore.kernel.saving.store import Store
from lakeshore.kernel.saving.waiting import objections
from lakeshore.kernel.undo.timeline import Timeline
from lakeshore.operations.stored import SavingReport
from lakeshore.planes.blobs import free_bytes
from lakeshore.shipping.removed import bytes_in
from lakeshore.tracking import accesses, native
from lakeshore.tracking.patches import reporting_looks

_AGAIN_SECONDS: Final = 3.0
"""The least time between two saves without a cell between them, and after a failure."""
_FULL_BYTES: Final = 16 << 20
"""A disk that a write has filled regains some space when other files are replaced."""
_NO_SPACE: Final = re.compile(
    rf"(?i){os.strerror(errno.ENOSPC)}|\[Errno {errno.ENOSPC}\]|disk (is )?full|not enough free space"
    r"|\d+ requested and \d+ written|failed writing file|unexpected pos \d"
)
"""Libraries wrap the error, or have only its text. The last four are the words of NumPy and PyTorch."""
_NO_QUOTA: Final = re.compile(rf"(?i){os.strerror(errno.EDQUOT)}|\[Errno {errno.EDQUOT}\]")


@dataclass(slots=True)
class _Cell:
    """The running cell. It has a `file` once it is parsed, and a `session` if it may be long."""

    plan: Plan
    may_wait: bool
    must_wait: bool
    file: str | None = None
    has_begun: bool = False
    session: CellSession | None = None
    exits: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)


class Saver:
    """Saves the variables of a shell in a directory, which may not exist yet."""

    def __init__(self, shell: Any, folder: Path, keeper: KeeperLink) -> None:
        self._shell = shell
        self._keeper = keeper
        self._store = Store(folder)
        self._image = Image(shell, self._store, keeper.note)
        self._timeline = Timeline(shell, self._image, self._save_present)
        self._budget = Budget()
        self._full_disk = FullDisk(self._store, keeper.note)
        self._loop = asyncio.get_event_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._context: contextvars.Context | None = None  # NumPy and `decimal` keep their settings there
        self._cell: _Cell | None = None
        self._number = 0
        self._saved_number = 0
        self._is_changed = False
        self._has_failed = False
        self._has_begun_code = threading.Event()  # a subshell runs a widget's callback without waiting
        self._running: dict[str, str] = {}  # at the last save
        self._pending: set[object] = set()  # likewise
        self._again_at = -math.inf
        self._watches = contextlib.ExitStack()  # they last as long as the process
        self._watch(shell)
        self._store.watch_disk()

    def _watch(self, shell: Any) -> None:
        for watch in (recording(shell, is_kernel=True), reporting_looks(), native.reporting()):
            self._watches.enter_context(watch)
        self._watches.enter_context(accesses.watching_events(do_nothing, ()))  # for `set_by_imports`
        for aspect in self._image.aspects:
            self._watches.enter_context(aspect.watching())
        # These are no `Patches`, since unloading the extension would remove those together with its own.
        shell.run_code = functools.partial(_run_code, shell.run_code, self._image.assignments)
        shell.compile.cache = functools.partial(self._cache, shell.compile.cache)
        shell.transform_ast = functools.partial(self._transform, shell.transform_ast)
        shell._get_exc_info = functools.partial(without_wrappers, shell._get_exc_info)
        shell.kernel.getpass = self._image.secrets.recording(shell.kernel.getpass)
        shell.events.register("pre_execute", self._image.secrets.files.begin_cell)
        shell.events.register("post_execute", self._note_change)  # a widget's message triggers it too
        shell.events.register("pre_execute", self._has_begun_code.set)
        shell.events.register("post_run_cell", self._full_disk.after_cell)

    def progress(self) -> SavingReport | None:
        """Return what a crash would cost the running cell, or None. Any thread may call this."""
        cell = self._cell
        return None if cell is None or cell.session is None else cell.session.progress

    # Restoring

    def refuse_other_python(self) -> str | None:
        """If another Python has made the newest save, keep a copy of it, and return how to get it back."""
        folder = self._store.folder
        save = latest(folder)
        saved = newest_python(folder)
        running = sysconfig.get_python_version()
        if save is None or saved is None or saved == running:
            return None
        text = f"the variables {mismatch(saved, running)}, which cannot load them. The kernel is empty."
        if commands := history.commands(folder):
            text += f"\nTo load the earlier variables of Python {running}, run:{commands}"
        text += (
            f"\nThe save of Python {saved} is intact. To get it back, run `%lakeshore kernel stop`, and open "
            f"the notebook with a kernel of Python {saved} again."
        )
        if self._image.copy_save():
            text += f" If you have run cells in the meantime, then also run {history.command(save.saved_at)}."
        return text

    def restore(self) -> Save | None:
        """Load the newest usable save, and return it with all that is missing, or None if there is none."""
        with transient_pass(), silenced():
            found = self._read(is_strict=True) or self._read(is_strict=False)
            if found is None:
                self._image.keep_save()  # a later version of lakeshore may be able to load it
                return None
            head, parcel, damaged = found
            for newer in heads(self._store.folder):
                if newer.path > head.path:
                    newer.path.unlink()
            # The ``with`` blocks of a cell that does not resume would never end.
            position = facts_of(parcel).position
            aspects = [each for each in self._image.aspects if not (position and isinstance(each, Modes))]
            _, losses = self._image.load(parcel, aspects)
            for mode in GRADIENT_MODES.active() if position else ():
                mode.write(position.had_gradients)
        losses.values |= dict.fromkeys(damaged, "its file is damaged")
        self._image.moment = index_of(head).moment
        self._number = self._saved_number = head.save.cell
        return head.save._replace(missing=head.save.missing | self._image.missing(losses))

    def try_to_load(self) -> dict[str, str]:
        """Load the newest save as a test, and return what does not come back as it was."""
        with transient_pass(), silenced():
            parcel, _ = self._store.read(next(heads(self._store.folder)))
            _, losses = self._image.load(parcel, self._image.aspects)
        changed = {f"the objects of {each}": "another version is installed" for each in losses.packages}
        return self._image.missing(losses) | changed

    def _read(self, *, is_strict: bool) -> tuple[Head, Parcel, list[str]] | None:
        for head in islice(heads(self._store.folder), RECOVERY_SAVES):
            with contextlib.suppress(Damaged):
                parcel, damaged = self._store.read(head)
                facts_of(parcel)
                if not (damaged and is_strict):
                    return head, parcel, damaged
                del parcel  # two of them may not fit into the memory
        return None

    def objections_to(self, number: int, code: str, save: Save | None, *, has_crashed: bool) -> list[str]:
        """Return the reasons not to start an interrupted cell again on the result of `restore`."""
        with tolerating("examine the interrupted cell"), accesses.unobserved():
            remembered = CellRunner(self._store.folder, number, self._keeper).remembered()
            return list(objections(code, self._image.namespace, save, remembered, has_crashed=has_crashed))
        return ["Its effects could not be examined."]

    # Cells

    @contextlib.contextmanager
    def cell(self, plan: Plan, code: str, *, is_of_shell: bool) -> Iterator[None]:
        """Run a cell in the block. If it `resumes`, it loads the newest save in place of `restore`."""
        may_wait = self._budget.may_wait(was_queued=plan.was_queued, is_last=plan.is_last)
        cell = self._cell = _Cell(plan, may_wait, must_wait=is_of_shell and keeps_history())
        began = time.monotonic()
        self._is_changed |= self._pending_work() != self._pending
        was_saved = not self._is_changed
        try:
            cell.exits.enter_context(self._timeline.cell(plan.number, code))
            yield
        finally:
            with Interrupts() as interrupts, tolerating("finish the snapshots of a cell"):
                if plan.resumes and cell.session is None:  # the empty namespace must not replace the save
                    self._keeper.leave(cannot_resume="it ended before its snapshot was loaded")
                if not cell.has_begun:  # it has a syntax error, but an undo must not skip it
                    if cell.must_wait and not was_saved:
                        was_saved = self._save(lambda: interrupts.has_arrived)
                    self._timeline.begin(is_saved=was_saved)
                self._cell = None
                self._number = plan.number
                self._is_changed = True
                self._context = contextvars.copy_context()
                self._budget.note_cell(time.monotonic() - began)
                cell.exits.close()

    def explain_error(self) -> None:
        """Tell the user how to go on if the error of a cell has left the GPU unusable."""
        try:
            check_gpu()
        except Obstacle as obstacle:
            self._keeper.report_failed_save(str(obstacle))

    def _own_cell(self) -> _Cell | None:
        return self._cell if threading.current_thread() is threading.main_thread() else None

    def _cache(
        self, cache: Callable[..., str], code: str, number: int = 0, raw_code: str | None = None
    ) -> str:
        file = cache(code, number, raw_code)
        cell = self._own_cell()
        if cell is not None:
            self._image.shell_state.sources[file] = CellSource(text=code, number=number)
            cell.file = cell.file or file
        return file

    def _transform(self, transform: Callable[[ast.Module], ast.Module], node: ast.Module) -> ast.Module:
        """Return the tree to run. IPython calls this for a cell, and for the code within its magics."""
        tree = transform(node)
        cell = self._own_cell()
        if cell is None or cell.file is None:
            return tree
        with Interrupts() as interrupts, tolerating("prepare the snapshots of a cell"):
            if not cell.has_begun:
                cell.has_begun = True
                code = self._image.shell_state.sources[cell.file].text
                self._begin(cell, Source(cell.plan.number, code, cell.file, tree), interrupts)
            if cell.session is not None:
                tree = cell.session.flow.transform(tree)
        return ast.parse("raise KeyboardInterrupt") if interrupts.has_arrived else tree

    def _begin(self, cell: _Cell, source: Source, interrupts: Interrupts) -> None:
        kinds = set(map(type, ast.walk(source.tree)))
        has_loop = bool(kinds & {ast.For, ast.While}) or any(map(timed_magic, source.tree.body))
        has_points = has_loop or ast.Call in kinds
        is_saved = not self._is_changed
        if not (is_saved or cell.plan.resumes or self._timeline.is_in_undo):
            is_saved = self._save_before(cell, interrupts, has_points=has_points, has_loop=has_loop)
        self._timeline.begin(is_saved=is_saved)
        self._full_disk.before_cell()
        if has_points:
            session = CellSession(source, self._image, self._keeper)
            is_behind = self._number != self._saved_number
            cell.exits.enter_context(
                session.running(resumes=cell.plan.resumes, lacks_earlier_cells=is_behind)
            )
            cell.session = session

    def _save_before(self, cell: _Cell, interrupts: Interrupts, *, has_points: bool, has_loop: bool) -> bool:
        """Save the state before a cell if the cell can wait for that, and return whether that has worked."""
        if cell.must_wait:
            return self._save(lambda: interrupts.has_arrived)
        every = chosen_interval()
        seconds = 0.0
        if has_points or cell.plan.was_queued or every is not None:
            seconds = self._budget.allowance(every, was_queued=cell.plan.was_queued, has_loop=has_loop)
        deadline = time.monotonic() + seconds
        is_impatient = self._budget.patience(lambda: True) if cell.may_wait else lambda: True
        return bool(seconds or cell.may_wait) and self._save(
            lambda: interrupts.has_arrived or (is_impatient() and time.monotonic() > deadline)
        )

    # Between cells

    def _note_change(self) -> None:
        self._is_changed = True

    def _pending_work(self) -> set[object]:
        """Identify the threads, processes, tasks and timers, which may change variables before they end.

        A task that has run in the meantime waits for another future.
        """
        with accesses.unobserved():
            work = {(id(each), getattr(each, "_fut_waiter", None)) for each in self._image.activity.running()}
            return {*work, *(timer.when() for timer in attempt.timers())}

    def after_request(self) -> None:
        """Plan a save. The thread of a subshell may call this too."""
        self._loop.call_soon_threadsafe(self._plan)

    def _plan(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._keeper.clear_wanted()
        # A process that has neither restored nor run a cell may be about to resume one.
        if (self._is_changed or self._running or self._pending) and self._number:
            delay = self._budget.idle_seconds()
            if self._has_failed or self._number == self._saved_number:
                delay = max(delay, self._again_at - time.monotonic())
            self._timer = self._loop.call_later(delay, self._on_idle, context=self._context)

    def _on_idle(self) -> None:
        # The event loop also runs while a cell awaits, and for a moment after ``exit()``.
        if self._cell is None and not self._shell.exit_now:
            if not self._is_changed:  # a program that has ended is no longer a loss
                with accesses.unobserved():
                    self._is_changed = self._image.running() != self._running
                self._is_changed |= self._pending_work() != self._pending
                self._again_at = time.monotonic() + _AGAIN_SECONDS
            if self._is_changed and not self._keeper.is_wanted():
                is_impatient = self._budget.idle_patience(self._keeper.is_wanted)
                self._has_begun_code.clear()
                with Interrupts() as interrupts:  # the keeper aborts the cell that is waiting
                    self._save(
                        lambda: interrupts.has_arrived or self._has_begun_code.is_set() or is_impatient()
                    )
            self._plan()

    def save_last(self, gives_way: Callable[[], bool]) -> None:
        """Save the variables before the process ends, and wait until that has succeeded or failed."""
        if self._number and (self._is_changed or self._context is not None):
            context = contextvars.copy_context() if self._context is None else self._context.copy()
            context.run(self._save, gives_way)
        if self._saved_number == self._number:
            self._image.expect_exit()
        self._number = 0  # no save may follow, since the shutdown ends the kernel's programs
        self._plan()

    def _save_present(self) -> Head | None:
        """Save the present state, and return None if that fails. Anything may have changed a variable."""
        with Interrupts() as interrupts:
            self._save(lambda: interrupts.has_arrived)
        if interrupts.has_arrived:
            raise KeyboardInterrupt
        return None if self._has_failed else next(heads(self._store.folder))

    def _save(self, gives_way: Callable[[], bool]) -> bool:
        began = time.monotonic()
        self._pending = self._pending_work()
        self._is_changed = self._image.is_changing()
        self._has_failed = False
        save = None
        try:
            save = Attempt(self._store, gives_way).run(self._write)
        except Obstacle as obstacle:
            self._has_failed = True
            self._keeper.report_failed_save(self._image.secrets.redacted(str(obstacle)))
        seconds = time.monotonic() - began
        has_delayed = self._cell is not None and not self._cell.must_wait
        self._budget.note_save(seconds, is_complete=save is not None, has_delayed=has_delayed)
        self._again_at = time.monotonic() + max(_AGAIN_SECONDS, seconds / SHARE)
        if save is None:
            self._is_changed = True
        else:
            self._saved_number = save.cell
            self._keeper.report_save(save)
        return save is not None

    def _write(self) -> Save:
        image = self._image
        saved_at = time.time()
        image.activity.tolerate_running()
        packed = image.pack(image.aspects, {})
        self._running = {name: why for name, why in packed.losses.others.items() if why == STILL_RUNNING}
        for library in trackers.connected():
            packed.losses.others[f"the connection of {library}"] = "it ends with its process"
        if attempt.timers():
            packed.losses.others[attempt.TIMER] = "it was still pending"
        index_name = image.put(packed, image.aspects)
        self._timeline.note_ties(packed)
        save = Save(self._number, None, saved_at, image.missing(packed.losses))
        self._store.commit(save, index_name)
        return save


def _run_code(
    run_code: Callable[..., Any], assignments: Assignments, code_obj: CodeType, *args: Any, **kwargs: Any
) -> Any:
    """Record the user's new modules before a statement can change them."""
    with tolerating("record the imported modules"):
        module_origins.record_new()
    return assignments.recording(code_obj, run_code(code_obj, *args, **kwargs))


class FullDisk:
    """Looks at the disk of the saves before and after each cell. A program that fails raises no error."""

    def __init__(self, store: Store, note: Callable[[str], None]) -> None:
        self._store = store
        self._note = note
        self._free_bytes = 0  # before the cell

    def before_cell(self) -> None:
        """Make room before the cell's code can write."""
        with contextlib.suppress(OSError), accesses.unobserved():  # nothing may have been saved yet
            self._store.make_way_for_cell()
            self._free_bytes = free_bytes(self._store.folder)

    def after_cell(self, result: Any) -> None:
        """Handle IPython's event ``post_run_cell``."""
        error = getattr(result, "error_in_exec", None)
        with contextlib.suppress(OSError), accesses.unobserved():
            text = "".join(traceback.format_exception(error, limit=0)) if error else ""
            # A quota does not show in the free space. With plenty of that, another disk must be the full one.
            is_over_quota = _NO_QUOTA.search(text) and _is_on_disk_of(self._store.folder, error)
            lacks_space = _NO_SPACE.search(text) and self._store.history.is_short_of_space()
            has_filled_disk = free_bytes(self._store.folder) < min(_FULL_BYTES, self._free_bytes / 2)
            if is_over_quota or lacks_space or has_filled_disk:
                self._explain()

    def _explain(self) -> None:
        folder = KernelFolder(self._store.folder.parent)
        before = bytes_in(folder.saves_parent)
        self._store.give_up_history()
        after = bytes_in(folder.saves_parent)
        retry = ""
        if before > after + HARMLESS_BYTES:
            retry = f" Deleting the older saves has freed {size(before - after)}, so the cell may work now."
        self._note(
            f"the disk or the quota is used up, and the saves of this kernel take {size(after)} of it, in "
            f"{folder.saves_parent.resolve()}.{retry} To free that space, delete any incomplete file, and "
            "then `del` the large variables that you do not need. `lakeshore kernel list` shows the saves of "
            "all kernels, and `lakeshore kernel remove` deletes a kernel with its variables."
        )


def _is_on_disk_of(saves: Path, error: BaseException | None) -> bool:
    """Return whether a write has failed on the disk of the saves. Few such errors name their file."""
    file = getattr(error, "filename", None)
    folder = Path(file).parent if type(file) is str else Path()
    return folder.stat().st_dev == saves.stat().st_dev
