"""Submits an extra job that notifies the user when other jobs have finished.

A worker sends the notification (`worker/notifications/notice.py`), so neither the function's code nor the
submitting process is needed.
"""

from __future__ import annotations

import contextlib
import re
import shlex
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final
from urllib.parse import urlsplit

from lakeshore import settings, wire
from lakeshore.base.text import one_line, plural, precise_duration
from lakeshore.base.warning import warn_user
from lakeshore.context import active_context
from lakeshore.errors import UnpackError
from lakeshore.ids import new_id
from lakeshore.planes import minimal
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane, Submission
from lakeshore.planes.limits import name_in
from lakeshore.planes.schedules import NOTICE, NOTICE_PRIORITY
from lakeshore.states import State
from lakeshore.wire.job_config import JobConfig
from lakeshore.wire.notice import KIND

Notify = bool | str | Sequence[str]
"""The notification target: False for none, True for LAKESHORE_NOTIFY, a webhook URL, or a command."""

RETRIES: Final = 3
BACKOFF: Final = 10.0
_NAME_SHOWN: Final = 100
_URL: Final = re.compile(r"https?://[^\s\x00-\x1f\x7f]+", re.IGNORECASE)
_OTHER_URL: Final = re.compile(r"\w+://|[\w-]+(\.[\w-]+)+(:\d+)?/")
"""Matches an unusable URL: one with another scheme, or without ``https://``."""


class NotifyWarning(UserWarning):
    """A notification was requested, but the workers on this machine may have no address to send it to."""


def submit_with_notice(
    plane: Plane, queue: str, items: Sequence[Submission], notify: Notify, *, has_page: bool = False
) -> list[str]:
    """Submit jobs and, if `notify` is set, a notification job that runs after them. Return the jobs' ids.

    `has_page` means that a notebook page also shows the notification, so the worker needs no address.

    Raises
    ------
    ValueError
        If `notify` is neither a webhook URL nor a command. The message omits the value, which may be secret.
    """
    address = read_address(notify)
    if not items or notify is False:
        return plane.submit_many(queue, items)
    minimal.require(plane, "a notification", "submit", "after_any")
    if address is None and not has_page:
        _check_variable(plane)
    if all(item.key is None for item in items):
        ids = [item.id for item in items]
        return plane.submit_many(queue, [*items, _notice(items, ids, address, has_page)])[:-1]
    ids = plane.submit_many(queue, items)  # a key may resolve to an earlier job
    key = f"notice of {max(ids)}"  # the newest id, so that an extended sweep notifies again
    plane.submit_many(queue, [_notice(items, ids, address, has_page, key=key)])
    return ids


def with_notice(plane: Plane, item: Submission, notify: Notify) -> bytes:
    """Return the envelope for a schedule that sends a notification for each of its jobs.

    Raises
    ------
    ValueError
        If `notify` is neither a webhook URL nor a command, or if the payload is not a function call.
    """
    address = read_address(notify)
    try:
        envelope = wire.Envelope.from_bytes(item.envelope)
    except UnpackError:
        raise ValueError(
            "notify= works only with schedules that run a function call, and this schedule does not run "
            "one. Remove notify=, or schedule a call, such as thunk(f, 3) to run f(3)."
        ) from None
    if address is None:
        _check_variable(plane)
    notice = _notice([item], [item.id], address, has_page=False).envelope
    return replace(envelope, cfg={**envelope.cfg, NOTICE: notice}, v=wire.WIRE_VERSION).to_bytes()


def read_address(notify: Notify) -> str | list[str] | None:
    """Return a webhook URL or the arguments of a command. None means that LAKESHORE_NOTIFY applies.

    Raises
    ------
    ValueError
        If `notify` is neither. The message omits the value, which may be secret.
    """
    if isinstance(notify, bool):
        return None
    words: list[str] = []
    if not isinstance(notify, str):
        words = list(notify) if isinstance(notify, Sequence) else []
    elif _is_url(notify):
        return notify
    elif not _OTHER_URL.match(notify):
        with contextlib.suppress(ValueError):  # an unclosed quote
            words = shlex.split(notify)
    if not words or not all(isinstance(word, str) and word and "\0" not in word for word in words):
        raise ValueError(
            "notify: expected a webhook URL (https://…), or a command such as 'notify-send' or "
            "['mail', '-s', '{}', 'me@example.com']"
        )
    return words


def _is_url(text: str) -> bool:
    """Return whether a string is an HTTP or HTTPS URL with a host and a valid port."""
    try:
        parts = urlsplit(text)
        return bool(_URL.fullmatch(text) and parts.hostname and parts.port != 0)
    except ValueError:
        return False


def text_of_ending(name: str, states: Sequence[str], seconds: float | None) -> str:
    """Return the text of a notification about finished jobs.

    Parameters
    ----------
    name : str
        The name that the jobs share, or "".
    seconds : float or None
        How long the jobs took.
    """
    name = one_line(name, _NAME_SHOWN)
    if len(states) == 1:
        what, how = f"Job {name}".rstrip(), str(states[0])
    else:
        counts = Counter(states)
        what = f"{len(states)} jobs{f' of {name}' if name else ''}"
        how = ", ".join(f"{counts[state]} {state}" for state in State if counts[state])
    return f"{what}: {how}{'' if seconds is None else f' after {precise_duration(seconds)}'}"


def _check_variable(plane: Plane) -> None:
    """Warn if the workers are on this machine and LAKESHORE_NOTIFY is not set in this process."""
    own = capabilities(plane)
    is_here = own.in_memory or own.path is not None
    if is_here and settings.read().notify is None and active_context() is None:
        warn_user(
            "LAKESHORE_NOTIFY is not set in this process. No notification will be sent unless the variable "
            "is set in the worker's environment. Set it to a webhook URL or a command before you start the "
            "worker.",
            NotifyWarning,
        )


def _notice(
    items: Sequence[Submission],
    ids: list[str],
    address: str | list[str] | None,
    has_page: bool,
    *,
    key: str | None = None,
) -> Submission:
    """Return the job that reports the outcome of the jobs `ids`."""
    name = common_name(items)
    what = name or f"{len(items)} {plural(len(items), 'job')}"
    fn: dict[str, Any] = {"kind": KIND, "qualname": KIND, "where": "a notice", "of": name, "page": has_page}
    if address is not None:
        fn["address"] = address
    cfg: JobConfig = {"name": f"notice of {what}", "retries": RETRIES, "backoff": BACKOFF}
    id = new_id()
    envelope = wire.Envelope(
        id=id, fn=fn, args=wire.pack([]), kwargs=wire.pack({}), cfg=cfg, v=wire.WIRE_VERSION
    )
    return Submission(
        envelope=envelope.to_bytes(),
        id=id,
        key=key,
        priority=NOTICE_PRIORITY,
        parent=items[0].parent,
        after_any=tuple(dict.fromkeys(ids)),
    )


def common_name(items: Sequence[Submission]) -> str:
    """Return the name that all the jobs share, or "" if their names differ."""
    names = {name_in(item.envelope).rpartition("<locals>.")[2] for item in items}
    return names.pop() if len(names) == 1 else ""
