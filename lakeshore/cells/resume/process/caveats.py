"""Name what a resumed cell lacks, where it is unlikely to matter and refusing would cost all snapshots."""

from __future__ import annotations

import re
import sys
import time
import traceback
from collections.abc import Iterator, Sequence
from types import ModuleType
from typing import Any, Final, TypedDict

from lakeshore.analysis import bytecode
from lakeshore.analysis.code_objects import is_top_level
from lakeshore.analysis.modules import is_own
from lakeshore.analysis.primitives import ATOMS, PLAIN_TYPES
from lakeshore.analysis.side_effects import BareCall
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.base.integrations.registry import facts_of
from lakeshore.base.text import duration, some
from lakeshore.cells import scripts
from lakeshore.cells.resume.aspects import Aspect, Session
from lakeshore.cells.resume.features import SUPPORT
from lakeshore.cells.resume.process.addresses import address_of
from lakeshore.cells.resume.process.user_code import Code, UserCode, home_of, ignoring_errors, is_users
from lakeshore.cells.set_up.record import current

_WITHOUT_LOST_STATE: Final = (
    # They show or write something, wait, or free memory.
    "builtins.", "os.", "posix.", "nt.", "sys.", "shutil.", "pathlib.", "subprocess.", "time.", "gc.",
    "json.", "pickle.", "pprint.", "urllib.", "asyncio.", "IPython.", "joblib.", "lakeshore.", "dotenv.",
    # A snapshot has their state.
    "random.", "logging.", "warnings.", "signal.signal",
)  # fmt: skip
"""The beginnings of the names of functions whose calls need not be repeated. Integrations add their own."""
_SETS_UP: Final = re.compile(r"seed|^set|config|register|enable|disable|patch", re.IGNORECASE)
_CLOCKS: Final = frozenset({"perf_counter", "perf_counter_ns", "monotonic", "monotonic_ns", "default_timer"})
_ALL_CLOCKS: Final = _CLOCKS | {"time", "time_ns", "now", "utcnow"}
_PROCESS_CLOCKS: Final = frozenset({"process_time", "process_time_ns", "thread_time", "thread_time_ns"})
_SAME_CLOCK_SECONDS: Final = 2.0


class _Facts(TypedDict):
    """What to say when the cell resumes.

    Attributes
    ----------
    timed_at : float or None
        The time of the snapshot, if the cell reads any clock.
    clock_origin : float or None
        The time at which the monotonic clock was 0, if the cell reads that clock.
    """

    notes: list[str]
    timed_at: float | None
    clock_origin: float | None


class Caveats(Aspect):
    """Calls that set up a library, readings of clocks, and boosters."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._has_booster = False

    def check(self, objects: Sequence[Any]) -> None:
        """Look for boosters, whose pickles have their trees, but not their random state."""
        boosters = registry.classes_with(Role.BOOSTER)
        self._has_booster = bool(boosters) and any(issubclass(type(obj), boosters) for obj in objects)

    def facts(self) -> _Facts:
        """Return what may differ in another process."""
        code = UserCode.of_cell(self.session)
        notes = []
        calls = list(dict.fromkeys(self._skipped_calls(code)))
        if calls:
            notes.append(
                f"the resumed cell did not call {some(calls)} again. If the cell had made such a call, any "
                "state that a library keeps for it is missing"
            )
        if self._has_booster and not code.identifiers.isdisjoint({"update", "boost"}):
            notes.append("a booster was restored without its random state, so its further rounds may differ")
        for support in SUPPORT.active():
            with ignoring_errors():
                if note := support.caveat():
                    notes.append(note)
        if not _PROCESS_CLOCKS.isdisjoint(code.identifiers):
            notes.append("the cell resumed in a new process, so its measurements of CPU time are wrong")
        return _Facts(
            notes=notes,
            timed_at=time.time() if _reads_clock(code) else None,
            clock_origin=None if _CLOCKS.isdisjoint(code.identifiers) else _clock_origin(),
        )

    def _skipped_calls(self, code: UserCode) -> Iterator[str]:
        """Yield the calls that may have changed a library's own state, since they change no variable."""
        for each in code.codes:
            line = _running_line(each) if is_top_level(each.code) else sys.maxsize
            for call in each.effects.calls:
                is_ahead = call.line >= line
                if not is_ahead and _may_set_up_library(call, each):
                    yield f"`{call.function}`"

    def prepare(self, facts: _Facts) -> None:
        """Warn the user."""
        for note in facts["notes"]:
            self.session.note(note)
        if facts["timed_at"] is not None:
            pause = duration(time.time() - facts["timed_at"])
            self.session.remark(f"the cell's own timers and deadlines also count the {pause} since then")
        origin = facts["clock_origin"]
        if origin is not None and abs(origin - _clock_origin()) > _SAME_CLOCK_SECONDS:
            self.session.note(
                "the cell resumed on another machine or after a reboot, so the durations that it has started "
                "to measure with `perf_counter` or `monotonic` are wrong. `time.time` is not affected"
            )


def _reads_clock(code: UserCode) -> bool:
    for each in code.codes:
        for read in bytecode.dotted_reads(each.code):
            is_module = read == ("time",) and each.names.get("time") is time
            if read[-1] in _ALL_CLOCKS and not is_module:
                return True
    return False


def _clock_origin() -> float:
    return time.time() - time.monotonic()


def _running_line(code: Code) -> int:
    """Return the line that runs in the top level of a script, or else in the cell or its magic."""
    files = [script.file for script in scripts.running]
    for frame, line in traceback.walk_stack(sys._getframe()):
        file = frame.f_code.co_filename
        is_same = file == code.code.co_filename or not {file, code.code.co_filename}.intersection(files)
        if frame.f_globals is code.names and is_top_level(frame.f_code) and is_same:
            return line or sys.maxsize
    return sys.maxsize


def _may_set_up_library(call: BareCall, code: Code) -> bool:
    with ignoring_errors():
        name = _library_function(call, code)
        if name is None or name.startswith(_WITHOUT_LOST_STATE):
            return False
        if name.startswith("runpy.") and scripts.running:  # the resumed cell enters that script again
            return False
        facts = facts_of(registry.package_of(name))
        if re.match(facts.carried_calls, name) or re.match(facts.resumable_calls, name):
            return False
        if any(str(each.subject) == name for each in current.calls):  # the snapshot repeats it
            return False
        if _SETS_UP.search(name.rpartition(".")[2]):
            return True
        # Any other call with a model or an array acts on that object. A local variable may be one.
        return not any(each.is_local or _is_data(code.variable(each)) for each in call.arguments)
    return False


def _library_function(call: BareCall, code: Code) -> str | None:
    """Return the full name of the library's function that is called, or None for any other callable."""
    start = code.variable(call.function)
    address = address_of(call.function, code)
    if address is not None and call.function.attributes:
        is_saved = is_own(sys.modules.get(address.module)) or type(address.parent.follow()) in PLAIN_TYPES
        return None if is_saved else str(address)
    if call.function.attributes or not callable(start) or is_users(start):
        return None
    # It was imported by name. Its module may be a private one of its library.
    module = getattr(start, "__module__", None) or home_of(getattr(start, "__self__", start))
    return f"{module}.{start.__name__}"


def _is_data(value: object) -> bool:
    kind = type(value)
    is_code = issubclass(kind, (type, ModuleType)) or hasattr(kind, "__get__") or kind is type(len)
    return kind not in ATOMS and not is_code
