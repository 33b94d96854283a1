"""Tell an owner what follows from a job running under the account of a shared worker."""

from __future__ import annotations

import contextlib
import os
import pwd
from collections.abc import Callable
from typing import Final

from lakeshore.errors import ClaimLost
from lakeshore.planes.personal import own_worker_command
from lakeshore.worker.outcome import Done, Failed, failed
from lakeshore.worker.running.logins import Logins
from lakeshore.worker.running.state import RunState

_DENIALS: Final = ("PermissionError", "Permission denied")
"""A library written in C, or a notebook's kernel, only describes the cause of its error."""


def call_explaining(state: RunState, call: Callable[[], Done | Failed]) -> Done | Failed:
    """Make the call of an owner's job, with notes about shared logins and denied permissions."""
    command = own_worker_command(state.claimed.queue)
    advice = f"To run jobs under your own account, start your own workers: {command}"

    def note(text: str) -> None:
        if not state.is_forked() and not state.cancel.stopping():
            with contextlib.suppress(ClaimLost):  # it must not replace the job's own error
                state.note(text)

    logins = Logins(state.claimed.owner or "", note, advice)
    with contextlib.nullcontext() if state.rules.rank else logins.watching():
        try:
            outcome = call()
        except Exception as error:
            if _is_denial(failed(error)):
                note(_hint(advice))
                if "origin" not in state.envelope.cfg:  # no panel shows its log
                    error.add_note(f"lakeshore: {_hint(advice)}")
            raise
    if isinstance(outcome, Failed) and _is_denial(outcome):
        note(_hint(advice))
    return outcome


def _is_denial(failure: Failed) -> bool:
    return not failure.refused and any(text in f"{failure.type} {failure.message}" for text in _DENIALS)


def _hint(advice: str) -> str:
    try:
        account = pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:  # a container's user may have no name
        account = str(os.geteuid())
    return f"the job ran under the worker's account ({account}), without your permissions. {advice}"
