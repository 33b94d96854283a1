"""`Waiting`: follow the program for which a cell waits, so that the next allocation can start it again.

Such a cell reaches no save point. A signal therefore saves it from within the wait, as if the statement had
not begun. That is only true if the statement has done nothing but start the program.
"""

from __future__ import annotations

import ast
import contextlib
import linecache
import os
import re
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, Final, Protocol, cast

from lakeshore import settings
from lakeshore.analysis import bytecode
from lakeshore.analysis.modules import is_users_module
from lakeshore.analysis.scopes import COMPREHENSIONS
from lakeshore.analysis.syntax import called_name
from lakeshore.base.integrations.imports import patched
from lakeshore.base.patching import Patches
from lakeshore.base.posix import handling_signals
from lakeshore.cells.request import Cell
from lakeshore.cells.resume.aspects import Session
from lakeshore.cells.resume.bodies import Point
from lakeshore.cells.resume.files import paths
from lakeshore.cells.resume.files.contents import FileContents, changed_since, may_write_database
from lakeshore.cells.resume.files.rollback import Output
from lakeshore.cells.resume.flow import Flow
from lakeshore.cells.resume.process.user_code import Code, UserCode, codes_of_cell
from lakeshore.cells.resume.session import BEGAN
from lakeshore.kernel.process.termination import terminate_at_time_limit
from lakeshore.kernel.saving.head import Save
from lakeshore.tracking import accesses
from lakeshore.tracking.outside import RUNS_PROGRAM, Outside
from lakeshore.worker.patches.wrappers import around
from lakeshore.worker.sigterm_effects import SIGNAL_WAIT, watch

_UNSAVED: Final = "the progress of a program cannot be saved, so it must write its own checkpoints"
_STARTS: Final = re.compile(r"system|get(status)?output|run(_\w+_magic)?|(check_)?call|check_output|[Pp]open")
_WITHOUT_EFFECT: Final = re.compile(
    r"get_ipython|print|open|str|int|float|len|dict|Path|resolve|getenv|copy|format|join|quote|split(lines)?"
    r"|strip|(de|en)code|loads|append|wait|communicate|check_returncode"
)
"""The calls that build a command, or that only run once the program has ended."""
_WAITS: Final = re.compile(r"\.(wait|communicate)\(|(?<!sys)\.std(out|err)\b")
_BLOCKING: Final = ("subprocess", "selectors", "threading", "pexpect.utils")
"""The modules in which a cell waits. Elsewhere it may hold a lock, such as that of its output."""
TRAINING: Final = "checkpoint"
"""The key under which a cell remembers the state of its training call."""
AWAITED: Final = "awaited since"
FINISHED: Final = "has finished a program"
"""The keys for the start of a program that it waits for, and for the end of one since its snapshot."""
TOUCHED: Final = "touched"
_MOST_TOUCHED: Final = 100
_RUNS_JOB: Final = re.compile(r"""get_ipython\(\)\.run_cell_magic\('lakeshore', ['"]run\b(?!.*--fresh)""")


class _CellSession(Session, Protocol):
    flow: Flow

    def has_unsaved_work(self) -> bool: ...

    def is_due_in_wait(self, seconds: float) -> bool: ...

    def save_in_wait(self, point: Point, *, can_repeat: bool) -> None: ...


@dataclass(slots=True)
class Program:
    """A running program. `call` is the `id` of the user's frame, and the instruction that has started it."""

    point: Point
    call: tuple[int, int]
    is_alone: bool
    started_at: float
    is_awaited: bool = False
    is_saved: bool = False


class Waiting:
    """Records which programs a cell has finished since its snapshot, and asks for snapshots."""

    def __init__(self, session: _CellSession) -> None:
        self._session = session
        self._outside = Outside(lambda _: self._on_start())
        self._program: Program | None = None

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Follow the cell that runs in the block."""
        with (
            handling_signals(self._on_signal, signal.SIGURG),  # by default, this signal is ignored
            accesses.watching_events(self._on_event, {*accesses.COMMANDS, accesses.COMMAND_ENDED}),
            reading_to_the_end(),
        ):
            yield

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == accesses.COMMAND_ENDED:
            self._on_end()
        elif event == "subprocess.Popen" and _is_in("ScriptMagics.shebang"):  # `%%bash` has its own thread
            self._on_start()
        elif event != "os.posix_spawn" or not _is_in("Popen.__init__"):  # the same program has two events
            self._outside.on_event(event, arguments)

    def _on_start(self) -> None:
        session = self._session
        frame = _users_frame()
        point = session.flow.running_point(frame)
        if point is None or self._program or not (_is_main() or _is_in("ScriptMagics.shebang")):
            session.sink.remember({FINISHED: True})  # the end of one of several programs cannot be told
        session.sink.remember({RUNS_PROGRAM: True})
        if point is None:
            return
        is_alone = session.flow.frames(frame)[point.body] is frame and _only_starts(point.place.statement)
        self._program = Program(point, (id(frame), frame.f_lasti), is_alone, time.time())
        # Later statements wait for the result of `Popen`, so this is the last moment that can be restored.
        is_direct = _is_in("Popen.__init__") and not _is_in("run", "call", "process_handler")
        if is_alone and is_direct and settings.allocation() and session.has_unsaved_work():
            self._save(self._program)

    def _on_end(self) -> None:
        program = self._program
        if program is None or not _is_main():
            return
        self._program = None
        self._session.expect_obstacle(None)
        may_be_killed = watch.is_suspected() or time.time() > program.started_at + SIGNAL_WAIT
        if may_be_killed and watch.is_affected():
            self._save(program)
            self._session.sink.leave()
        self._session.sink.remember({FINISHED: True})

    def tick(self) -> None:
        """Look at the cell from another thread."""
        program = self._program
        if program is None:
            return
        frame = _users_frame()
        line = linecache.getline(frame.f_code.co_filename, frame.f_lineno)
        if (id(frame), frame.f_lasti) != program.call and not _WAITS.search(line):
            return
        self._session.expect_obstacle(_UNSAVED)
        if not program.is_awaited:
            program.is_awaited = True
            self._session.sink.remember({AWAITED: program.started_at})
        if not program.is_saved and self._session.is_due_in_wait(time.time() - program.started_at):
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGURG)
        elif self._session.is_stopping():
            terminate_at_time_limit()

    def _on_signal(self, number: int, frame: Any) -> None:
        if self._program and (frame.f_globals.get("__name__") in _BLOCKING or frame is _users_frame()):
            self._save(self._program)

    def _save(self, program: Program) -> None:
        if not program.is_saved:
            program.is_saved = True
            frame = _users_frame()
            can_repeat = program.is_alone and (id(frame), frame.f_lasti) == program.call
            self._session.save_in_wait(program.point, can_repeat=can_repeat)


def _is_main() -> bool:
    return threading.current_thread() is threading.main_thread()


def _frames() -> Iterator[FrameType]:
    """Yield the frames of the main thread from the inside, up to the first one of the user's code."""
    for frame, _ in traceback.walk_stack(sys._current_frames()[threading.main_thread().ident or 0]):
        yield frame
        if is_users_module(frame.f_globals.get("__name__")):
            return


def _users_frame() -> FrameType:
    return list(_frames())[-1]


def _is_in(*functions: str) -> bool:
    """Return whether the user's code is within its call of one of these functions."""
    return any(frame.f_code.co_qualname in functions for frame in list(_frames())[:-1])


def _only_starts(statement: ast.stmt) -> bool:
    """Return whether a statement starts one program, and changes nothing before, as ``todo.pop()`` would."""
    heads = getattr(statement, "items", [statement.test if isinstance(statement, ast.If) else statement])
    nodes = [node for head in heads for node in ast.walk(head)]
    if any(isinstance(node, (ast.NamedExpr, ast.For, ast.While, *COMPREHENSIONS)) for node in nodes):
        return False
    # A program uses up its input, and IPython evaluates the braces in a command.
    if any(re.search(r"stdin=(?!\S*DEVNULL)|\{[^}]*\w\(", ast.unparse(head)) for head in heads):
        return False
    names = [called_name(node) for node in nodes if isinstance(node, ast.Call)]
    others = [name for name in names if not _WITHOUT_EFFECT.fullmatch(name)]
    return len(others) == 1 and bool(_STARTS.fullmatch(others[0]))


# `Waiting` saves from within pexpect's ``select``, which then times out without another look at the terminal.
# If the program has ended meanwhile, ``spawn.read_nonblocking`` reports the end and leaves its output unread.
def reading_to_the_end() -> AbstractContextManager[None]:
    """In the block, pexpect reads once more before it reports the end of a program's output."""
    return patched({"pexpect.pty_spawn": _patch_pexpect})


def _patch_pexpect(patches: Patches, module: ModuleType) -> None:
    def read_again(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        try:
            return original(*args, **kwargs)
        except module.EOF:
            return original(*args, **kwargs)

    patches.add(lambda: module.spawn, "read_nonblocking", around(read_again))


class KernelFiles(FileContents):
    """Until the first snapshot, it only records which files Python is about to change."""

    def __init__(self, session: Session, folder: Path) -> None:
        super().__init__(session)
        self._folder = folder
        self._touched: set[str] = set()

    @property
    def _attempt(self) -> int:
        return self._started_ns

    @property
    def _backups(self) -> Path:
        return self._folder / "backups"

    def start(self) -> None:
        """Begin to record, and let the cell create its empty directories again."""
        self._observer.before_change = self._remember_version
        versions = _versions_in(self.session.sink.remembered())
        self._remains.leftovers |= {
            path for path in versions if not versions[path] and paths.version_of(path)
        }
        self._allow_leftovers()

    def _outputs(self) -> dict[str, Output]:
        # A running program may change any of them, and will want to find them as it has left them.
        return {} if self.session.is_in_wait else super()._outputs()

    def _remember_version(self, path: str) -> None:
        if path not in self._touched and len(self._touched) < _MOST_TOUCHED:
            self._touched.add(path)
            self.session.sink.remember({TOUCHED: os.fsencode(path), "version": paths.version_of(path)})


def objections(
    source: str, namespace: dict[str, Any], save: Save | None, remembered: list[Any], *, has_crashed: bool
) -> Iterator[str]:
    """Yield the reasons not to start a cell again, given the restored variables and its records."""
    own = list(codes_of_cell(source))
    code = UserCode([Code(each, namespace) for each in own])
    texts = {text for each in code.codes for text in bytecode.string_literals(each.code)}
    needed = {name for each in code.codes for name in bytecode.globals_read(each.code)}
    for uses in map(bytecode.global_uses, own):
        needed -= uses.assigned - uses.now
    needed |= {f"os.environ[{text!r}]" for text in texts}
    for subject in save.missing if save else ():
        if subject.removeprefix("a part of ") in needed:
            yield f"It needs {subject}, so first run the cell that defines that."

    facts = {key: value for each in remembered for key, value in each.items()}
    if facts.get(TRAINING) or attaches_to_job(source):  # its work continues
        return
    versions = _versions_in(remembered)
    changed = {path for path, before in versions.items() if _has_other_data(path, before)}
    since = facts.get(BEGAN, save and save.saved_at)  # a cell without calls and loops has no records
    cell = cast("Cell", {"code": source, "texts": texts})
    found = set() if since is None else changed_since(since, cell, namespace)
    if AWAITED in facts and not (has_crashed or facts.get(FINISHED)):
        # A program that a scheduler has stopped is meant to run again, and to find its files.
        found -= changed_since(next(each[AWAITED] for each in remembered if AWAITED in each), cell, namespace)
    changed |= found
    if changed or len(versions) >= _MOST_TOUCHED:
        yield f"It may have changed {paths.shown(changed or versions)}."
    elif may_write_database(code):
        yield "It may have changed a database."
    elif facts.get(FINISHED) or (has_crashed and RUNS_PROGRAM in facts):
        yield "It has run a program, which may have changed files."


def attaches_to_job(source: str) -> bool:
    """Return whether a cell only waits for a job, which has outlived the kernel and writes its own files."""
    return bool(_RUNS_JOB.match(source))


def _versions_in(remembered: list[Any]) -> dict[str, paths.Version | None]:
    """Return the version that each touched file had before the first attempt."""
    touched = [each for each in reversed(remembered) if TOUCHED in each]
    return {
        os.fsdecode(each[TOUCHED]): each["version"] and paths.Version(*each["version"]) for each in touched
    }


def _has_other_data(path: str, before: paths.Version | None) -> bool:
    """Return False for an unchanged file, and for a new one that is empty or has been removed again."""
    return paths.size_of(path) > 0 if before is None else paths.version_of(path) != before
