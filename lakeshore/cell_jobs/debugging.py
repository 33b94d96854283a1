"""Make ``%debug``, ``%pdb`` and ``%lakeshore debug`` open a job's frames, or say why they cannot.

The frames are read and rebuilt when the debugger opens, so a failure that nobody debugs loads nothing.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import traceback
from collections.abc import Callable, Iterator
from types import CodeType, TracebackType
from typing import TYPE_CHECKING, Any, Final

from lakeshore.base.patching import Patches, replaced
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import first_line, visible
from lakeshore.errors import DispatchError, LakeshoreError
from lakeshore.notebook.tables import say
from lakeshore.states import State

if TYPE_CHECKING:
    from lakeshore.cell_jobs.rebuilt_frames import RebuiltFrames
    from lakeshore.cells.frames import Frame
    from lakeshore.planes.contract import JobRow, Plane

_ATTRIBUTE: Final = "_lakeshore_post_mortem"
_NO_FRAMES: Final = (
    "there are no frames to debug, because this error was raised neither by code in this notebook nor by "
    "that of a job. To open a job that has failed, run %lakeshore debug JOB"
)
_COPIES: Final = (
    "these frames are copies from the job, which has ended. Large values are summarized, and global "
    "variables have their current values in the notebook"
)
_NO_VALUES: Final = (
    "the frames have no variables here. Other users can read this store, so the variables stayed in the "
    "LAKESHORE_HOME of the job's worker. To see them, debug the job with that account on that machine"
)
_MOST_NAMED: Final = 10
_patches = Patches()


def watch_debugger(shell: Any, magic: CodeType) -> None:
    """Redirect the shell's post-mortem debugger for the errors of jobs, and those that `magic` raises."""

    def redirecting(debugger: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(debugger)
        def redirected(force: bool = False) -> None:
            if force or shell.call_pdb:
                _debug_last(shell, magic, functools.partial(debugger, force=force))

        return redirected

    restore_debugger()
    _patches.add(lambda: shell, "debugger", redirecting)


def restore_debugger() -> None:
    """Give the shell its own debugger back."""
    _patches.restore()


def attach_frames(error: BaseException, frames: list[Frame] | None, namespace: dict[str, Any]) -> None:
    """Let the debugger open in a cell's frames. Call this after loading the job's variables."""
    from lakeshore.cell_jobs.rebuilt_frames import RebuiltFrames  # most cells succeed

    if frames:
        vars(error)[_ATTRIBUTE] = RebuiltFrames(frames, namespace)


def failed_among(plane: Plane, ref: str, ids: list[str]) -> str:
    """Return the job to debug: the only one that `ref` refers to, or else the only one that has failed.

    Raises
    ------
    DispatchError
        If none or several of them have failed.
    """
    if len(ids) == 1:
        return ids[0]
    rows = [row for row in map(plane.get, ids) if row is not None]
    failed = [row for row in rows if row["state"] == State.FAILED] or list(filter(_may_have_frames, rows))
    if len(failed) == 1:
        return failed[0]["id"]
    if not failed:
        raise DispatchError(f"there are no frames to debug, because none of the jobs of {ref} has failed")
    lines = [f"{len(failed)} of the {len(ids)} jobs of {ref} have failed. To open one, pass its id:"]
    lines += [f"  {row['id']}  {visible(first_line(row['error'] or '', 80))}" for row in failed[:_MOST_NAMED]]
    if len(failed) > _MOST_NAMED:
        lines.append(f"  and {len(failed) - _MOST_NAMED} more")
    raise DispatchError(shorten_ids("\n".join(lines)))


def _may_have_frames(row: JobRow) -> bool:
    """Return whether a job was interrupted, or is being retried after an error."""
    if row["state"] == State.CANCELLED:
        return "interrupted_at" in row
    return row["state"] != State.SUCCEEDED and bool(row["error"])


def debug_job(shell: Any, plane: Plane, id: str) -> None:
    """Open the debugger in the frames of a job's last error.

    Raises
    ------
    DispatchError
        If the job has no frames, or belongs to another member.
    """
    frames = _stored_frames(shell, plane, id)
    _open(shell, frames, functools.partial(shell.InteractiveTB.debugger, force=True))


def _debug_last(shell: Any, magic: CodeType, debugger: Callable[[], None]) -> None:
    """Debug the failure that a panel has shown, or else the kernel's last exception."""
    from lakeshore.notebook import shown_failures  # loading the extension needs neither
    from lakeshore.queues import failures

    error = getattr(sys, "last_value", None)
    job = failures.job_of(error)
    frames = getattr(error, "__dict__", {}).get(_ATTRIBUTE)
    shown = shown_failures.latest()
    if shown is not None and (job is None or shown.id != job.id):
        job, frames = shown, None
    is_ours = _ends_in_magic(getattr(sys, "last_traceback", None), magic, shell.user_global_ns)
    if frames is not None:
        say([_COPIES])
        _open(shell, frames, debugger)
    elif job is not None:
        try:
            frames = _stored_frames(shell, job.plane, job.id)
        except LakeshoreError as problem:
            say([str(problem)])
            if error is not None and not is_ours:  # the notebook's own frames may still be of use
                debugger()
        else:
            _open(shell, frames, debugger)
    elif is_ours:
        say([_NO_FRAMES])
    else:
        debugger()


def _stored_frames(shell: Any, plane: Plane, id: str) -> RebuiltFrames:
    """Read the frames of a job, and say what they are."""
    from lakeshore.cell_jobs.rebuilt_frames import RebuiltFrames  # as above
    from lakeshore.cells.consent import has_consent
    from lakeshore.operations import post_mortems
    from lakeshore.planes.base import existing_row

    row = existing_row(plane, id, "debug")
    found = post_mortems.read(plane, row)
    if found is None:
        raise DispatchError(shorten_ids(f"there are no frames to debug, because job {id} {_why_none(row)}"))
    if isinstance(found.frames, dict):
        if "like" not in found.frames:
            raise DispatchError(f"the frames of this job could not be stored: {found.frames.get('problem')}")
        note = f"job {id} has failed at the same place as earlier jobs, and only those have kept their frames"
        note = shorten_ids(f"{note}. To get its own, repeat it with %lakeshore rerun {id}")
        first = plane.get(found.frames["like"])
        if first is None or first["error"] is None:  # it has been deleted or requeued
            raise DispatchError(note)
        say([note])
        return _stored_frames(shell, plane, found.frames["like"])
    subject = f"job {id}"
    if found.attempt == row["attempt"] and row["state"] != State.RUNNING:
        subject += f" ({visible(first_line(row['error'] or '', 200))})"
    else:
        subject = f"attempt {found.attempt} of {subject}"
    note = f"these frames are copies from {subject}. Large values are summarized"
    say([shorten_ids(note), *([] if found.has_values else [_NO_VALUES])])
    return RebuiltFrames(found.frames, shell.user_ns, is_trusted=found.is_own or has_consent(plane, id))


def _why_none(row: JobRow) -> str:
    if row["state"] == State.SUCCEEDED:
        return "has succeeded"
    if row["state"] == State.RUNNING:
        return f"is still running. To see where it is, run %lakeshore stack {row['id']}"
    if row["state"] == State.QUEUED:
        return "is queued"
    if row["state"] == State.CANCELLED and "interrupted_at" not in row:
        return "was cancelled. A job keeps its frames if you stop it with %lakeshore interrupt instead"
    error = visible(first_line(row["error"] or "", 200))
    if 'File "' not in (row["traceback"] or ""):
        return f"did not end with an exception in its own code: {error}"
    return f"has stored none. Calls of executors and whole notebooks never do. The job ended with {error}"


def _ends_in_magic(last: TracebackType | None, magic: CodeType, namespace: dict[str, Any]) -> bool:
    """Return whether a traceback passes through the magic, and through no code of the notebook after it."""
    for frame, _ in reversed(list(traceback.walk_tb(last))):
        if frame.f_code is magic:
            return True
        if frame.f_globals is namespace:
            break
    return False


def _open(shell: Any, frames: RebuiltFrames, debugger: Callable[[], None]) -> None:
    with _as_last_traceback(shell, frames.error):
        debugger()


@contextlib.contextmanager
def _as_last_traceback(shell: Any, error: Exception) -> Iterator[None]:
    """Put an error in each place where some version of IPython looks for the one to debug."""
    rebuilt = error.__traceback__
    assert rebuilt is not None
    # IPython skips the first entry of this one, which is normally its own frame.
    shell.InteractiveTB.tb = TracebackType(rebuilt, rebuilt.tb_frame, rebuilt.tb_lasti, rebuilt.tb_lineno)
    try:
        with replaced(sys, last_value=error, last_exc=error, last_traceback=rebuilt):
            yield
    finally:
        shell.InteractiveTB.tb = None
