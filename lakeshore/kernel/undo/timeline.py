"""`Timeline`: link each state of the variables to the one before its cell, and return to such a state."""

from __future__ import annotations

import contextlib
import functools
import math
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from IPython.core.error import UsageError

from lakeshore import settings
from lakeshore.base.patching import replaced, tolerating
from lakeshore.base.text import first_line, some
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.kernel.saving.head import Head
from lakeshore.kernel.saving.history import MOST_STATES, State
from lakeshore.kernel.saving.image import Image, Packed, check_gpu, subject_of
from lakeshore.kernel.saving.index import Damaged, Moment, index_of
from lakeshore.kernel.saving.pythons import check_python
from lakeshore.kernel.undo.command import Command, command_in
from lakeshore.kernel.undo.replacing import Replacement, Ties, missing_without_graphs, ties_in
from lakeshore.tracking import accesses

_WITHOUT_EFFECT: Final = re.compile(
    r"|#.*|%load_ext\s+lakeshore|%lakeshore\s+(un\w*|kernel|help|history|restore)\b.*"
)
_HISTORY: Final = (
    "`%lakeshore kernel history` lists the kept states, and `%lakeshore kernel restore N` loads one."
)
_LISTED: Final = 12
_MOST_HELD: Final = 5000
"""How many objects of each unsaved value a save examines, unless an undo is waiting for that save."""


class Timeline:
    """Maintains `Image.moment`. `save` returns a save of the present state, or None if that has failed."""

    def __init__(self, shell: Any, image: Image, save: Callable[[], Head | None]) -> None:
        self._shell = shell
        self._image = image
        self._history = image.store.history
        self._save = save
        self._next: Moment | None = None
        self.is_in_undo = False  # an undo makes its own save
        self._ties = Ties({}, {})  # those of the latest save
        self._sharers: dict[Moment | None, dict[int, set[str]]] = {}  # unsaved objects end with their process

    def note_ties(self, packed: Packed) -> None:
        """Record what a save of the present state shares with unsaved objects."""
        is_for_undo = self._history.needed is not None
        with contextlib.nullcontext() if is_for_undo else tolerating("examine the unsaved objects"):
            self._ties = ties_in(packed, self._image, math.inf if is_for_undo else _MOST_HELD)
            latest = self._image.moment, self._ties.sharers
            self._sharers = dict([*self._sharers.items(), latest][-MOST_STATES:])

    @contextlib.contextmanager
    def cell(self, number: int, code: str) -> Iterator[None]:
        """Run a cell in the block. A refused or mistyped undo does not count as the last cell."""
        lines = [line.strip() for line in self._image.secrets.redacted(code).splitlines()]
        title = next((line for line in lines if line and not line.startswith("#")), "")
        moment = Moment(number, self._shell.execution_count, first_line(title, 60), None)
        self._next = None if all(map(_WITHOUT_EFFECT.fullmatch, lines)) else moment
        try:
            settings.history_bytes()
        except ValueError as error:
            self._image.note(f"{error} Until you correct it, only the free disk space limits the history.")
        command = command_in(code)
        self.is_in_undo = command is not None and command.is_undo
        with contextlib.ExitStack() as stack:
            if command is not None:
                run_magic = functools.partial(self._run_magic, self._shell.run_line_magic, command, moment)
                stack.enter_context(replaced(self._shell, run_line_magic=run_magic))
            yield

    def begin(self, *, is_saved: bool) -> None:
        """Note that the code of the cell starts, and whether the state before it `is_saved`."""
        last = self._image.moment
        if self._next is not None:
            self._image.moment = self._next._replace(before=last.number if last and is_saved else None)

    def _run_magic(
        self, usual: Callable[[str, str], Any], command: Command, moment: Moment, name: str, line: str
    ) -> None:
        if name != "lakeshore":
            usual(name, line)
        elif not command.is_of_history:  # the relay has brought the variables of another kernel
            self._image.moment = moment
        else:
            try:
                with accesses.unobserved():
                    check_gpu()
                    self._return_to(self._state_for(command), command, moment)
            except (Damaged, Obstacle) as error:
                raise UsageError(f"the earlier variables cannot be loaded: {error}.") from None
            finally:
                self._history.needed = None

    def _state_for(self, command: Command) -> State:
        states = {state.moment: state for state in self._history.states() if state.moment is not None}
        last = self._image.moment
        before = last.before if last and command.is_undo else None
        for moment, state in states.items():
            if moment.number == before or moment.execution_count == command.execution_count:
                return state
        if not command.is_undo:
            raise _refusal(f"the variables after cell [{command.execution_count}] are not kept. {_HISTORY}")
        if last is None:
            raise _refusal("there is no cell to undo. After a restart, use `%lakeshore kernel restore`.")
        if before is None and command_in(last.title):
            raise _refusal(
                "the history starts with a transfer. To reverse that, run `%lakeshore kernel restore`."
            )
        fate = "were not saved" if before is None else "have been deleted to save disk space"
        raise _refusal(f"the variables from just before {last} {fate}. {_HISTORY}")

    def _return_to(self, state: State, command: Command, moment: Moment) -> None:
        earlier = state.moment
        assert earlier is not None
        check_python(state.head, index_of(state.head))  # even a forced load must not begin
        opening = f"undid {self._image.moment}. The" if command.is_undo else "the"
        self._history.needed = state.head.path
        present = self._save()
        last = None if present is None else self._image.moment
        moment = moment._replace(before=None if last is None else last.number)
        replacement = Replacement(self._image, self._shell, state.head, present)
        again = "undo" if command.is_undo else f"kernel restore {command.execution_count}"
        advice = f"To go on anyway, run `%lakeshore {again} --force`."
        detached = sorted(set(replacement.detached(self._ties, self._sharers.get(earlier, {}))))
        losses = [] if command.is_forced else [*dict.fromkeys(replacement.losses()), *detached]
        if losses:
            advice += " Then create again whatever would keep an old object." * bool(detached)
            raise _refusal(f"this would lose:{_listed(losses)}{advice}")
        if command.is_forced:  # even an interrupted load has then changed the variables
            self._image.moment = moment
        failures = replacement.load(is_forced=command.is_forced)
        if failures:
            raise _refusal(f"these fail to load:{_listed(map(': '.join, failures.items()))}{advice}")
        self._image.moment = moment
        if command.is_undo:  # the next one goes further back
            same_as = earlier.same_as or earlier.execution_count
            self._image.moment = moment._replace(title=earlier.title, before=earlier.before, same_as=same_as)
        sys.stdout.write(f"lakeshore: {opening} variables are as they were after {earlier}.\n")
        sys.stdout.write("".join(f"{line}\n" for line in _report(state, replacement, last)))
        sys.stdout.write("".join(f"Lost: {each}.\n" for each in detached))


def _refusal(reason: str) -> UsageError:
    return UsageError(f"nothing has changed, because {reason}")


def _listed(items: Iterable[str]) -> str:
    return "".join(f"\n  {item}" for item in items) + "\n"


def _report(state: State, replacement: Replacement, last: Moment | None) -> Iterator[str]:
    for heading, names in (
        ("Restored", replacement.restored),
        ("Removed", replacement.removed),
        (
            "Not undone, because their files have changed",
            list(filter(None, map(subject_of, replacement.outdated))),
        ),
        ("Not undone, because they were not saved", list(missing_without_graphs(state.head))),
    ):
        if names:
            yield f"{heading}: {some(names, _LISTED)}."
    if not (replacement.restored or replacement.removed or replacement.outdated):
        yield "No saved variable was different. Each `%lakeshore undo` goes back by one more cell."
    yield "Changes to files, the working directory and environment variables are not undone."
    if last is not None:
        yield f"To reverse this, run `%lakeshore kernel restore {last.execution_count}`."
