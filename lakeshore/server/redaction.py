"""Hides a job's environment variables and notification address from the other users of a control plane."""

from __future__ import annotations

from typing import Any, Final

from lakeshore.errors import DispatchError, UnpackError
from lakeshore.planes.schedules import NOTICE
from lakeshore.server.tokens import Token
from lakeshore.wire.codecs import plain_packb
from lakeshore.wire.values import decode_plain

_HIDDEN: Final = "(hidden from other users)"
_VARIABLES: Final = "environment"
_ADDRESS: Final = "notify"
_MARKS: Final = tuple(plain_packb(option) + plain_packb(_HIDDEN) for option in (_VARIABLES, _ADDRESS))
"""One of these is the last option of a redacted envelope. ``show`` displays it."""
_TAIL_BYTES: Final = 256
"""Only the id of the parent follows the options."""


def envelope_for(token: Token | None, owner: str | None, envelope: bytes) -> bytes:
    """Return the envelope of a job or schedule as the holder of a token may read it."""
    return envelope if may_read_all(token, owner) else _redacted(envelope)


def may_read_all(token: Token | None, owner: str | None) -> bool:
    """Return whether the holder of a token may read the private parts of an owner's job."""
    return token is None or token.role != "producer" or token.user == owner


def check_complete(envelope: bytes) -> None:
    """Raise `DispatchError` for a redacted envelope, whose job would run without what was hidden."""
    if any(mark in envelope[-_TAIL_BYTES:] for mark in _MARKS):
        raise DispatchError(
            "this is a copy of another user's job, without the values of its environment variables or its "
            "notification address, so it cannot run. Ask its owner or an admin to submit it."
        )


def _redacted(data: bytes) -> bytes:
    # `Envelope` would reject a newer format, which must not reach the caller with its values.
    fields = _decoded(data)
    has_variables = _hide_variables(fields)
    has_address = _hide_address(fields)
    if not (has_variables or has_address):
        return data
    fields["cfg"][_VARIABLES if has_variables else _ADDRESS] = _HIDDEN
    if "content" in fields:  # long values are stored as content, which anyone who knows its hash can read
        fields["content"] = []
    return plain_packb(fields)


def _hide_variables(fields: Any) -> bool:
    """Remove the values of the environment variables from an envelope. Return whether it had any."""
    match fields:
        case {
            "fn": {"parcel": {"environment": dict(found)}} | {"project": {"surroundings": dict(found)}},
            "cfg": dict(),
        } if found.get("variables"):
            found["variables"] = b""
            return True
        case {"cfg": {"process": _}, "kwargs": bytes(kwargs)}:
            fields["kwargs"] = _redacted_cell(kwargs)
            return bool(fields["kwargs"] != kwargs)
    return False


def _hide_address(fields: Any) -> bool:
    """Remove the address from the envelope of a notification or a schedule. Return whether it had one."""
    match fields:
        case {"cfg": dict(cfg)} if isinstance(cfg.get(NOTICE), bytes):
            notice = _decoded(cfg[NOTICE])
            if not _pop_address(notice):
                return False
            cfg[NOTICE] = plain_packb(notice)
            return True
    return _pop_address(fields)


def _pop_address(fields: Any) -> bool:
    match fields:
        case {"fn": dict(fn), "cfg": dict()}:
            return fn.pop("address", None) is not None
    return False


def _redacted_cell(data: bytes) -> bytes:
    """Redact the keyword arguments of a cell's job. See `lakeshore.cells.request.Cell`."""
    kwargs = _decoded(data)
    match kwargs:
        case {"cell": {"environment": variables, "identity": {"environment": compared} as identity} as cell}:
            if not (variables or compared):
                return data
            cell["environment"] = _without_values(variables)
            identity["environment"] = _without_values(compared)
            return plain_packb(kwargs)
    return plain_packb({})  # a very large description is stored as content, with the values in it


def _without_values(variables: object) -> dict[str, str]:
    return dict.fromkeys(variables, _HIDDEN) if isinstance(variables, dict) else {}


def _decoded(data: bytes) -> Any:
    try:
        return decode_plain(data)
    except UnpackError:  # a plain payload
        return None
