"""The worker's side: it keeps the plan of one slot, and has the slot's idle child follow it."""

from __future__ import annotations

import contextlib
import functools
import os
import time
from pathlib import Path
from typing import Any, Final

from lakeshore.base.file_version import FileVersion
from lakeshore.base.integrations.registry import package_of
from lakeshore.errors import LakeshoreError
from lakeshore.wire import Envelope
from lakeshore.worker.children.child_process import START_WAIT, ChildProcess
from lakeshore.worker.job_project import stored_project
from lakeshore.worker.preloading import plan as plans
from lakeshore.worker.preloading.plan import Plan

KEPT_SECONDS: Final = 3600.0
"""How long a plan holds. After that, the worker gives the memory of the libraries back."""


def is_enabled() -> bool:
    """Return whether this worker preloads libraries."""
    return os.environ.get("LAKESHORE_PRELOAD") != "0"


class _Progress:
    """How far one child has followed a plan. `importing` is the last module that it has announced."""

    def __init__(self, child: ChildProcess, plan: Plan) -> None:
        self.child = child
        self.plan = plan
        self.importing = ""
        self.is_busy = True

    def read(self, *, wait: bool) -> None:
        """Take the child's messages. With `wait`, continue until it has finished, or takes too long."""
        until = time.monotonic() + START_WAIT
        while self.is_busy and time.monotonic() < until and (wait or self.child.has_news()):
            messages = self.child.listen(lambda name, text: None)  # the notebook has shown that output
            if messages is None:
                return
            for message in messages:
                self._take(*message)

    def _take(self, kind: str, id: str, fence: int, *fields: Any) -> None:
        if kind == "importing":
            self.importing = fields[0]
        elif kind == "preloaded":
            self.is_busy = False


class Preloader:
    """Decides what the idle child of a slot imports, and whether a job may use that child."""

    def __init__(self, store: str, queue: str | None) -> None:
        self._store = store
        self._queue = queue
        self._plan: Plan | None = None
        self._planned_at = 0.0
        self._file_version: FileVersion | None = None
        self._progress: _Progress | None = None
        self._refused: set[str] = set()  # the modules whose import has ended a child

    def note_job(self, packed: bytes | None) -> None:
        """Take the plan that a child has reported after a job: None if unchanged, and empty for no plan."""
        self._planned_at = time.time()
        if packed is not None:
            self._plan = plans.unpacked(packed) if packed else None

    def has_plan(self) -> bool:
        """Return whether there is anything to import."""
        self._read_notebooks_plan()
        if time.time() - self._planned_at > KEPT_SECONDS:
            self._plan = None
        return self._plan is not None

    def has_begun_in(self, child: ChildProcess | None) -> bool:
        """Return whether a child was given a plan, and no job since."""
        return self._progress is not None and self._progress.child is child

    def advance(self, child: ChildProcess) -> bool:
        """Let a child that has run no job follow the plan. Return False if it must be replaced instead."""
        plan = self._plan if self.has_plan() else None
        progress = self._progress if self.has_begun_in(child) else None
        if progress is not None:
            progress.read(wait=False)
            if not child.alive():
                self._refuse_rest(progress)
                return False
            if plan is None or not _extends(plan, progress.plan):
                return False
        if plan is not None and (progress is None or not (progress.is_busy or progress.plan is plan)):
            modules = [name for name in plan.modules if name not in self._refused]
            child.send("preload", plan._replace(modules=modules).packed())
            self._progress = _Progress(child, plan)
        return True

    def hand_over(self, envelope: Envelope) -> bool:
        """End the preloading for a job. Return False if the job needs another child.

        The child itself checks the job's variables and import path.
        """
        progress, self._progress = self._progress, None
        assert progress is not None
        if not stored_project(envelope).get("preloads") or "code" in envelope.cfg:
            return False
        progress.read(wait=False)
        if progress.is_busy:
            used = {"", "lakeshore", *(package_of(each[0]) for each in envelope.fn.get("uses", ()))}
            if package_of(progress.importing) not in used:  # a new child starts sooner than that import ends
                return False
            progress.child.send("stop preloading")
            progress.read(wait=True)
        return not progress.is_busy

    def _refuse_rest(self, progress: _Progress) -> None:
        """Leave out the module that has ended a child, and the later ones of its library, which may too."""
        modules = progress.plan.modules
        if not progress.is_busy or progress.importing not in modules:
            self._plan = None  # something else has killed it, perhaps for its memory
            return
        later = modules[modules.index(progress.importing) :]
        self._refused.update(name for name in later if package_of(name) == package_of(progress.importing))

    @functools.cached_property
    def _file(self) -> Path | None:
        with contextlib.suppress(OSError, LakeshoreError):
            return None if self._queue is None else plans.path_of(self._store, self._queue)
        return None

    def _read_notebooks_plan(self) -> None:
        """Take a plan that a notebook has written since the last look, and add what jobs have imported."""
        if self._file is None:
            return
        with contextlib.suppress(OSError, ValueError, TypeError):  # most workers have no such file
            status = self._file.stat()
            if FileVersion.of(status) == self._file_version:
                return
            self._file_version = FileVersion.of(status)
            plan = plans.unpacked(self._file.read_bytes())
            earlier = [] if self._plan is None else self._plan.modules
            modules = plans.in_import_order([*plan.modules, *earlier], [*plan.libraries, "lakeshore"])
            self._plan = plan._replace(modules=modules) if plan.libraries else None
            self._planned_at = status.st_mtime


def _extends(plan: Plan, earlier: Plan) -> bool:
    """Return whether a child that has followed the earlier plan can go on with this one."""
    begins_alike = plan.libraries[: len(earlier.libraries)] == earlier.libraries
    return begins_alike and plan.conditions == earlier.conditions
