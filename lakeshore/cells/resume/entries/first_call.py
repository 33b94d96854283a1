"""`FirstCall`: make a library's call, and give the user's code within it save points."""

from __future__ import annotations

import contextlib
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import takewhile
from pathlib import Path
from types import CodeType, FrameType, FunctionType
from typing import Any, Final, NoReturn, Protocol

from lakeshore.cells.resume.bodies import Site
from lakeshore.cells.resume.entries import runners, set_up, wrapped
from lakeshore.cells.resume.entries.budget import Budget
from lakeshore.cells.resume.entries.library_state import LibraryState
from lakeshore.cells.resume.entries.passage import Arrival, Passage
from lakeshore.cells.resume.entries.process_state import ProcessState
from lakeshore.cells.resume.entries.prologues import Prologues
from lakeshore.cells.resume.entries.records import Entry, LibraryCall
from lakeshore.cells.resume.flow import Flow
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.scripts import Script
from lakeshore.tracking import accesses
from lakeshore.worker.os_process import process_token

_UNCHECKED: Final = Arrival(b"", [], [], LibraryState(()))


class Session(Protocol):
    """The part of `lakeshore.cells.resume.session.Session` that entries need."""

    def name_obstacle_at(self, depth: int, obstacle: str) -> None:
        """Say why a call within `depth` loops cannot be saved."""
        ...

    def start_again(self, reason: str) -> NoReturn:
        """End this process, and let the next attempt start at the first line."""
        ...


@dataclass(frozen=True, slots=True)
class Attempt:
    """The attempt that makes the calls. It must be created in the cell's thread."""

    flow: Flow
    session: Session
    thread: int = field(default_factory=threading.get_ident)
    process: object = field(default_factory=process_token)

    def is_here(self) -> bool:
        """Return whether this is the cell's own thread and process."""
        return threading.get_ident() == self.thread and process_token() == self.process


class FirstCall:
    """One call of a library. While the user's code runs within it, it is in the slot of its statement."""

    def __init__(self, attempt: Attempt, site: Site, call: LibraryCall, budget: Budget) -> None:
        self._attempt = attempt
        self._flow = attempt.flow
        self._site = site
        self._call = call
        self._budget = budget
        self._started_at = time.time()
        self._wrapping = wrapped.wrapping_of(call.function, call.arguments, self._flow.is_users)
        self._is_checked = not call.runs_script and self._wrapping.repeatable is None
        self._until_entry = contextlib.ExitStack()
        self._while_needed = contextlib.ExitStack()
        self._entry: Entry | None = None
        self._arrival = _UNCHECKED
        self._name = ""

    def run(self) -> Any:
        """Make the call, and return its result."""
        __tracebackhide__ = True
        with self._lasting() as stack:
            try:
                with self._budget.spending():
                    self._prepare(stack, is_repeated=False)
            except Exception:  # noqa: BLE001 - the call itself must still work
                stack.close()
                self._budget.is_refused = True
            return self._call.function(*self._call.args, **self._call.kwargs)

    @contextlib.contextmanager
    def _lasting(self) -> Iterator[contextlib.ExitStack]:
        """Provide a stack for the whole call. This object is in a cycle, so it then drops the arguments."""
        try:
            with self._while_needed, self._until_entry, contextlib.ExitStack() as stack:
                yield stack
        finally:
            vars(self).clear()

    def _prepare(self, stack: contextlib.ExitStack, *, is_repeated: bool) -> None:
        """Start to observe the call. `stack` lasts until its end."""
        is_here = self._attempt.is_here
        self._before = ProcessState.read()
        self._passage = Passage(self._wrapping.layers, self._call.arguments)
        if self._is_checked:
            self._while_needed.enter_context(self._passage.watching(is_here))
        if self._wrapping.repeatable is not None:
            self._until_entry.enter_context(self._wrapping.repeatable(self._started_at, is_repeated))
        if self._call.runs_script:
            stack.enter_context(runners.intercepted(self._run_script, is_here))
            return
        self._prologues = Prologues(self._wrapping.functions, self, is_here)
        stack.callback(self._prologues.remove)
        self._prologues.install()

    def enter(
        self, function: FunctionType, frame: FrameType, arguments: list[Any]
    ) -> Callable[..., Any] | None:
        """Return a copy of a function that the library starts, or None if it cannot be saved there."""
        self._until_entry.close()
        copy = self._flow.copy_of(self._site, function, may_yield=False)
        self._name = f"`{function.__name__}`"
        if copy is None:
            self._budget.is_refused |= len(self._wrapping.functions) == 1
            return None
        return copy if self._arrive(frame, arguments) else None

    def _arrive(self, frame: FrameType, arguments: list[Any]) -> bool:
        """Fill the statement's slot and return True, unless the way to this frame cannot be repeated."""
        try:
            with self._budget.spending():
                arrival = self._examine(frame, arguments)
                before = self._before.unlike(ProcessState.read())
                before.check_storable()
        except Exception as error:  # noqa: BLE001 - the library's objects may raise anything
            why = str(error) if isinstance(error, Obstacle) else f"examining it raised {type(error).__name__}"
            self._budget.is_refused = True
            self._attempt.session.name_obstacle_at(self._site.point.place.depth, self._refusal(why))
            return False
        changed = self._passage.changed()
        self._fill(
            Entry(self._call, self._started_at, before, changed, arrival.digest, arrival.given), arrival
        )
        return True

    def _examine(self, frame: FrameType, arguments: list[Any]) -> Arrival:
        if not self._is_checked:
            return _UNCHECKED
        outer = (each for each, _ in traceback.walk_stack(frame.f_back))
        frames = list(takewhile(lambda each: not runners.is_ours(each), outer))
        arrival = self._passage.arrive(frames, arguments)
        if not self._prologues.has_functions:
            self._while_needed.close()
        return arrival

    def _fill(self, entry: Entry, arrival: Arrival) -> None:
        self._entry = entry
        self._arrival = arrival
        self._flow.held[self._site.entry_key] = self

    def _refusal(self, why: str) -> str:
        return (
            f"{self._name} cannot be saved while it runs, because its decorator or launcher cannot safely "
            f"run twice: {why}. Call the undecorated function directly, or use `run.checkpoint`"
        )

    def saved(self) -> Entry:
        """Return what a snapshot needs, or raise `Obstacle`. `lakeshore.cells.resume.position` calls this."""
        assert self._entry is not None
        is_collecting = not all(each.contents.is_in(each.obj) for each in self._arrival.private)
        # An inner call may have changed the same library, and is repeated too.
        *_, innermost = (each for each in self._flow.held.values() if issubclass(type(each), FirstCall))
        if is_collecting or (innermost is self and self._arrival.library.has_changed()):
            raise Obstacle(self._refusal("it collects something while the function runs"))
        before = self._entry.before
        if self._before.folder != Path.cwd():
            before = before._replace(folder=self._before.folder)
        if self._before.arguments == sys.argv:
            return replace(self._entry, before=before, arguments=None)
        before = before._replace(arguments=self._before.arguments)
        return replace(self._entry, before=before, arguments=list(sys.argv))

    def leave(self) -> None:
        """Learn that the user's code has ended."""
        self._flow.held.pop(self._site.entry_key, None)
        self._entry = None
        self._arrival = _UNCHECKED

    def _run_script(self, code: CodeType, names: dict[str, Any], frame: FrameType) -> None:
        __tracebackhide__ = True
        with accesses.unobserved():
            script = Script.of(code, names, self._flow.namespace)
        saving = None if script is None else self._code_of(script)
        self._name = f"`{Path(code.co_filename).name}`"
        if script is None or saving is None or not self._arrive(frame, []):
            exec(code, names)  # noqa: S102 - the user's script
            return
        self._execute(script, saving)

    def _code_of(self, script: Script) -> CodeType | None:
        return self._flow.code_of(self._site, script, set_up.contexts_for(script))

    def _execute(self, script: Script, code: CodeType) -> None:
        __tracebackhide__ = True
        try:
            with script.active():
                exec(code, script.names)  # noqa: S102 - the user's script
        finally:
            self.leave()
