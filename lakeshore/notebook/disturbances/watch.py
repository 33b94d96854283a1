"""`Watch`: notice changes of the shared state while jobs run on the kernel's threads."""

from __future__ import annotations

import contextlib
import functools
import math
import os
import threading
import time
from collections.abc import Iterator, Sequence
from types import CodeType
from typing import Any, Final

from lakeshore.base import posix, thread_jobs
from lakeshore.base.locks import RLock
from lakeshore.base.patching import Patches, RunCode, tolerating
from lakeshore.cells.shared_state import SharedState, environment_variable, read_states
from lakeshore.notebook.disturbances.parties import Job, Statement
from lakeshore.tracking.accesses import unobserved

_FRESH_SECONDS: Final = 0.05
"""Jobs that start within this time share one reading of the state, so that small jobs stay fast."""
_ACTION: Final = "check whether a job on a thread is disturbed"
_SETTING_VARIABLES: Final = ("environ", "env", "set_env", "dotenv", "load_dotenv")


class Watch:
    """Knows the running statements and jobs, and the shared state as it was last read."""

    def __init__(self) -> None:
        self._patches = Patches()
        self._statements: list[Statement] = []
        self._states: dict[SharedState, Any] = {}
        self._variables: dict[str, str] = {}
        self._read_at = -math.inf
        self._forget_jobs()
        posix.after_fork(self._forget_jobs)

    def _forget_jobs(self) -> None:
        self._lock = RLock()
        self._jobs: dict[int, Job] = {}  # by thread

    def start(self, shell: Any) -> None:
        """Observe the statements of a shell, and the jobs in its process."""

        def replace(run_code: RunCode) -> RunCode:
            @functools.wraps(run_code)
            async def watched(code: CodeType, *args: Any, **kwargs: Any) -> Any:
                with self._in_statement(Statement(code, shell.user_ns)):
                    return await run_code(code, *args, **kwargs)

            return watched

        self._patches.add(lambda: shell, "run_code", replace, on_top=True)
        thread_jobs.observer = self._in_job
        thread_jobs.before_chdir = self._before_chdir

    def stop(self) -> None:
        """Undo `start`."""
        thread_jobs.observer = None
        thread_jobs.before_chdir = None
        self._patches.restore()

    def calls(self) -> list[thread_jobs.ThreadCall]:
        """Return the job functions that are running."""
        return [job.call for job in self._jobs.copy().values()]

    def has_run(self, code: CodeType, namespace: dict[str, Any], submitted: Sequence[object] = ()) -> None:
        """Account for the user's code that a magic has just run by itself."""
        self._compare_for_jobs(Statement(code, namespace, submitted))

    @contextlib.contextmanager
    def _in_statement(self, statement: Statement) -> Iterator[None]:
        self._compare_for_jobs()
        try:
            self._statements.append(statement)
            yield
        finally:
            with self._lock:
                self._statements = [each for each in self._statements if each is not statement]
                self._compare_for_jobs(statement)

    @contextlib.contextmanager
    def _in_job(self, call: thread_jobs.ThreadCall) -> Iterator[None]:
        thread = threading.get_ident()
        if thread == threading.main_thread().ident:  # the job is a part of the cell that runs the worker
            yield
            return
        job = Job(call, list(self._statements) if call.is_pooled else (), _folder())
        try:
            with self._lock:
                if time.monotonic() > self._read_at + _FRESH_SECONDS:
                    self._compare()
                self._jobs[thread] = job
            yield
        finally:
            try:
                if job.rivals or len(self._jobs) > 1 or job.folder != _folder() or self._may_cell_disturb():
                    self._compare_for_jobs()
            finally:
                self._jobs.pop(thread, None)
                # Another thread's comparison holds the job's objects, which the worker is about to free.
                with self._lock:
                    pass

    def _before_chdir(self) -> None:
        """Notice an earlier change of the working directory, which may be about to be undone."""
        with self._lock, tolerating(_ACTION):
            for thread, job in self._jobs.copy().items():
                if thread != threading.get_ident():
                    _check_folder(job)

    def _may_cell_disturb(self) -> bool:
        statements = list(self._statements)
        for statement in statements:
            if statement.is_harmless is None:
                statement.is_harmless = True
                with unobserved(), tolerating(_ACTION):
                    code = statement.mentions
                    changes_state = any(state.may_change(code) for state in read_states())
                    statement.is_harmless = not changes_state and code.words.isdisjoint(_SETTING_VARIABLES)
        return not all(statement.is_harmless for statement in statements)

    def _compare_for_jobs(self, *finished: Statement) -> None:
        if self._jobs:
            self._compare(*finished)
        else:
            self._read_at = -math.inf

    def _compare(self, *finished: Statement) -> None:
        """Read the state, and attribute its changes to those who have run since the last reading."""
        with self._lock, unobserved(), tolerating(_ACTION):
            states, self._states = self._states, read_states()
            variables = self._variables
            with contextlib.suppress(KeyError):  # another thread has just removed a variable
                self._variables = dict(os.environ)
            self._read_at = time.monotonic()
            jobs = list(self._jobs.copy().values())
            if not jobs:
                return
            statements = [*self._statements, *finished]
            for job in jobs:
                _check_folder(job)
            for state, value in self._states.items():
                if states.get(state) != value:
                    _attribute(state, jobs, statements, is_new=state not in states)
            for name in sorted({name for name, _ in variables.items() ^ self._variables.items()}):
                _attribute(environment_variable(name), jobs, statements, is_new=False)


def _attribute(state: SharedState, jobs: list[Job], statements: list[Statement], *, is_new: bool) -> None:
    """Tell the jobs that a change has disturbed. A state `is_new` if its library has just been imported."""
    parties: list[Statement | Job] = [*statements, *jobs]
    for job in jobs:
        others = (each for each in parties if each is not job and each not in job.callers)
        rival = next((each for each in others if state.may_change(each.mentions)), None)
        if rival is not None:
            job.rivals.setdefault(state.label, rival.label)
        elif len(jobs) == 1 and not is_new:
            job.changed.add(state.label)
        if state.label in job.rivals and (state.label in job.changed or state.may_read(job.mentions)):
            job.report(
                state.label,
                f"this job and {job.rivals[state.label]} both use {state.label}, which changed during the "
                "job, so their results may differ from those of separate runs",
            )


def _check_folder(job: Job) -> None:
    folder = job.folder and _folder()
    if folder and folder != job.folder:
        job.report(
            "folder",
            f"the working directory changed from {job.folder} to {folder} during this job, so relative paths "
            "refer to other files in both the job and the notebook",
        )


def _folder() -> str | None:
    try:
        return os.getcwd()  # noqa: PTH109 - faster
    except OSError:  # it was deleted
        return None


WATCH: Final = Watch()
