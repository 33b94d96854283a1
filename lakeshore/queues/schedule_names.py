"""Unnamed schedules, which take their function's name and replace only a schedule of the same call."""

from __future__ import annotations

import re
from typing import Any, Final

from lakeshore import wire
from lakeshore.base import hooks
from lakeshore.errors import UnpackError
from lakeshore.planes.base import BasePlane
from lakeshore.planes.schedules import Schedule

_IDENTITY: Final = "identity"
"""The `cfg` entry of a schedule's envelope that holds the digests from `cell_jobs.reuse.call_identity`."""
_ADDRESS: Final = re.compile(r" at 0x[0-9a-fA-F]+")


def name_of(payload: Any) -> tuple[str, bool]:
    """Return the name of a call, and whether it differs from the function's name."""
    fn = getattr(payload, "fn", None)
    fn = getattr(fn, "func", fn)  # of a `functools.partial`
    own = None if fn is None else str(getattr(fn, "__name__", type(fn).__name__))
    name = getattr(getattr(payload, "options", None), "name", None) or own
    if not name:
        raise ValueError(
            "this schedule needs a name, because it has no function to be named after. Pass a name, as in "
            "q.schedule(..., name='nightly')"
        )
    return str(name), name != own


def identified(call: Any) -> Any:
    """Return a copy of a call with digests that identify it, since its arguments may be inside a pickle."""
    return call.with_cfg(identity=hooks.identify_call(call))


def put_same_call(plane: BasePlane, schedule: Schedule) -> float:
    """Add a schedule, or replace the schedule with the same name if it has the same queue and call.

    Raises
    ------
    ValueError
        If the existing schedule has a different queue or call.
    """
    while True:
        stored = next((each for each in plane.schedules() if each.name == schedule.name), None)
        if stored and not (stored.queue == schedule.queue and _is_same(stored.envelope, schedule.envelope)):
            raise ValueError(
                f"schedule {schedule.name!r} already exists and runs {_call_text(stored.envelope)} in queue "
                f"{stored.queue!r}. To add a second schedule, pass a different name with name= or --name. "
                f"To replace the existing schedule, pass the name {schedule.name!r} explicitly."
            )
        next_at = plane.swap_schedule(schedule, stored.envelope if stored else None)
        if next_at is not None:
            return next_at


def _is_same(stored: bytes, new: bytes) -> bool:
    """Return whether two envelopes call a function of the same name with the same arguments."""
    try:
        one, other = wire.Envelope.from_bytes(stored), wire.Envelope.from_bytes(new)
    except UnpackError:  # a payload without a function
        return stored == new
    modules = {one.fn.get("module"), other.fn.get("module")} - {None}  # a by-value function has no module
    if one.fn.get("qualname") != other.fn.get("qualname") or len(modules) > 1:
        return False
    notebook = _notebook_of(one)
    if notebook != _notebook_of(other):
        return False
    if _IDENTITY not in one.cfg:  # stored by an earlier release, or named explicitly
        return _has_same_arguments(one, other)
    # An edited notebook replaces its schedule, and so does a function whose defaults were edited.
    n = 1 if notebook else 2 if one.fn.get("source") != other.fn.get("source") else 3
    return bool(one.cfg[_IDENTITY][:n] == other.cfg[_IDENTITY][:n])


def _notebook_of(envelope: wire.Envelope) -> str:
    """Return the path of the notebook that an envelope runs, or "" for a function."""
    where = str(envelope.fn.get("where"))
    return where if where.endswith(".ipynb") else ""


def _has_same_arguments(one: wire.Envelope, other: wire.Envelope) -> bool:
    if "shown" in one.cfg or "shown" in other.cfg:  # the arguments are in the pickle, which is not loaded
        texts = (repr([wire.unpack(part) for part in each.cfg.get("shown", ())]) for each in (one, other))
        return len({_ADDRESS.sub("", text) for text in texts}) == 1
    if (one.args, one.kwargs) == (other.args, other.kwargs):
        return True
    try:  # the bytes of equal sets differ between processes
        return bool(
            wire.unpack(one.args) == wire.unpack(other.args)
            and wire.unpack(one.kwargs) == wire.unpack(other.kwargs)
        )
    except (UnpackError, ValueError, TypeError):  # arrays that differ
        return False


def _call_text(data: bytes) -> str:
    """Return the call in an envelope, such as ``train(0.1)``."""
    try:
        envelope = wire.Envelope.from_bytes(data)
    except UnpackError:
        return "a plain value"
    name = _notebook_of(envelope) or str(envelope.fn.get("qualname")).rpartition("<locals>.")[2]
    return f"{name}{envelope.arguments_text() or '()'}"
