"""Prepare each statement that the shell runs. ``%load_ext lakeshore`` imports this, so it must stay light."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from types import CodeType
from typing import TYPE_CHECKING, Any

from lakeshore.base.patching import Patches, RunCode, tolerating
from lakeshore.errors import LakeshoreError
from lakeshore.notebook.last_job import LastJob
from lakeshore.notebook.requests import Requests
from lakeshore.notebook.tables import say
from lakeshore.shipping.returned import has_pending

if TYPE_CHECKING:
    from lakeshore.cell_jobs.client.unloaded import Unloaded
    from lakeshore.cell_jobs.held.variables import HeldVariables
    from lakeshore.cell_jobs.returned.needs import Needs


class StatementHook:
    """Fetches the held variables and the pending files of each statement, from `start` to `stop`.

    It also tells a cell about the `unloaded` results of background jobs.

    Attributes
    ----------
    held_variables : HeldVariables or None
        None until the first cell has run as a job.
    last_job : LastJob
        Restores ``_lakeshore`` for the first statement that uses it.
    """

    def __init__(self, shell: Any, unloaded: Unloaded) -> None:
        self.held_variables: HeldVariables | None = None
        self.last_job = LastJob(shell)
        self._shell = shell
        self._unloaded = unloaded
        self._told_cell: object = None
        self._told: set[str] = set()  # what that cell has read so far
        self._patches = Patches()
        self._requests: Requests | None = None
        self._is_in_cell = False
        self._needs: Needs | None = None

    def start(self) -> None:
        """Prepare each statement from now on."""
        self._requests = Requests(self._shell)
        self._patches.add(lambda: self._shell, "run_code", self._wrapped, on_top=True)
        self._shell.events.register("post_execute", self._report_deletions)
        if self.held_variables is not None:
            self.held_variables.is_in_statement = False

    def stop(self) -> None:
        """Restore the shell. Placeholders then fetch their values on every use, since any may be a cell's."""
        self._requests = None  # our wrapper stays in use if another extension has wrapped it
        self._patches.restore()
        with contextlib.suppress(ValueError):  # it was not started
            self._shell.events.unregister("post_execute", self._report_deletions)
        if self.held_variables is not None:
            self.held_variables.is_in_statement = True

    def _report_deletions(self) -> None:
        if self.held_variables is not None:
            from lakeshore.cell_jobs.held import statements  # only needed once a job has run

            with tolerating("tell the worker about deleted variables"):
                statements.report(self.held_variables)

    def _is_users_cell(self, result: Any) -> bool:
        return result is not None and self._requests is not None and self._requests.is_users_cell(result.info)

    def _wrapped(self, run_code: RunCode) -> RunCode:
        @functools.wraps(run_code)
        async def prepared(code: CodeType, result: Any = None, **kwargs: Any) -> Any:
            if self._requests is None:
                return await run_code(code, result, **kwargs)
            with contextlib.ExitStack() as stack:
                try:
                    with tolerating("restore _lakeshore"):
                        self.last_job.restore_for(code)
                    assigns = self._report_unloaded(code, result)
                    stack.enter_context(self._with_variables(code, result))
                    stack.enter_context(self._with_files(code, result))
                except (LakeshoreError, KeyboardInterrupt) as error:
                    self._fail(result, error)
                    return True  # IPython's value for a statement that has failed
                has_failed = await run_code(code, result, **kwargs)
            if assigns and not has_failed:
                self._unloaded.note_assigned(assigns)
            return has_failed

        return prepared

    def _report_unloaded(self, code: CodeType, result: Any) -> set[str]:
        """Print the notes about unloaded results that a statement reads. Return the names that it assigns."""
        if not self._unloaded or not self._is_users_cell(result):
            return set()
        from lakeshore.cell_jobs.held import statements  # only needed once a job has run

        assert self.held_variables is not None
        if self._told_cell is not result.info:
            self._told_cell = result.info
            self._told = set()
        reads, assigns = statements.variables_of(self.held_variables, code)
        say(self._unloaded.notes(reads - self._told))
        self._told |= reads
        return set(assigns)

    @contextlib.contextmanager
    def _with_variables(self, code: CodeType, result: Any) -> Iterator[None]:
        """Fetch the held variables of the statement that runs in the block, and explain its error."""
        held = self.held_variables
        if held is None or not held.groups:
            yield
            return
        from lakeshore.cell_jobs.held import statements  # only needed once a job has run

        was_in_cell = self._is_in_cell
        was_in_statement = held.is_in_statement
        try:
            # A magic such as `%%capture` runs further statements, which belong to its cell.
            self._is_in_cell = was_in_cell or self._is_users_cell(result)
            held.is_in_statement = False
            held.is_in_statement = statements.prepare(held, code, is_cell=self._is_in_cell)
            yield
            if result is not None and not result.success:
                statements.explain(held, result.error_in_exec)
        finally:
            held.unhide()
            self._is_in_cell = was_in_cell
            held.is_in_statement = was_in_statement or self._requests is None

    @contextlib.contextmanager
    def _with_files(self, code: CodeType, result: Any) -> Iterator[None]:
        """Download the pending files of the statement that runs in the block, and explain its error."""
        if not has_pending():
            yield
            return
        from lakeshore.cell_jobs.returned.needs import Needs  # most users never have a pending file

        self._needs = self._needs or Needs()
        with self._needs.served(code, self._shell.user_ns):
            yield
        if result is not None and not result.success:
            self._needs.explain(result.error_in_exec)

    def _fail(self, result: Any, error: BaseException) -> None:
        if result is not None:
            result.error_in_exec = error
        self._shell.showtraceback((type(error), error, None), exception_only=True)
