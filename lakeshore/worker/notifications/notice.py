"""Compose and send the notification that jobs have finished.

Notification addresses are secrets, so no message that this module returns contains one.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping
from typing import Any, Final

from lakeshore import settings
from lakeshore.base.processes import tree
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.queues.notice import read_address, text_of_ending
from lakeshore.states import State
from lakeshore.worker.notifications import webhook
from lakeshore.worker.outcome import Postponed

TIMEOUT: Final = 10.0
"""The timeout for a webhook or a command, in seconds."""


def text_of(plane: Plane, id: str, name: str) -> str:
    """Return the message of the notification job `id`. `name` is the common name of its dependencies.

    Raises
    ------
    Postponed
        If one of the dependencies was requeued after the notification job was claimed.
    """
    needs = capabilities(plane).needs(id)
    if any(need.state in (State.QUEUED, State.RUNNING) for need in needs):
        raise Postponed
    if len(needs) == 1:
        row: Mapping[str, Any] = plane.get(needs[0].id) or {}
        began, ended = row.get("started_at"), row.get("finished_at")
    else:
        row = plane.get(id) or {}
        began, ended = row.get("submitted_at"), row.get("started_at")
    seconds = None if began is None or ended is None else ended - began
    return text_of_ending(name, [str(need.state) for need in needs], seconds)


def send(text: str, address: str | list[str] | None, *, has_page: bool = False) -> str:
    """Send a notification through a webhook or a command. Return an error message, or "" on success.

    Parameters
    ----------
    address : str, list of str or None
        An address as returned by `read_address`. If None, this process's LAKESHORE_NOTIFY is used.
    has_page : bool
        Whether the notebook's browser page also notifies the user. If so, a missing address is not an error.

    Raises
    ------
    Declined
        If a webhook rejects the notification permanently, or says when to retry.
    """
    if address is None:
        given = settings.read().notify
        if given is None and has_page:
            return ""
        if given is None:
            return (
                "LAKESHORE_NOTIFY is not set for this worker. Set it to a webhook URL or a command, "
                "restart the worker, and requeue this notification"
            )
        try:
            address = read_address(given)
        except ValueError as exc:
            return f"the worker's LAKESHORE_NOTIFY is invalid: {exc}"
    return webhook.post(text, address, TIMEOUT) if isinstance(address, str) else _run(text, address or [])


def _run(text: str, command: list[str]) -> str:
    """Run a command with `text` in place of each ``{}`` argument or, if there is none, as the last one."""
    words = [text if word == "{}" else word for word in command]
    if "{}" not in command:
        words.append(text)
    try:
        process = subprocess.Popen(  # noqa: S603 - the user's own command, without a shell
            words,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=settings.without_token(),
            start_new_session=True,
        )
    except (OSError, ValueError) as exc:
        return f"the command could not be started ({type(exc).__name__})"
    try:
        code = process.wait(TIMEOUT)
    except subprocess.TimeoutExpired:
        return f"the command took longer than {TIMEOUT:g} s"
    finally:
        if process.returncode is None:
            _kill_with_children(process)
    return f"the command failed with exit code {code}" if code else ""


def _kill_with_children(process: subprocess.Popen[bytes]) -> None:
    """Kill a command and its descendants, which could otherwise deliver the notification a second time."""
    descendants = tree.descendants(process.pid)  # includes other process groups
    if hasattr(os, "killpg"):
        with contextlib.suppress(OSError):
            os.killpg(process.pid, signal.SIGKILL)  # includes orphans
    process.kill()
    for descendant in descendants:
        with tree.UNLESS_UNREADABLE:
            descendant.kill()
    process.wait()
