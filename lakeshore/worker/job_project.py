"""Gives one attempt at a job what its project has: modules, settings and environment variables."""

from __future__ import annotations

import contextlib
import importlib
import os
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from lakeshore.functions import pickler
from lakeshore.functions.project import record, surroundings
from lakeshore.functions.project.record import OpenContent, Project
from lakeshore.functions.reference import from_registry
from lakeshore.planes.place import working_folder
from lakeshore.wire import Envelope
from lakeshore.worker.children.outdated import OutdatedProcess
from lakeshore.worker.options import Rules

if TYPE_CHECKING:
    from lakeshore.functions.project.job_modules import JobModules
    from lakeshore.shipping.git_trees.mount import Mount
    from lakeshore.shipping.moved_values import MoveBack, MoveCall


def stored_project(envelope: Envelope) -> Project:
    """Return a job's project. That of a pool's call from an earlier release has only an import path."""
    match envelope.fn:
        case {"project": dict(project)}:
            return cast("Project", project)
        case {"pooled": {"caller": {"machine": machine, "pid": pid, "path": path}}} if pid != os.getpid():
            return Project(machine=machine, submitter=str(pid), path=path)
    return Project()


def kernel_of(envelope: Envelope) -> str:
    """Return what identifies the notebook's process that a call comes from, or "" for any other submitter."""
    match envelope.fn:
        case {"project": {"surroundings": {"kernel": str(kernel)}}}:
            return kernel
    return str(envelope.fn.get("kernel", ""))


def has_copies(envelope: Envelope) -> bool:
    """Return whether a job has copies of modules, which are reference cycles."""
    return "project" in envelope.fn and "copied" in stored_project(envelope)


class JobProject:
    """Call `open`, load the function, call `begin`, run the function within `settings`, and `close`."""

    def __init__(
        self, envelope: Envelope, rules: Rules, open_content: OpenContent, note: Callable[[str], object]
    ) -> None:
        self._envelope = envelope
        self._rules = rules
        self._open_content = open_content
        self._note = note
        self._ending = contextlib.ExitStack()
        self.settings = contextlib.ExitStack()
        self._finish_settings: Callable[[], object] = bool
        self.modules: JobModules | None = None

    def open(self, mount: Mount | None, *, may_move: bool) -> None:
        """Prepare the process.

        Raises
        ------
        OutdatedProcess
            If the job `may_move` to a new process, and needs one. None of its code has run by then.
        """
        rules = self._rules
        project = stored_project(self._envelope)
        if not rules.allow_pickled:  # every part of a project can make the worker run code
            surroundings.note_ignored(project.get("surroundings"), self._note)
            project = Project()
        if self._has_modules(project, mount) or rules.rank is not None:
            self._open_modules(project, mount, may_move=may_move)
        set_by_imports = self._take_preloaded(project)
        applied = surroundings.applied(
            project.get("surroundings"),
            open_content=self._open_content,
            note=self._note,
            is_automatic=rules.is_own_worker_of(kernel_of(self._envelope)),
            is_child=rules.is_child,
        )
        self._ending.callback(self.settings.close)
        self._finish_settings = self.settings.enter_context(applied)
        os.environ.update(set_by_imports)
        for library in project.get("required_preloads", ()):
            # The job may not need the library, and otherwise its own import raises the error.
            with contextlib.suppress(Exception):
                importlib.import_module(library)
        if self.modules is not None and "changes" in project:
            self._load_changes(project)

    def _take_preloaded(self, project: Project) -> dict[str, str]:
        """Check what a spare has imported ahead of the job, and return the variables that this has set."""
        if not self._rules.is_child or "preloads" not in project or "code" in self._envelope.cfg:
            return {}
        from lakeshore.worker.spares import imports  # a worker on a thread does not need it
        from lakeshore.worker.spares.plan import Conditions

        stored = project["surroundings"]["variables"]
        variables = bytes(self._open_content(stored) if isinstance(stored, str) else stored)
        file, kernel = project["surroundings"]["file"], kernel_of(self._envelope)
        conditions = Conditions(variables.decode(), file, working_folder() or "", kernel)
        own = [] if self.modules is None else [*self.modules.bundle.modules, *self.modules.copies]
        return imports.begin_job(project["preloads"], conditions, own, self._rules)

    def _has_modules(self, project: Project, mount: Mount | None) -> bool:
        """Return whether the job runs the submitter's code, instead of the worker's own version."""
        fn = self._envelope.fn
        if self._rules.registry and not fn.get("bound") and from_registry(self._rules.registry, fn):
            return False
        return "submitter" in project and (mount is not None or "code" not in self._envelope.cfg)

    def _open_modules(self, project: Project, mount: Mount | None, *, may_move: bool) -> None:
        from lakeshore.functions.project import loader  # many jobs have no modules
        from lakeshore.shipping.moved_paths import moved

        cfg = self._envelope.cfg
        pooled = self._envelope.fn.get("pooled")
        is_hosted = "directory" in cfg.get("origin", ()) or ("files" in cfg and moved.get() is not None)
        site = loader.Site(
            is_child=self._rules.is_child,
            open_content=self._open_content,
            note=self._note,
            mount=mount,
            pool=(pooled.get("caller") or {}).get("pool", "") if isinstance(pooled, dict) else None,
            files=cast("str", cfg.get("files", "")) if is_hosted else None,
        )
        modules = loader.prepare(project, site, self._ending)
        if modules.needs_new_process() and may_move:
            raise OutdatedProcess("the process has another version of the job's modules")
        if self._rules.rank is not None:  # as under torchrun, also for a job that has no path of its own
            modules.path.append(os.getcwd())  # noqa: PTH109 - the path consists of strings
        modules.open()
        self.modules = modules

    def _load_changes(self, project: Project) -> None:
        """Load the changes of a job that is otherwise no pickle, and so may come from another Python."""
        if project.get("python") in ("", sys.implementation.cache_tag):
            pickler.loads(record.read(project["changes"], self._open_content))
        else:
            self._note("this job lacks your changes to its modules, because its worker runs another Python")

    def has_source_of(self, module: object) -> bool:
        """Return whether the job imports a module from the submitted source."""
        return self.modules is not None and module in self.modules.bundle.modules

    def moved(self, relocate: MoveCall, call: list[Any]) -> MoveBack:
        """Give the call, the copies and the changes the paths of the host."""
        modules = self.modules
        if modules is None:
            return relocate(call)
        copies = [vars(modules.modules[name]) for name in modules.copies]
        with modules.hidden():  # the paths in an imported module are those of the host already
            return relocate([*call, *copies, modules.changes])

    def begin(self) -> None:
        """Finish the preparation, once the function has been loaded."""
        if self.modules is not None:
            self.modules.begin()
        self._finish_settings()

    def close(self) -> None:
        """Undo `open`."""
        self._ending.close()
