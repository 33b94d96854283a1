"""The `%%lakeshore` and `%lakeshore` magics, and the extension that registers them.

Methods import what they need when they are called, which keeps `%load_ext lakeshore` fast.
"""

from __future__ import annotations

import argparse
import contextlib
import re
import sys
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from IPython.core import completer as ipython_completer
from IPython.core.error import UsageError
from IPython.core.magic import Magics, line_cell_magic, magics_class, needs_local_scope, no_var_expand

from lakeshore import settings
from lakeshore.base.start_up import collector_paused
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.debugging import restore_debugger, watch_debugger
from lakeshore.errors import Detached, LakeshoreError
from lakeshore.magics import commands
from lakeshore.magics.command_table import COMMANDS
from lakeshore.magics.commands import CELL_COMMANDS, first_argument, flags
from lakeshore.magics.line_commands import LineCommands
from lakeshore.magics.overview import overview
from lakeshore.notebook import detached_workers, first_line
from lakeshore.notebook.arguments import HelpWanted
from lakeshore.notebook.interrupts import repeating_lost_interrupts
from lakeshore.notebook.panels import renewal
from lakeshore.notebook.planes import TAB_SECONDS, impatient, plane_of
from lakeshore.notebook.syntax_errors import restore_syntax_errors, show_syntax_error
from lakeshore.notebook.tables import say
from lakeshore.operations import connect
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import default_plane
from lakeshore.planes.outage_notice import announcing_outages

_LINE = re.compile(r"^\s*(?:[\w.,\s]+=\s*)?%lakeshore(\s+.*)?$")
_CELL = re.compile(r"^%%lakeshore(\s+.*)?$")
_REF_FLAGS = frozenset({"--after", "--after-any", "--attach"})
_IDS = 50
_HAS_CONTEXTS = hasattr(ipython_completer, "context_matcher")  # IPython 8.6 and later; Colab has 7


@magics_class
class LakeshoreMagics(Magics):  # type: ignore[misc]
    """The magics of one IPython shell. `matcher` is their tab completer."""

    def __init__(self, shell: Any) -> None:
        super().__init__(shell)
        self.matcher = matcher(shell, lambda: impatient(default_plane(), TAB_SECONDS))
        self._bodies: dict[int, list[int]] = {}

    @no_var_expand  # type: ignore[untyped-decorator]
    @needs_local_scope  # type: ignore[untyped-decorator]
    @line_cell_magic  # type: ignore[untyped-decorator]
    def lakeshore(  # noqa: D102 - its docstring is the help, made below
        self, line: str, cell: str | None = None, local_ns: dict[str, Any] | None = None
    ) -> Any:
        __tracebackhide__ = True
        try:
            with repeating_lost_interrupts():
                value = self._run(line, cell, local_ns)
        except (LakeshoreError, ValueError) as error:
            frames = traceback.walk_tb(error.__traceback__)
            if any(frame.f_globals is self.shell.user_ns for frame, _ in frames):
                raise  # an error in the notebook's own code keeps its traceback
            if not isinstance(error, LakeshoreError):
                raise UsageError(str(error)) from error
            text = f"{type(error).__name__}: {error}"
            error._render_traceback_ = lambda: [text]  # type: ignore[attr-defined]
            raise
        if type(value) is _Raised:
            raise value.error
        return value

    def _run(self, line: str, cell: str | None, local_ns: dict[str, Any] | None) -> Any:
        __tracebackhide__ = True

        def evaluate(text: str) -> Any:
            return eval(text, self.shell.user_global_ns, local_ns or self.shell.user_ns)  # noqa: S307 - the user's own

        try:
            command, options = commands.parse_line(line, cell, evaluate)
        except HelpWanted as text:
            sys.stdout.write(str(text))
            return None
        except Exception:
            if line.split()[:1] == ["connect"]:
                connect.block_local_plane()
            raise
        written = f"%lakeshore {line}" if cell is None else f"%%lakeshore {line}\n{cell}"
        with announcing_outages(_say_outage):
            if options.notebook is not None:
                return self._submit_notebook(options, written)
            if command == "submit":
                return self._submit(options, f"%%lakeshore {line}", "pass" if cell is None else cell, written)
        if command == "run":
            return self._run_cell(options, f"%%lakeshore {line}", cell or "")
        names = {**self.shell.user_ns, **(local_ns or {})}
        value = LineCommands(self.shell).run(command, options, names)
        return None if self._is_silenced() else value

    def _is_silenced(self) -> bool:
        """Return whether the cell ends with this magic and a semicolon. IPython checks only Python code."""
        running = getattr(self.shell.displayhook, "exec_result", None)
        cell = getattr(getattr(running, "info", None), "raw_cell", None) or ""
        last = cell.rstrip().rpartition("\n")[2]
        return last.startswith("%lakeshore") and last.endswith(";")

    def _submit(self, options: argparse.Namespace, header: str, body: str, text: str) -> None:
        __tracebackhide__ = True
        with collector_paused():
            from lakeshore.notebook.space import warn_if_low
            from lakeshore.notebook.submit.command import submit

        number = self._cell_number(body)
        try:
            submit(
                self.shell,
                options,
                header,
                body,
                plane=plane_of(options),
                number=number,
                text=text,
            )
        except SyntaxError as error:
            raise self._without_frames(error, header, body, number) from None
        warn_if_low(plane_of(options), has_grown=True)

    def _run_cell(self, options: argparse.Namespace, header: str, body: str) -> _Raised | None:
        __tracebackhide__ = True
        if settings.running_notebook() is not None:
            # The whole notebook is already a job, so a submitted cell would wait for its own worker.
            return self._run_here(body)
        _start_worker_early(options)
        with collector_paused():
            from lakeshore.cell_jobs.client.command import Run

        number = self._cell_number(body)
        try:
            error = Run(self.shell, options, plane_of(options)).run(header, body, number)
        except SyntaxError as refused:
            raise self._without_frames(refused, header, body, number) from None
        return None if error is None else _Raised(error)

    def _run_here(self, body: str) -> _Raised | None:
        __tracebackhide__ = True
        result = self.shell.run_cell(body)
        error = result.error_before_exec or result.error_in_exec
        if error is None:
            return None
        vars(error)["_render_traceback_"] = list  # the traceback has already been displayed
        return _Raised(error)

    def _without_frames(self, error: SyntaxError, header: str, body: str, number: str) -> SyntaxError:
        if str(error.filename).startswith(("<lakeshore ", "<tokenize>")):
            show_syntax_error(self.shell, error, source=f"{header}\n{body}", number=number)
        return error.with_traceback(None)

    def _submit_notebook(self, options: argparse.Namespace, text: str) -> None:
        __tracebackhide__ = True
        from lakeshore.notebook.submit.command import submit_notebook

        plane, number = plane_of(options), self._cell_number(text)
        submit_notebook(self.shell, options, options.notebook, plane=plane, number=number, text=text)

    def _cell_number(self, body: str) -> str:
        """Return the cell's execution count, or ``7.2`` for the second body that runs under count 7."""
        running = getattr(self.shell.displayhook, "exec_result", None)
        # IPython increments the count before the cell runs, but the result object has the cell's own number.
        count = getattr(running, "execution_count", None) or self.shell.execution_count
        bodies = self._bodies.setdefault(count, [])
        if hash(body) not in bodies:
            bodies.append(hash(body))
        index = bodies.index(hash(body))
        return f"{count}.{index + 1}" if index else str(count)


LakeshoreMagics.lakeshore.__doc__ = overview()


@dataclass(frozen=True, slots=True)
class _Raised:
    """The error of a cell that ran as a job. Unlike lakeshore's own errors, it is raised unshortened."""

    error: BaseException


def _say_outage(message: str) -> None:
    say([f"{message}. To stop waiting, interrupt the kernel"])


def _start_worker_early(options: argparse.Namespace) -> None:
    """Let the automatic worker start while the kernel imports what its first ``run`` needs.

    After ``%lakeshore worker start``, that worker gets this time to announce itself instead.
    """
    if not {"lakeshore.cell_jobs.client.command", "lakeshore.notebook.kernel_workers"} & sys.modules.keys():
        with contextlib.suppress(LakeshoreError, ValueError):  # the cell reports them if it needs a worker
            queue = options.queue or settings.read().queue or "default"
            detached_workers.ensure(plane_of(options), queue)


def load(ipython: Any) -> None:
    """Register the magics and the completer in a shell, replacing any earlier registration."""
    _remove(ipython)
    magics = LakeshoreMagics(ipython)
    ipython.register_magics(magics)
    matchers_of(ipython).append(magics.matcher)
    session_of(ipython).start_recording(ipython)
    session_of(ipython).hook.start()
    session_of(ipython).hashes.start()
    watch_debugger(ipython, LakeshoreMagics.lakeshore.__code__)
    first_line.add_transformers(ipython)
    renewal.start(ipython)
    Detached.command = "%lakeshore cancel"


def unload(ipython: Any) -> None:
    """Stop this kernel's workers and panels, and remove the magics and the completer from the shell."""
    _remove(ipython)
    if (worker := sys.modules.get("lakeshore.notebook.kernel_workers")) is not None:
        say(worker.stop_all())
    if (surface := sys.modules.get("lakeshore.notebook.panels.surface")) is not None:
        surface.shutdown()


def _remove(ipython: Any) -> None:
    manager = ipython.magics_manager
    magics = manager.registry.pop(LakeshoreMagics.__name__, None)
    for kind in ("line", "cell"):
        manager.magics[kind].pop("lakeshore", None)
    matcher = getattr(magics, "matcher", None)
    matchers = matchers_of(ipython)
    matchers[:] = [other for other in matchers if other is not matcher]
    if magics in ipython.configurables:  # `Magics` adds itself, for %config
        ipython.configurables.remove(magics)
    restore_syntax_errors()
    restore_debugger()
    renewal.stop(ipython)
    first_line.remove_transformers(ipython)
    session_of(ipython).hashes.stop()
    session_of(ipython).hook.stop()
    session_of(ipython).stop_recording()
    Detached.command = "lakeshore cancel"


def matcher(shell: Any, plane: Callable[[], Plane]) -> Any:
    """Return an IPython matcher for the magics, to be added to `matchers_of(shell)`.

    The matcher offers subcommands, flags, queue names and job ids. `plane` returns the current plane.
    """
    if not _HAS_CONTEXTS:

        def match_line(line: str) -> list[str]:
            word, texts = _complete(shell.Completer.text_until_cursor, plane)
            # IPython 7 replaces only the end of a word that contains a delimiter such as `:`.
            n_kept = len(word) - len(shell.Completer.splitter.split_line(word))
            return sorted(text[n_kept:] for text in texts or [])

        return match_line

    @ipython_completer.context_matcher()  # type: ignore[untyped-decorator]
    def match_context(context: Any) -> dict[str, Any]:
        word, texts = _complete(context.text_until_cursor, plane, is_first_line=context.cursor_line == 0)
        if texts is None:
            return {"completions": []}
        completions = [ipython_completer.SimpleCompletion(text=text, type="lakeshore") for text in texts]
        return {"completions": completions, "matched_fragment": word, "suppress": True}

    return match_context


def matchers_of(shell: Any) -> list[Any]:
    """Return the shell's list of the matchers that can suppress all other completions.

    A shell with another kind of completer gets a list that nothing reads, and so has no completions of ours.
    """
    name = "custom_matchers" if _HAS_CONTEXTS else "magic_arg_matchers"
    matchers = getattr(getattr(shell, "Completer", None), name, None)
    return matchers if isinstance(matchers, list) else []


def _complete(
    before: str, plane: Callable[[], Plane], *, is_first_line: bool = True
) -> tuple[str, list[str] | None]:
    """Return the word before the cursor and its completions, which are None outside a lakeshore magic."""
    pattern = _CELL if is_first_line and before.startswith("%%") else _LINE
    match = pattern.match(before)
    if match is None or match[1] is None:
        return "", None
    words = match[1].split()
    word = "" if match[1][-1].isspace() else words.pop()
    candidates = _candidates(words, word, plane, cell=pattern is _CELL)
    return word, [text for text in candidates if text.startswith(word)]


def _actions_of(command: str) -> list[str]:
    first = first_argument([command]) if command in COMMANDS else None
    return [] if first is None else list(first.choices or ())


def _candidates(words: list[str], word: str, plane: Callable[[], Plane], *, cell: bool) -> Iterable[str]:
    if not words:
        return CELL_COMMANDS if cell else [name for name in COMMANDS if name not in CELL_COMMANDS]
    command = words[0]
    if command not in COMMANDS:
        return []
    if word.startswith("-"):
        return flags(command)
    if words == ["help"]:
        return list(COMMANDS)
    if command == "help":
        return _actions_of(words[1]) if len(words) == 2 else []
    if len(words) == 1 and (actions := _actions_of(command)):  # such as the `start` of `worker start`
        return actions
    first = first_argument(words)
    kind = None if first is None else first.dest
    try:
        if command == "schedules":
            return [schedule.name for schedule in capabilities(plane()).schedules()]
        if words[-1] == "--queue" or (kind == "queue" and words[-1] not in _REF_FLAGS):
            return sorted(plane().queues())
        if kind in ("ref", "refs") or words[-1] in _REF_FLAGS:
            return [row["id"] for row in plane().invocations(limit=_IDS)]
    except LakeshoreError:  # completion must not raise if the plane is unavailable
        pass
    return []
