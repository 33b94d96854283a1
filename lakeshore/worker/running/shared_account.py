"""Run an owner's job under the account of a shared worker, but with a home directory of its own."""

from __future__ import annotations

import contextlib
import os
import pwd
import site
from collections.abc import Callable
from typing import Final

from lakeshore import settings
from lakeshore.errors import ClaimLost
from lakeshore.outputs.owner_folders import OwnerFolder
from lakeshore.planes.personal import own_worker_command
from lakeshore.worker.outcome import Done, Failed, failed
from lakeshore.worker.running.state import RunState

_DENIALS: Final = ("PermissionError", "Permission denied")
"""A library written in C, or a notebook's kernel, only describes the cause of its error."""
_IN_HOME: Final = ("XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME")
"""Without these variables, programs use directories below HOME."""


def call_as_owner(state: RunState, call: Callable[[], Done | Failed]) -> Done | Failed:
    """Make the call of an owner's job, and explain a denied permission."""
    command = own_worker_command(state.claimed.queue)
    advice = f"To run jobs under your own account, start your own workers: {command}"

    def note(text: str) -> None:
        if not state.is_forked() and not state.cancel.stopping():
            with contextlib.suppress(ClaimLost):  # it must not replace the job's own error
                state.note(text)

    if state.rules.is_child:  # which serves no other owner, and restores its environment after the job
        _enter_own_home(state.owner_name())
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


def _enter_own_home(owner: str) -> None:
    """Give this process and its programs the owner's home directory, where libraries keep their logins."""
    home = OwnerFolder(owner).path / "home"
    with contextlib.suppress(OSError):  # a job may well do without it
        for folder in (*reversed(home.parents[:3]), home):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    # These two follow from the account's home, and still apply.
    os.environ["LAKESHORE_HOME"] = str(settings.home())
    os.environ["PYTHONUSERBASE"] = site.getuserbase()
    for name in _IN_HOME:
        os.environ.pop(name, None)
    os.environ["HOME"] = str(home)
    # HF_HOME may be a cache of models for everybody, which would otherwise have the token too.
    os.environ["HF_TOKEN_PATH"] = str(home / ".cache/huggingface/token")
