"""Give a job its code and its working directory: locally, in a sweep, on a host, or for its owner."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from lakeshore import settings
from lakeshore.errors import TransportError
from lakeshore.job_files import journal
from lakeshore.planes.place import working_folder
from lakeshore.wire.notice import KIND as NOTICE
from lakeshore.worker import job_folder, os_process
from lakeshore.worker.outcome import Done, Failed, failed
from lakeshore.worker.running.state import RunState
from lakeshore.worker.running.uploads import Uploads

if TYPE_CHECKING:
    from lakeshore.operations.stored import WorkspaceReport
    from lakeshore.shipping.git_trees.mount import Mount
    from lakeshore.shipping.manifest import FileOptions
    from lakeshore.shipping.moved_values import MoveCall
    from lakeshore.shipping.own_folders.running import SweptJob
    from lakeshore.shipping.workspace import HostedJob
    from lakeshore.worker.remote import RemoteFiles

_SHARED_PROCESS: Final = (
    "this job shares its process and its directory with the jobs of other owners, because the worker runs on "
    "Windows, or has registered functions that cannot be sent to a child process"
)


class Folders:
    """Prepares the place where a function runs.

    `call` runs the function there. It gets the job's mounted code, and on a host a way to move its paths.
    """

    def __init__(
        self,
        state: RunState,
        uploads: Uploads,
        call: Callable[[Mount | None, MoveCall | None], Done | Failed],
    ) -> None:
        self._state = state
        self._uploads = uploads
        self._call = call

    def call_inside(self) -> Done | Failed:
        """Call the function in its place."""
        state = self._state
        has_owner = state.claimed.owner is not None and state.envelope.fn.get("kind") != NOTICE
        if has_owner and state.rules.is_child and not state.rules.is_personal:
            from lakeshore.worker.running.shared_account import enter_home  # most jobs have no owner

            enter_home(state.owner_name())  # a child serves only one owner
        remote = state.rules.remote
        return self._call_here(None) if remote is None else self._call_mounted(remote)

    def _call_mounted(self, remote: RemoteFiles) -> Done | Failed:
        """Call the function with the job's own code first on the import path."""
        claimed = self._state.claimed
        owner = "" if claimed.owner is None else self._state.owner_name()
        try:
            with remote.mounted(self._state.envelope.cfg, claimed.id, owner) as mount:
                origin = self._state.envelope.cfg.get("origin")
                # A thread of a kernel must not change that kernel's directory or modules.
                is_in_kernel = settings.kernel_host() and not os_process.owns_the_process()
                is_hosted = settings.client_environment() and not is_in_kernel
                if isinstance(origin, dict) and "directory" in origin and is_hosted:
                    return self._call_hosted(mount, origin)
                return self._call_here(mount)
        except TransportError as exc:
            if exc.code == "archive_refused":
                return failed(exc, refused=True)
            raise

    def _call_here(self, mount: Mount | None) -> Done | Failed:
        """Call the function in the working directory."""
        rules, cfg = self._state.rules, self._state.envelope.cfg
        if self._state.claimed.owner is not None and self._state.envelope.fn.get("kind") != NOTICE:
            if not rules.is_child:
                self._state.note(_SHARED_PROCESS)
            elif rules.job_folders and (displacement := job_folder.displacement_of(self._state.envelope)):
                return self._call_displaced(mount, displacement)
        if rules.job_folders and "process" in cfg and (refusal := self._refusal_of_cell()):
            return refusal
        if rules.job_folders and (note := job_folder.why_elsewhere(self._state.envelope)):
            self._state.note(note)
        if "record" not in cfg and (swept := self._swept()):  # release 0.6.0 has stored a baseline instead
            from lakeshore.shipping.own_folders.running import own_folder, tree_for

            with own_folder(swept, tree_for(swept, settings.home())):
                return self._call(mount, None)
        try:
            return self._call_viewing(mount, None)
        finally:
            if rules.remote is not None and "record" in cfg:
                from lakeshore.worker.running.kept_uploads import upload  # only a server's jobs need it

                upload(self._state, self._uploads.attach)

    def _call_viewing(self, mount: Mount | None, relocate: MoveCall | None) -> Done | Failed:
        """Call a job of the magics with its view of the files. Any other may write them unseen."""
        state = self._state
        has_view = "record" in state.envelope.cfg
        if has_view and state.rules.is_child and state.rules.allow_pickled and working_folder():
            from lakeshore.worker.running.project_view import following  # a plain call does without it

            with following(state, self._uploads.outputs.is_key):
                return self._call(mount, relocate)
        started_at = journal.file_time()
        try:
            return self._call(mount, relocate)
        finally:
            if not str(state.envelope.fn.get("module")).startswith("lakeshore.kernel"):  # that is the user
                journal.note_unseen(f"{settings.home()}/{journal.FOLDER}", started_at)

    def _refusal_of_cell(self) -> Failed | None:
        state = self._state
        why = job_folder.why_refused(
            state.envelope.cfg, has_started=state.claimed.fence > 1, is_automatic=state.rules.is_automatic
        )
        return None if why is None else Failed("DirectoryGone", why, refused=True)

    def _call_displaced(self, mount: Mount | None, displacement: job_folder.Displacement) -> Done | Failed:
        """Call the function in the directory of its owner and project, with the files that were sent."""
        from lakeshore.worker.running.owner_workspace import OwnerWorkspace  # few workers need shipping

        place = OwnerWorkspace(self._state, displacement)
        if (
            place.has_started_elsewhere
            and "process" in self._state.envelope.cfg
            and (refusal := self._refusal_of_cell())
        ):
            return refusal
        return place.run(
            partial(self._hosted_job, mount, displacement.folder), partial(self._call_offering, mount)
        )

    def _call_offering(self, mount: Mount | None, relocate: MoveCall | None) -> Done | Failed:
        """Call the function, and let its owner fetch what it writes meanwhile."""
        from lakeshore.worker.live_files.offer import offering  # most jobs have no owner

        if "pooled" in self._state.envelope.fn or self._state.rules.rank:
            return self._call(mount, relocate)
        with offering(self._state.claimed):
            return self._call(mount, relocate)

    def _call_hosted(self, mount: Mount | None, origin: dict[str, Any]) -> Done | Failed:
        """Call the function in its directory on the host of an agent, with the files that were sent."""
        from lakeshore.shipping.job_imports import unload_kept_modules  # only a host needs shipping

        cfg = self._state.envelope.cfg
        root = self._state.rules.root
        try:
            os_process.enter_hosted_folder(origin, root)
        except OSError as exc:
            return Failed(
                type(exc).__name__,
                f"the job cannot run in the directory {exc.filename!r} on the host ({exc.strerror}). Create "
                "the directory, or connect again and pass another directory to --cd",
                refused=True,
            )

        if "files" not in cfg:
            unload_kept_modules()
            return self._call(mount, None)
        from lakeshore.shipping.workspace import workspace

        job = self._hosted_job(mount, origin["folder"], is_in_users_folder=origin["directory"] is not None)
        with workspace(job) as relocate:
            return (self._call_viewing if job.swept is None else self._call)(mount, relocate)

    def _hosted_job(self, mount: Mount | None, folder: str, *, is_in_users_folder: bool = False) -> HostedJob:
        from lakeshore.shipping.workspace import HostedJob

        cfg = self._state.envelope.cfg
        root = self._state.rules.root
        claimed = self._state.claimed
        return HostedJob(
            options=cast("FileOptions", cfg),
            submitted_from=folder,
            is_in_users_folder=is_in_users_folder,
            root=root,
            notebook_folders=root / os_process.NOTEBOOK_FOLDERS,
            mount=mount,
            open_content=self._state.open,
            note=self._state.note,
            report=self._report,
            store=self._uploads.attach,
            is_forked=self._state.is_forked,
            remember=self._state.sink.remember,
            remembered=self._state.sink.remembered if claimed.fence > 1 else list,
            swept=self._swept(),
            id=claimed.id,
            rank=self._state.rules.rank,
        )

    def _swept(self) -> SweptJob | None:
        cfg = self._state.envelope.cfg
        if "own_folder" not in cfg or not self._state.rules.allow_pickled:
            return None
        if sys.platform == "win32" or not Path.cwd().name:
            self._state.note(
                f"the jobs of this sweep share the files in {Path.cwd()}, so give those different names"
            )
            return None
        from lakeshore.operations.members import Members
        from lakeshore.shipping.own_folders.running import SweptJob

        return SweptJob(
            id=self._state.claimed.id,
            option=cfg["own_folder"],
            members=Members.of(self._state.envelope),
            note=self._state.note,
            report=self._report,
            is_forked=self._state.is_forked,
        )

    def _report(self, facts: WorkspaceReport) -> None:
        from lakeshore.operations.stored import workspace_frames

        self._state.sink.variables(workspace_frames(facts))
