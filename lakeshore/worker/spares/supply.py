"""The worker's side: it keeps the plan and the spare of one slot, and gives each job a new process."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any, Final

from lakeshore.base import hooks
from lakeshore.base.file_version import FileVersion
from lakeshore.base.integrations.registry import package_of
from lakeshore.errors import LakeshoreError
from lakeshore.wire import Envelope
from lakeshore.wire.parcel_calls import kernel_of, parcel_of
from lakeshore.worker import job_folder
from lakeshore.worker.children.child_process import ChildProcess
from lakeshore.worker.options import Rules
from lakeshore.worker.spares import plan as plans
from lakeshore.worker.spares.plan import OURS, Conditions, Plan, library_of

KEPT_SECONDS: Final = 3600.0
"""How long a plan holds. After that, the worker gives the memory of the libraries back."""
_OF_EVERY_CALL: Final = ("calls.job", "worker.reporting.stack_probes")
_NOTHING: Final = Plan(Conditions("", None, ""), [], [f"{OURS}.{name}" for name in _OF_EVERY_CALL])


class _Spare:
    """A spare, and how far it has followed its plans.

    Attributes
    ----------
    asked, libraries : set of str
        The modules that it has been told to import, and their libraries.
    pending : list of str
        The libraries that it has yet to finish.
    refused : str or None
        The module whose import has made it exit.
    """

    def __init__(self, child: ChildProcess) -> None:
        self.child = child
        self.packages = _package_folders()
        self.plan: Plan | None = None
        self.asked: set[str] = set()
        self.libraries: set[str] = set()
        self.pending: list[str] = []
        self.refused: str | None = None
        self.n_users = 1  # the supply and each fork

    def read(self, is_waiting: Callable[[], bool] = bool) -> bool | None:
        """Take its messages. Return its answer to ``start``, or None if that does not come while waiting."""
        while is_waiting() or self.child.has_news():
            messages = self.child.listen(lambda name, text: None)  # the notebook has shown that output
            if messages is None:
                break
            for kind, value in messages:
                if kind == "may fork":
                    return bool(value)
                if kind == "imported":
                    self.pending.remove(value)
                else:
                    self.refused = value
        return None

    @property
    def has_forks(self) -> bool:
        """Whether a fork is running. The spare then imports nothing, since an import may end both."""
        return self.n_users > 1

    def release(self) -> None:
        """End the process if the caller was its last user."""
        self.n_users -= 1
        if not self.n_users:
            self.child.end()


class Supply:
    """Provides the new processes of one slot. Its methods raise `OSError` if they cannot start one.

    Parameters
    ----------
    start : callable
        Starts a child, and takes the keyword arguments of `Spawned`.
    queue : str, optional
        The queue for which a notebook may say what to import.
    """

    def __init__(
        self, start: Callable[..., ChildProcess], rules: Rules, queue: str | None, *, may_fork: bool
    ) -> None:
        self._start, self._rules, self._queue = start, rules, queue
        self._may_fork = may_fork and sys.platform == "linux"
        self._takes_libraries = rules.allow_pickled and os.environ.get("LAKESHORE_PRELOAD") != "0"
        self.spare: _Spare | None = None
        self._plan = _NOTHING
        self._planned_at = 0.0
        self._owner: str | None = None  # of the last job
        self._reported: Conditions | None = None  # by the last job
        self._file_version: FileVersion | None = None
        self._refused: set[str] = set()  # the modules whose import has ended a spare

    def expect_jobs(self) -> None:
        """Start a spare before any notebook or job has asked for one."""
        self._planned_at = time.time()
        self.prepare()

    def prepare(self, *, is_idle: bool = True) -> None:
        """Have a spare follow the plan. Queued jobs may be older than a notebook's plan, which thus waits."""
        if is_idle:
            self._read_notebooks_plan()
        elif self.spare is not None:
            return
        if time.time() - self._planned_at > KEPT_SECONDS:
            self.forget()
        if self._planned_at:
            with contextlib.suppress(OSError):  # if the error persists, the next job raises it
                spare = self._suitable_spare()
                spare.child.send_all(self._requests(spare))

    def take(self, envelope: Envelope, owner: str | None, is_wanted: Callable[[], bool]) -> ChildProcess:
        """Return a new process for a job. The process itself checks whether its imports suit the job."""
        if not self._planned_at:
            self._read_notebooks_plan()
        if owner != self._owner:  # the spare has the variables of its conditions in its memory
            self._owner = owner
            self.forget()
        self._plan_for(envelope, owner)
        spare = self._suitable_spare()
        used = [package_of(each[0]) for each in envelope.fn.get("uses", ())]
        if spare.pending and set(spare.pending).isdisjoint(used):
            return self._start()  # which is sooner ready than an import that the job does not need
        spare.child.send_all([*self._requests(spare), ["start", used]])
        may_fork = spare.read(is_wanted)
        if may_fork:
            with contextlib.suppress(OSError):  # the spare has died, or could not fork
                child = self._start(fork=functools.partial(spare.child.fork, on_close=spare.release))
                spare.n_users += 1
                return child
        elif may_fork is not None and not spare.has_forks:
            self.spare = None
            return spare.child
        self.drop(has_failed=may_fork is None and is_wanted())
        return self._start()

    def start_plain(self) -> ChildProcess:
        """Return a process without any library, for a job that the spare's imports have not suited."""
        self.forget()
        return self._start()

    def note_job(self, packed: bytes) -> None:
        """Take the plan that a job's process has reported at its end."""
        plan = plans.unpacked(packed)
        # Where each job has a directory of its own, no import would ever suit the next job.
        is_steady = plan.conditions in (self._reported or plan.conditions, self._plan.conditions)
        self._reported = plan.conditions
        self._adopt(plan if is_steady else plan._replace(libraries=[]))

    def forget(self) -> None:
        """End the spare's use of libraries, until a job or a notebook names them again."""
        if self._plan.libraries:
            self._plan = self._plan._replace(conditions=_NOTHING.conditions, libraries=[])
        if self.spare is not None and self.spare.libraries:
            self.drop()

    def _adopt(self, plan: Plan, at: float | None = None) -> None:
        self._planned_at = at or time.time()
        has_other_home = self._owner is not None and not self._rules.is_personal  # an import may read it
        libraries = plan.libraries if self._takes_libraries and not has_other_home else []
        conditions = plan.conditions if libraries else _NOTHING.conditions
        if plan.modules or (conditions, libraries) != self._plan[:2]:
            modules = dict.fromkeys([*libraries, *hooks.large_modules(), *plan.modules, *self._plan.modules])
            self._plan = Plan(conditions, libraries, list(modules))

    def _plan_for(self, envelope: Envelope, owner: str | None) -> None:
        """Expect a job's libraries and, as far as its envelope shows them, its conditions."""
        parcel = parcel_of(envelope.fn)
        libraries = [] if parcel is None or "code" in envelope.cfg else parcel["preloads"]
        conditions = self._plan.conditions
        if parcel and libraries and owner is None and "directory" not in envelope.cfg.get("origin", ()):
            sent, folder = parcel.get("environment"), job_folder.folder_of(envelope.cfg)
            if sent and folder and self._rules.job_folders:
                conditions = Conditions(
                    sent["variables"].decode(), sent["file"], folder, kernel_of(envelope.fn)
                )
        self._adopt(Plan(conditions, libraries if conditions.folder else [], []))

    def _suitable_spare(self) -> _Spare:
        spare = self.spare
        if spare is not None:
            spare.read()
            if not spare.child.alive():
                self.drop(has_failed=True)
            elif spare.packages != _package_folders() or not self._may_go_on(spare):
                self.drop()
        if self.spare is None:
            self.spare = _Spare(self._start())
        return self.spare

    def _may_go_on(self, spare: _Spare) -> bool:
        if spare.has_forks and (spare.pending or not spare.libraries.issuperset(self._libraries())):
            return False
        if not spare.libraries or spare.plan is None or spare.plan is self._plan:
            return True
        old, new = spare.plan.conditions, self._plan.conditions
        if not spare.libraries.issubset(self._plan.libraries) or old.folder != new.folder:
            return False
        return old == new or old.changes(self._rules) == new.changes(self._rules)

    def _libraries(self) -> list[str]:
        return _before_any(self._plan.libraries, self._refused)  # a later one may have to follow that library

    def _requests(self, spare: _Spare) -> list[list[Any]]:
        """Return the message with what a spare has yet to learn of the plan, if there is anything."""
        plan, is_new = self._plan, spare.plan is None
        if spare.plan is plan or spare.has_forks:
            return []
        spare.plan = plan
        libraries = self._libraries()
        modules = [name for name in plan.modules if library_of(name) in (OURS, *libraries)]
        modules = [name for name in modules if name not in spare.asked and name not in self._refused]
        if not modules and not is_new:
            return []
        steps = plans.by_library(modules, libraries)
        spare.asked.update(modules)
        spare.libraries.update(steps)
        spare.pending += steps
        packed = Plan(plan.conditions, libraries, modules).packed()
        return [["import", packed, self._rules.is_automatic, self._rules.worker, self._may_fork]]

    def drop(self, *, has_failed: bool = False) -> None:
        """End the spare, once its forks have ended."""
        spare, self.spare = self.spare, None
        if spare is None:
            return
        if has_failed and spare.refused is not None:
            # The later modules of its library may well do the same, and would each cost another spare.
            library = library_of(spare.refused)
            modules = plans.by_library(self._plan.modules, [library]).get(library, [])
            self._refused.update(modules[len(_before_any(modules, [spare.refused])) :])
        elif has_failed:  # a crash, or the system has killed it for its memory
            self._refused.update(spare.pending[:1])
            self.forget()
            self._planned_at = 0.0  # the next one waits for a job, since it may fail too
        spare.release()

    @functools.cached_property
    def _file(self) -> Path | None:
        with contextlib.suppress(OSError, LakeshoreError):
            return None if self._queue is None else plans.path_of(self._rules.store, self._queue)
        return None

    def _read_notebooks_plan(self) -> None:
        """Take a plan that a notebook has written since the last look."""
        if self._file is None:
            return
        with contextlib.suppress(OSError, ValueError, TypeError):  # most workers have no such file
            status = self._file.stat()
            if FileVersion.of(status) != self._file_version:
                self._file_version = FileVersion.of(status)
                self._adopt(plans.unpacked(self._file.read_bytes()), status.st_mtime)


def _package_folders() -> list[str]:
    """Return the part of the import path that a job does not bring itself. A kernel may add to it."""
    return [entry for entry in sys.path if str(entry).endswith("-packages")]


def _before_any(names: list[str], ends: Collection[str]) -> list[str]:
    return names[: next((n for n, name in enumerate(names) if name in ends), None)]
