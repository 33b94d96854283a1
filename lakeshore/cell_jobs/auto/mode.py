"""Switch `%lakeshore auto` on and off, and redirect the statements of the user's cells while it is on.

IPython records, transforms and parses a cell as usual, and passes each statement to the shell's `run_code`.
The wrapper here replaces consecutive statements by one call of ``%%lakeshore run``. Working by statement also
reaches the rest of the cell that loads the extension.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import shlex
import signal
import sys
import traceback
from dataclasses import dataclass
from types import CodeType
from typing import TYPE_CHECKING, Any

from IPython.core.extensions import ExtensionManager

from lakeshore.base.patching import Patches, RunCode
from lakeshore.cell_jobs.auto.local import is_exempt, without_header
from lakeshore.errors import LakeshoreError
from lakeshore.notebook.interrupts import handling_interrupts
from lakeshore.notebook.origin import recorded
from lakeshore.notebook.planes import plane_of
from lakeshore.notebook.requests import Requests
from lakeshore.planes.hosted import host_of
from lakeshore.planes.place import working_folder

if TYPE_CHECKING:
    from lakeshore.cell_jobs.auto.parts import CellParts, Part


@dataclass(slots=True)
class Redirect:
    """The call of ``%%lakeshore run`` that stands for a part of a cell.

    Attributes
    ----------
    options : argparse.Namespace
        The options of ``run``, which were expanded and parsed when `auto` was switched on.
    kernel_variable : str or None
        Set by the magic if it submitted no job, because the code needs this variable of the kernel.
    """

    options: argparse.Namespace
    kernel_variable: str | None = None


@dataclass(slots=True)
class _Running:
    """The cell that is running.

    Attributes
    ----------
    result : ExecutionResult
        IPython's record of this execution, which identifies it.
    parts : CellParts or None
        None if all of its statements run in the kernel.
    last_line : int
        The end of the latest part.
    was_job : bool
        Whether that part ran as a job.
    """

    result: Any
    parts: CellParts | None
    last_line: int = 0
    was_job: bool = False

    def start_part(self, statement: CodeType) -> Part | None:
        """Return the part that a statement starts, or None if it continues the latest one."""
        if self.parts is None:
            return None
        part = self.parts.starting_with(statement, after=self.last_line)
        if part is not None:
            self.last_line = part.last_line
            self.was_job = False
        return part


class Auto:
    """The state of `auto` in one shell.

    Attributes
    ----------
    options : argparse.Namespace or None
        The options of ``run`` that `auto` is switched on with, or None if it is off.
    redirect : Redirect or None
        Set while a part of a cell runs as a job.
    """

    def __init__(self, shell: Any) -> None:
        self.options: argparse.Namespace | None = None
        self.redirect: Redirect | None = None
        self._shell = shell
        self._requests = Requests(shell)
        self._patches = Patches()
        self._running: _Running | None = None
        self._is_in_statement = False

    def load(self) -> None:
        """Prepare the shell when the extension is loaded, after all other wrappers of `run_code`."""
        self._shell.input_transformers_cleanup.append(without_header)
        if self.options is not None:
            self._wrap()

    def unload(self) -> None:
        """Restore the shell. `auto` ends, unless the extension is being reloaded."""
        with contextlib.suppress(ValueError):  # it was not loaded
            self._shell.input_transformers_cleanup.remove(without_header)
        self._patches.restore()
        if not _is_reloading():
            self.switch_off()

    def switch_on(self, options: argparse.Namespace) -> None:
        """Redirect the statements that follow. `options` are those of ``run``."""
        self.options = options
        self._requests = Requests(self._shell)
        self._wrap()

    def switch_off(self) -> None:
        """Run the statements that follow in the kernel."""
        self.options = None
        self._running = None

    def describe(self) -> str:
        """Return the sentence that says where cells run."""
        if self.options is None:
            return "auto is off, so cells run in this kernel"
        magic = recorded(f"%%lakeshore {_line(self.options)}")
        return f"auto is on, so cells run as if they started with {magic}"

    def _wrap(self) -> None:
        self._patches.add(lambda: self._shell, "run_code", self._redirecting, on_top=True)

    def _redirecting(self, run_code: RunCode) -> RunCode:
        @functools.wraps(run_code)
        async def redirecting(code: CodeType, result: Any = None, **kwargs: Any) -> Any:
            if self._is_in_statement:  # a magic or a call of `run_cell` runs further statements
                return await run_code(code, result, **kwargs)
            self._is_in_statement = True
            try:
                return await self._run_statement(run_code, code, result, kwargs)
            finally:
                self._is_in_statement = False

        return redirecting

    async def _run_statement(
        self, run_code: RunCode, code: CodeType, result: Any, kwargs: dict[str, Any]
    ) -> Any:
        """Run, redirect or skip a statement. Like `run_code`, return whether an error ends the cell."""
        options = self.options
        if options is None or result is None:
            return await run_code(code, result, **kwargs)
        running = self._cell_of(result)
        part = running.start_part(code)
        if part is not None and part.body is not None:
            redirect = Redirect(options)
            has_failed = await self._run_job(run_code, part, redirect, result)
            if redirect.kernel_variable is None:
                running.was_job = True
                return has_failed
            part = part.in_kernel(f"uses `{redirect.kernel_variable}`, which cannot be sent to a worker")
        if running.was_job:  # the job has already run this statement
            return False
        if part is not None:
            part.explain(self._shell)
        folder = working_folder()
        has_failed = await run_code(code, result, **kwargs)
        if working_folder() != folder:
            self._mention_fixed_directory(options)
        return has_failed

    def _mention_fixed_directory(self, options: argparse.Namespace) -> None:
        """Tell the user if jobs do not follow the kernel into its new working directory."""
        from lakeshore.cell_jobs.client.status import show_remark

        placement = None
        with contextlib.suppress(LakeshoreError):  # the next job reports a plane that cannot be opened
            placement = host_of(plane_of(options)).placement()
        if placement is not None and placement["directory"] is not None:
            show_remark(
                self._shell,
                f"the notebook's directory has changed, but jobs still run in {placement['directory']}. To "
                "move them too, pass their new directory to `%lakeshore connect --cd`",
            )

    def _cell_of(self, result: Any) -> _Running:
        from lakeshore.cell_jobs.auto.parts import CellParts  # this keeps `%load_ext lakeshore` fast

        if self._running is None or self._running.result is not result:
            cell = result.info.raw_cell
            parts = None
            if self._requests.is_users_cell(result.info) and not is_exempt(cell):
                parts = CellParts(self._shell, cell)
            self._running = _Running(result, parts)
        return self._running

    async def _run_job(self, run_code: RunCode, part: Part, redirect: Redirect, result: Any) -> Any:
        call = f"get_ipython().run_cell_magic('lakeshore', {_line(redirect.options)!r}, {part.body!r})"
        self.redirect = redirect
        try:
            # In a cell that awaits, ipykernel's handler only notifies its event loop.
            with handling_interrupts(signal.default_int_handler):
                return await run_code(compile(call, "<lakeshore auto>", "exec"), result)
        finally:
            self.redirect = None


def auto_of(shell: Any) -> Auto:
    """Return the state of `auto` in a shell. It survives reloading the extension."""
    if "_lakeshore_auto" not in vars(shell):
        shell._lakeshore_auto = Auto(shell)
    auto: Auto = shell._lakeshore_auto
    return auto


def _line(options: argparse.Namespace) -> str:
    return shlex.join(["run", *options.words])


def _is_reloading() -> bool:
    """Return whether ``%reload_ext`` is running, which calls the same hook as ``%unload_ext``."""
    frames = traceback.walk_stack(sys._getframe())
    return any(frame.f_code is ExtensionManager.reload_extension.__code__ for frame, _ in frames)
