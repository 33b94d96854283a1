"""Run a job whose worker cannot use its directory in a tree of its owner, with its standby files."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import socket
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from lakeshore import settings
from lakeshore.base.text import some
from lakeshore.operations.stored import WorkspaceReport, Written
from lakeshore.outputs.owner_folders import JobRecord, OwnerFolder
from lakeshore.outputs.tree_area import TreeArea
from lakeshore.shipping import traces
from lakeshore.shipping.hidden import is_hidden
from lakeshore.shipping.manifest import FileOptions, Manifest
from lakeshore.shipping.moved_values import MoveCall
from lakeshore.shipping.owner_copies import OwnerCopies
from lakeshore.shipping.owner_trees.attempt import FarTreeMove, NearTreeMove
from lakeshore.shipping.owner_trees.workspace import PLACE, TreeWorkspace
from lakeshore.shipping.packs import FIRST_VERSION, Packer
from lakeshore.shipping.standby import FarMove, StandbyMove, has_only_waited
from lakeshore.shipping.workspace import HostedJob, Workspace
from lakeshore.shipping.written_files import changed_since
from lakeshore.tracking import accesses, native
from lakeshore.wire import resumable
from lakeshore.worker.job_folder import Displacement
from lakeshore.worker.outcome import Done, Failed
from lakeshore.worker.running.state import RunState

_SHARE_IT: Final = "copy the data to a directory that the worker can read, such as /data, and use that path"
_TICK_SECONDS: Final = 0.02
"""How far file times may lag behind the clock."""
_MOST_NAMED: Final = 100


class OwnerWorkspace:
    """One attempt with the files that a job's owner has on this machine."""

    def __init__(self, state: RunState, displacement: Displacement) -> None:
        self._state = state
        self._displacement = displacement
        self._owners = OwnerFolder(state.owner_name())
        self._folder = self._owners.counterpart_of(displacement.folder)
        self._earlier = self._owners.record_of(state.claimed.id) if state.claimed.fence > 1 else None
        if self._earlier is not None and self._earlier.n_waits:  # a worker of 0.5.0 has made it wait
            has_only_waited.set(self._earlier.n_waits == state.claimed.fence - 1)
            self._earlier = None
        self._record = self._earlier or JobRecord(state.claimed.id, state.rules.store, time.time(), {})
        self._has_news = False
        self._unsent: list[WorkspaceReport] = []

    @property
    def has_started_elsewhere(self) -> bool:
        """Whether an earlier attempt of the job may have run in another directory."""
        return self._state.claimed.fence > 1 and self._earlier is None and not has_only_waited.get()

    def run(
        self, describe: Callable[[], HostedJob], call: Callable[[MoveCall | None], Done | Failed]
    ) -> Done | Failed:
        """Enter the directory, and make the `call` there. `describe` returns the job as a host has it."""
        with contextlib.ExitStack() as ending:
            try:
                ending.enter_context(self._owners.in_use())
                self._folder.mkdir(parents=True, exist_ok=True)
                os.chdir(self._folder)
            except OSError as exc:
                return Failed(
                    type(exc).__name__,
                    f"the worker cannot create the job's directory {self._folder} ({exc.strerror}). Give the "
                    "worker a LAKESHORE_HOME that is writable and has free space",
                )
            self._explain()
            if not self._state.rules.allow_pickled:  # a sent file can make the worker run code
                return call(None)
            return self._run_with_files(self._adapted(describe()), call)

    @property
    def _is_recorded(self) -> bool:
        return "pooled" not in self._state.envelope.fn and not self._state.rules.rank

    def _needs_shared_folder(self, job: HostedJob) -> bool:
        """Return whether a job must run in the owner's directory itself, and not in a tree."""
        cfg = self._state.envelope.cfg
        if "sweep" in cfg and "process" in cfg and "own_folder" not in cfg:  # with --share-files
            return True
        if self._folder == self._owners.projects or self._folder.resolve() != self._folder:
            return True
        # A worker of 0.5.0 has started it there, so its snapshot and its checkpoints have those paths.
        if self._state.claimed.fence == 1 or TreeArea(self._owners.path).knows(self._record.job):
            return False
        remembered = job.remembered()
        has_place = any(type(each) is dict and PLACE in each for each in remembered)
        return not has_place and (self._earlier is not None or bool(remembered))

    def _start_in(self, place: str) -> None:
        envelope = self._state.envelope
        if self._is_recorded:
            self._owners.save(self._record)
            if "process" in envelope.cfg or resumable.resumes(envelope.fn):
                self._state.sink.remember({PLACE: place})

    def _explain(self) -> None:
        cfg = self._state.envelope.cfg
        if self._displacement.why:
            place = f"{self._folder} on {socket.gethostname()}"
            self._state.note(f"{self._displacement.why}, so this job runs in a version of {place}")
        if "files" in cfg and not self._state.rules.allow_pickled:
            self._state.note("the job's files are not transferred, because the worker lacks --allow-pickled")

    def _adapted(self, job: HostedJob) -> HostedJob:
        options = job.options
        if "files" not in options:
            options = FileOptions(files=Manifest().packed(), is_call="origin" not in options)
        packer = Packer(job.store, self._state.envelope.prefix)
        return dataclasses.replace(
            job,
            options=options,
            store=packer.add if self._state.envelope.v >= FIRST_VERSION else job.store,
            root=self._owners.path,
            notebook_folders=self._owners.projects,
            report=lambda facts: self._report(job, packer.finish(facts)),
            stores_all="pooled" not in self._state.envelope.fn,
            advice=_SHARE_IT,
            copies=partial(OwnerCopies, owners=self._owners, note=job.note),
        )

    def _run_with_files(
        self, job: HostedJob, call: Callable[[MoveCall | None], Done | Failed]
    ) -> Done | Failed:
        code = None if job.mount is None else job.mount.folder
        strays = StrayFiles(self._displacement.folder, self._state.root(), code, self._note_unless_forked)
        is_near = self._displacement.is_near
        if self._needs_shared_folder(job):
            space = Workspace(dataclasses.replace(job, move=StandbyMove if is_near else FarMove))
            if self._is_recorded:
                self._owners.save(self._record)
        else:
            job = dataclasses.replace(job, move=NearTreeMove if is_near else FarTreeMove)
            space = TreeWorkspace(job, self._owners, self._state.envelope.parent, self._start_in)
        with space.provided() as relocate, strays.watching():
            self._adopt_earlier_files()
            try:
                outcome = call(relocate)
                space.will_continue = not isinstance(outcome, Done) or self._state.cancel.stopping()
            finally:
                if self._state.cancel.stopping() and not job.is_forked():
                    self._state.sink.finish()  # so that a cancelled job can still list its files
        if self._is_recorded and isinstance(outcome, Done) and not self._record.files:
            self._owners.forget(self._record.job)
        return outcome

    def _note_unless_forked(self, text: str) -> None:
        if not self._state.is_forked() and not self._state.cancel.stopping():
            self._state.note(text)

    def _adopt_earlier_files(self) -> None:
        """Without a tree, count the files of earlier attempts as written. A killed one has stored none."""
        tracer = traces.current.get()
        if tracer is not None and self._earlier is not None:
            files = changed_since(self._folder, self._earlier.started_at - _TICK_SECONDS)
            tracer.add_written(str(self._folder / file.name) for file in files)

    def _report(self, job: HostedJob, facts: WorkspaceReport) -> None:
        written = [Written(*fields) for fields in facts.get("written", ())]
        for file in written:
            self._record.files[str(self._folder / file.name)] = [file.size_bytes, file.modified_ns]
        if written:
            self._owners.save(self._record)
        self._unsent.append(facts)
        # Each report is a request, and most calls leave no trace.
        self._has_news |= any(map(facts.get, ("written", "removed", "created", "sent")))
        if self._has_news or not job.options.get("is_call"):
            while self._unsent:
                job.report(self._unsent.pop(0))
        if not self._state.cancel.stopping() and "process" not in self._state.envelope.cfg:
            self._note_files(job, facts, written)

    def _note_files(self, job: HostedJob, facts: WorkspaceReport, written: list[Written]) -> None:
        """Say in the log what the kernel says after a cell."""
        if found := facts.get("found"):
            job.note(f"the job used {some(found)}, which an earlier job of yours left on the worker")
        if stored := [file.name for file in written if file.content is not None]:
            job.note(f"the job wrote {some(stored)}. To download: %lakeshore fetch {job.id}")
        if removed := facts.get("removed"):
            job.note(f"the job removed {some(removed)}. To remove your copy too: %lakeshore fetch {job.id}")
        if unstored := [file.name for file in written if file.content is None]:
            job.note(f"{some(unstored)} was not stored with the job, and stays in {self._folder}")


class StrayFiles:
    """Watches one attempt of a job from `folder`. `root` is that of its keys, and `code` its git tree."""

    def __init__(self, folder: str, root: Path, code: Path | None, note: Callable[[str], object]) -> None:
        home = os.path.join(os.path.expanduser("~"), "")  # noqa: PTH111, PTH118 - they raise no error
        self._home = None if f"{folder}{os.sep}".startswith(home) else home  # a member's own worker
        ours = (f"{settings.read().home.resolve()}{os.sep}", f"{root}{os.sep}")
        self._ours = tuple(each for each in ours if each.startswith(home))
        self._code = None if code is None else f"{code}{os.sep}"
        self._note = note
        self._in_home: set[str] = set()
        self._in_code: set[str] = set()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Watch the block, and then write the notes to the job's log."""
        try:
            with native.reporting(), accesses.watching_events(self._on_open, ("open",)):
                accesses.skip_reads(self._on_open)
                yield
        finally:
            self._explain()

    def _on_open(self, _: str, arguments: tuple[Any, ...]) -> None:
        given, _, flags = arguments
        if isinstance(given, int) or not flags & accesses.WRITING:
            return
        path = accesses.absolute(given)
        if "/__pycache__/" in path or len(self._in_home) + len(self._in_code) >= _MOST_NAMED:
            return
        if self._code is not None and path.startswith(self._code):
            self._in_code.add(path.removeprefix(self._code))
        elif self._home is not None and path.startswith(self._home) and not path.startswith(self._ours):
            name = path.removeprefix(self._home)
            if not is_hidden(name):  # libraries keep their caches and logins there
                self._in_home.add(f"~/{name}")

    def _explain(self) -> None:
        if self._in_home:
            self._note(
                f"the job wrote {some(sorted(self._in_home))} in your home directory on the worker, whose "
                "files do not come back. Use a path within your project instead"
            )
        if self._in_code:
            self._note(
                f"the job wrote {some(sorted(self._in_code))} in {self._code}, which is a temporary copy of "
                "your repository. Use a path that is relative to the working directory instead"
            )
