"""The control plane's HTTP protocol, shared by the client and the server: routes, bodies and error statuses.

Routes that are not an `extension` keep the exact paths and bodies that legacy clients and servers use. A
missing field takes its default, and an unknown field is ignored. Nothing here deserializes a user's value.
"""

from __future__ import annotations

import base64
import binascii
import logging
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeVar
from urllib.parse import quote

import msgpack

from lakeshore import wire
from lakeshore.base.text import encodable
from lakeshore.errors import (
    ClaimLost,
    ContentError,
    DispatchError,
    InvocationFailed,
    LakeshoreError,
    NotSupported,
    PlaneUnavailable,
    UnknownInvocation,
    UnpackError,
)
from lakeshore.planes.contract import Claimed, ClaimSpec, Ending, Submission, check_id
from lakeshore.states import State

HEADER: Final = "Lakeshore-Protocol"
VERSION: Final = "1"
RELEASE_HEADER: Final = "Lakeshore-Version"
"""A response header with the server's version of lakeshore. A server without it cannot read our envelopes."""
FINISHED: Final = "Lakeshore-Finished"
"""A response header. The journal was already finished, so the end of this stream is the journal's end."""
FORMER: Final = "Lakeshore-Former-Tokens"
"""A request header with the SHA-256 hashes of the caller's earlier tokens, whose claims the caller keeps."""
MSGPACK: Final = "application/x-msgpack"
FRAMES: Final = "application/x-msgpack-stream"
ROWS: Final = "application/x-lakeshore-rows"
HOLD_SECONDS: Final = 30.0
"""The maximum number of seconds that a long poll is held open."""
KEEPALIVE_SECONDS: Final = 15.0
"""A stream of rows sends a nil as a keepalive after this many seconds without data."""
BODY_LIMIT: Final = 64 * 1024 * 1024
"""A control plane's default size limit for a request body."""
SLOWEST_CHECK: Final = 20 * 1024 * 1024
"""The lowest rate, in bytes per second, at which a control plane is assumed to read and hash content."""
_SHOWN_VALUES: Final = 100_000
NONCE_BYTES: Final = 16
"""The size of a nonce. A call with a nonce is applied once, however often it is retried with `again`."""
DOTS: Final = frozenset({".", ".."})

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Route:
    """A route of the control plane.

    Attributes
    ----------
    method, template : str
        The HTTP method, and a path with ``{placeholders}``. Each placeholder is one percent-encoded segment.
    extension : bool
        Whether the route exists only on servers that send `HEADER`.
    """

    method: str
    template: str
    extension: bool = False

    def path(self, **names: str) -> str:
        """Return the path with its placeholders filled in.

        Raises
        ------
        ValueError
            If a value is ``.`` or ``..``, which are treated as relative path segments even when encoded.
        """
        for name, value in names.items():
            if value in DOTS:
                raise ValueError(f"{name} {value!r}: this name cannot be part of a URL. Use another name.")
        return self.template.format(**{name: quote(value, safe="") for name, value in names.items()})


_NS = "/v1/namespaces/{ns}"
SUBMIT: Final = Route("POST", f"{_NS}/producer/submit")
SUBMIT_MANY: Final = Route("POST", f"{_NS}/producer/submit-many", extension=True)
SUBMIT_GRAPH: Final = Route("POST", f"{_NS}/producer/submit-graph", extension=True)
"""Like `SUBMIT_MANY`, for jobs with dependencies or tags."""
AWAIT: Final = Route("POST", f"{_NS}/producer/await")
STREAM: Final = Route("GET", f"{_NS}/producer/invocations/{{id}}/result/stream")
GET: Final = Route("GET", f"{_NS}/invocations/{{id}}", extension=True)
ENVELOPE: Final = Route("GET", f"{_NS}/invocations/{{id}}/envelope", extension=True)
INVOCATIONS: Final = Route("GET", f"{_NS}/invocations", extension=True)
SEARCH: Final = Route("POST", f"{_NS}/search", extension=True)
"""Like `INVOCATIONS`, with filters for tag, name, argument and time."""
SEARCH_MANY: Final = Route("POST", f"{_NS}/search-many", extension=True)
TAG: Final = Route("POST", f"{_NS}/invocations/{{id}}/tags", extension=True)
PAGE_CODE: Final = Route("POST", "/page/code", extension=True)
QUEUES: Final = Route("GET", f"{_NS}/queues", extension=True)
COUNT: Final = Route("GET", f"{_NS}/queues/{{queue}}/count", extension=True)
WORKERS: Final = Route("GET", f"{_NS}/workers", extension=True)
INVENTORIES: Final = Route("GET", f"{_NS}/inventories", extension=True)
HOLDERS: Final = Route("GET", f"{_NS}/holders", extension=True)
HOLDER_REPORT: Final = Route("POST", f"{_NS}/holders/report", extension=True)
HOLDER_FORGET: Final = Route("POST", f"{_NS}/holders/forget", extension=True)
HOLDER_RELEASE: Final = Route("POST", f"{_NS}/holders/release", extension=True)
CANCEL: Final = Route("POST", f"{_NS}/invocations/{{id}}/cancel", extension=True)
INTERRUPT: Final = Route("POST", f"{_NS}/invocations/{{id}}/interrupt", extension=True)
WITHDRAW: Final = Route("POST", f"{_NS}/invocations/{{id}}/withdraw", extension=True)
REQUEUE: Final = Route("POST", f"{_NS}/invocations/{{id}}/requeue", extension=True)
RESUME: Final = Route("POST", f"{_NS}/invocations/{{id}}/resume", extension=True)
POST_MORTEM: Final = Route("GET", f"{_NS}/invocations/{{id}}/post-mortem", extension=True)
NEEDS: Final = Route("GET", f"{_NS}/invocations/{{id}}/needs", extension=True)
AHEAD: Final = Route("GET", f"{_NS}/invocations/{{id}}/ahead", extension=True)
OWNERS: Final = Route("GET", f"{_NS}/owners", extension=True)
CALLER: Final = Route("GET", f"{_NS}/caller", extension=True)
LIMITS: Final = Route("GET", f"{_NS}/limits", extension=True)
SET_LIMITS: Final = Route("POST", f"{_NS}/limits/set", extension=True)
CHANGE_LIMITS: Final = Route("POST", f"{_NS}/limits/change", extension=True)
SET_NAME_LIMITS: Final = Route("POST", f"{_NS}/limits/names/set", extension=True)
SCHEDULES: Final = Route("GET", f"{_NS}/schedules", extension=True)
SET_SCHEDULE: Final = Route("POST", f"{_NS}/schedules/set", extension=True)
SWAP_SCHEDULE: Final = Route("POST", f"{_NS}/schedules/swap", extension=True)
PAUSE_SCHEDULE: Final = Route("POST", f"{_NS}/schedules/pause", extension=True)
REMOVE_SCHEDULE: Final = Route("POST", f"{_NS}/schedules/remove", extension=True)
RUN_SCHEDULE: Final = Route("POST", f"{_NS}/schedules/run", extension=True)
PRUNE: Final = Route("POST", f"{_NS}/prune", extension=True)
PRUNABLE: Final = Route("POST", f"{_NS}/prunable", extension=True)
DELETE: Final = Route("POST", f"{_NS}/delete", extension=True)
SUPERSEDED: Final = Route("POST", f"{_NS}/drop-superseded", extension=True)
UNKNOWN_FILES: Final = Route("POST", f"{_NS}/delete-unknown-files", extension=True)
LEFT_FILES: Final = Route("POST", f"{_NS}/delete-left-files", extension=True)
SPACE: Final = Route("POST", f"{_NS}/space", extension=True)
TRIM: Final = Route("POST", f"{_NS}/journals/{{id}}/trim", extension=True)
LOOK: Final = Route("POST", f"{_NS}/journals/read", extension=True)
NEWEST: Final = Route("POST", f"{_NS}/journals/newest", extension=True)
CONTENT: Final = Route("GET", f"{_NS}/content", extension=True)
CONTENT_HOLD: Final = Route("POST", f"{_NS}/content/hold", extension=True)
CONTENT_RELEASE: Final = Route("POST", f"{_NS}/content/release", extension=True)
CONTENT_WRITE: Final = Route("POST", f"{_NS}/content/write", extension=True)
CONTENT_PUT: Final = Route("PUT", f"{_NS}/content/bytes", extension=True)
"""Like `CONTENT_WRITE`, with the bytes as the body. `CONTENT` reports its ``put_limit``."""
CONTENT_READ: Final = Route("POST", f"{_NS}/content/read", extension=True)
CONTENT_CHECK: Final = Route("POST", f"{_NS}/content/check", extension=True)
POLL: Final = Route("POST", "/v1/daemon/poll")
ANNOUNCE: Final = Route("POST", "/v1/daemon/announce", extension=True)
ACK: Final = Route("POST", "/v1/daemon/ack")
CHUNK: Final = Route("POST", "/v1/daemon/result-chunk")
HEARTBEAT: Final = Route("POST", "/v1/daemon/heartbeat", extension=True)
RELEASE: Final = Route("POST", "/v1/daemon/release", extension=True)
END_MANY: Final = Route("POST", "/v1/daemon/end-many", extension=True)
CHECKPOINT: Final = Route("POST", "/v1/daemon/checkpoint", extension=True)
CHECKPOINT_CHUNK: Final = Route("POST", "/v1/daemon/checkpoint-chunk", extension=True)
"""Like `CHUNK`, for the frames of a checkpoint."""
CUT_LOG: Final = Route("POST", "/v1/daemon/cut-log", extension=True)
SAVE_POST_MORTEM: Final = Route("POST", "/v1/daemon/post-mortem", extension=True)
GUARDED: Final = (ACK, CHUNK, HEARTBEAT, RELEASE, CHECKPOINT, CHECKPOINT_CHUNK, CUT_LOG, SAVE_POST_MORTEM)
"""The routes that require the caller's claim. On these, 409 and 404 mean that the claim is lost."""


# -- bytes --------------------------------------------------------------------


def pack(body: Mapping[str, Any]) -> bytes:
    """Encode a body as msgpack."""
    data: bytes = msgpack.packb(body, use_bin_type=True)
    return data


def unpack(data: bytes) -> dict[str, Any]:
    """Decode a msgpack body.

    Raises
    ------
    ValueError
        If the bytes are not a msgpack map, or contain more than `MOST_VALUES` values.
    """
    counted = Counted(MOST_VALUES)
    try:
        body = counted.unpack(data)
    except (ValueError, TypeError, RecursionError, msgpack.exceptions.UnpackException) as exc:
        if counted.over:
            raise ValueError(
                f"too many values in one message: a message can contain at most {MOST_VALUES:,} values, and "
                f"each array at most {LONGEST:,}"
            ) from None
        raise ValueError(f"invalid msgpack ({type(exc).__name__})") from exc
    if not isinstance(body, dict):
        raise ValueError(f"expected a map, got {type(body).__name__}")
    return body


def field(body: Mapping[str, Any], name: str, kind: type[T] | tuple[type[T], ...], default: Any = ...) -> T:
    """Return a field of a body. If the field is nil or missing and a default is given, return the default.

    Raises
    ------
    ValueError
        If the field is missing and has no default, or has the wrong type. The message names the field.
    """
    value = body.get(name)
    if value is None and default is not ...:
        return default  # type: ignore[no-any-return]
    kinds = kind if isinstance(kind, tuple) else (kind,)
    if (isinstance(value, bool) and bool not in kinds) or not isinstance(value, kinds):
        wanted = " or ".join(each.__name__ for each in kinds)
        raise ValueError(f"{name}: expected {wanted}, got {type(value).__name__}")
    return value


# -- producers ----------------------------------------------------------------


def submit_body(queue: str, item: Submission) -> dict[str, Any]:
    """Return the body that submits `item`."""
    function, code = _shown(item.envelope)
    body: dict[str, Any] = {
        "invocation_id": item.id,
        "queue": queue,
        "function": function,
        "args_blob": item.envelope,
        "run_config": {"queue": queue, "priority": item.priority, "key": item.key},
        "code_context": code,
    }
    if item.parent is not None:
        body["parent_invocation_id"] = item.parent
    if item.delay:
        body["delay"] = item.delay
    if item.after:
        body["after"] = item.after
    if item.after_any:
        body["after_any"] = item.after_any
    if item.tags:
        body["tags"] = item.tags
    return body


def read_said(body: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the fields of a submit body, other than the envelope, that must reach the worker unchanged.

    Return None if the envelope implies all of them, as it does for a body from `submit_body`.
    """
    said = {name: body[name] for name in ("function", "run_config", "code_context") if name in body}
    envelope = body.get("args_blob")
    config = said.get("run_config")
    if not isinstance(envelope, bytes) or not isinstance(config, dict):
        return said or None
    function, code = _shown(envelope)
    same = said.get("function") == function and said.get("code_context") == code
    return None if same and config.keys() <= {"queue", "priority", "key"} else said


def _shown(envelope: bytes) -> tuple[str, dict[str, Any]]:
    """Return the parts of a job that a control plane may display: the function name and the code stamp."""
    try:
        if len(envelope) > SMALL_LIMIT:
            Counted(_SHOWN_VALUES).unpack(envelope)  # arguments are bytes, so a real envelope has few values
        read = wire.Envelope.from_bytes(envelope)
    except (ValueError, TypeError, RecursionError, msgpack.exceptions.UnpackException, UnpackError):
        return "payload", {}  # a raw payload for a program that calls `claim` itself
    code = read.cfg.get("code")
    return read.name, code if isinstance(code, dict) else {}


def outcome_body(row: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the response body of an await request. `row` is None if the job was not found."""
    if row is None:
        return {"state": None}
    state = row["state"]
    body: dict[str, Any] = {"state": "pending" if state == State.QUEUED else str(state)}
    if state == State.SUCCEEDED:
        body["result_blob"] = row["result"] or b""
    elif state == State.FAILED:
        failed = InvocationFailed.from_row(dict(row))
        body["error"] = {"type": failed.type, "message": failed.message, "traceback": failed.traceback}
    return body


_STATES: Final = {
    **{str(state): state for state in State},
    "pending": State.QUEUED,
    "killed": State.CANCELLED,
}


def read_state(body: Mapping[str, Any]) -> State | None:
    """Return the state in an await response, or None if the job was not found. May raise `ValueError`."""
    state = field(body, "state", str, None)
    if state is None:
        return None
    try:
        return _STATES[state]
    except KeyError:
        raise ValueError(f"state: expected one of {', '.join(_STATES)}, got {state[:40]!r}") from None


def read_error(body: Mapping[str, Any]) -> tuple[str, str, str | None]:
    """Return the type, message and traceback of a body's `error` field, which may have any shape."""
    error = body.get("error")
    if isinstance(error, Mapping):
        traceback = error.get("traceback")
        kind, message = str(error.get("type") or "Error"), str(error.get("message") or "")
        return kind, message, None if traceback is None else str(traceback)
    return "Error", "" if error is None else str(error), None


# -- workers ------------------------------------------------------------------


def spec_body(spec: ClaimSpec) -> dict[str, Any]:
    """Return the request fields that describe a claim."""
    return {
        "queue": spec.queue,
        "kind": spec.kind,
        "temperature": float(spec.temperature),
        "lease": float(spec.lease),
    }


def ending_body(claimed: Claimed, ending: Ending) -> dict[str, Any]:
    """Return one item of the `endings` field in a request that completes several jobs."""
    states = {"ack": State.SUCCEEDED, "nack": State.FAILED, "release": State.QUEUED}
    body = {"invocation_id": claimed.id, "fence": claimed.fence, "state": str(states[ending.verb])}
    if ending.verb == "nack":
        body |= {"error": error_body(ending.error or "Error", retry=ending.retry), "delay": ending.delay}
    if ending.result is not None:
        body["result_blob"] = ending.result
    if ending.frame is not None:
        body["frame"] = ending.frame
    return body


def read_ending(body: Mapping[str, Any]) -> Ending:
    """Return the `Ending` that a validated body describes."""
    if body["state"] == State.SUCCEEDED:
        return Ending("ack", body["result_blob"], body["frame"])
    if body["state"] == State.QUEUED:
        return Ending("release")
    error = body["error"]
    told = error if error["type"] else str(error["message"] or "Error")
    return Ending("nack", None, body["frame"], told, error["retry"], body["delay"])


def command(claimed: Claimed, said: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the command that hands a job to a worker of any version. `said` comes from `read_said`."""
    function, code = _shown(claimed.envelope)
    told = {"function": function, "code_context": code, **(said or {})}
    plain = plain_command(claimed)
    return {**plain, "body": plain["body"] | told}


def plain_command(claimed: Claimed) -> dict[str, Any]:
    """Return the command for a worker that reads the envelope itself, as all but legacy workers do."""
    body = {
        "invocation_id": claimed.id,
        "args_blob": claimed.envelope,
        "attempt": claimed.attempt,
        "run_config": {"queue": claimed.queue},
        "fence": claimed.fence,
        "lease_expires_at": claimed.lease_expires_at,
    }
    if claimed.owner is not None:
        body["owner"] = claimed.owner
    return {"kind": "run", "body": body}


def error_body(error: str | Mapping[str, Any], *, retry: bool) -> dict[str, Any]:
    """Return the `error` field of a completion, split into its parts as `Plane.nack` describes.

    A string that names no error type is sent with an empty type, which legacy servers reject.
    """
    if isinstance(error, Mapping):
        kind, message, traceback = read_error({"error": error})
    else:
        failure = InvocationFailed.from_row({"error": error, "id": None})
        kind, message, traceback = failure.type, failure.message, None
        if message == error:
            kind = ""
    return {
        "type": encodable(kind),
        "message": encodable(message),
        "traceback": None if traceback is None else encodable(traceback),
        "retry": retry,
    }


def row_item(seq: int, data: bytes) -> bytes:
    """Return one item of a stream of rows."""
    item: bytes = msgpack.packb([seq, data], use_bin_type=True)
    return item


KEEPALIVE: Final = msgpack.packb(None)


def frame_item(seq: int, data: bytes) -> bytes | None:
    """Return a row as a frame with the row's seq, for a plain stream. Return None for an attempt boundary."""
    try:
        again = wire.reseq(data, seq)
        opens = again[1] == wire.FrameKind.BEGIN
        if opens and "total" not in (wire.Frame.from_bytes(data).meta or {}):
            return None
    except UnpackError:
        return wire.Frame(wire.FrameKind.VALUE, seq, data).to_bytes()
    return again


# -- errors -------------------------------------------------------------------

PLANE_MOVED: Final = "plane_moved"
"""The error code of a server whose store was permanently moved."""
NO_ROUTE: Final = "route not found. Check the path."
"""The message for an unknown path. Only an agent has the routes for the files of a host, for example."""
WRONG_VERSION: Final = "wrong_version"
"""The error code of a server that does not accept the client's release."""
PRIVATE: Final = "private"
"""The error code for a job that the caller may not read. Its message has the fix."""
STATUSES: Final[dict[str, int]] = {
    "bad_request": 400,
    "wrong_host": 400,
    WRONG_VERSION: 400,
    "unauthorized": 401,
    "forbidden": 403,
    PRIVATE: 403,
    "not_found": 404,
    "wrong_method": 405,
    UnknownInvocation.code: 404,
    NotSupported.code: 404,
    ClaimLost.code: 409,
    DispatchError.code: 409,
    ContentError.code: 409,
    "timeout": 408,
    "too_large": 413,
    "too_many": 429,
    LakeshoreError.code: 500,
    PlaneUnavailable.code: 503,
    PLANE_MOVED: 503,
    "storage_full": 507,
}
"""The HTTP status for each error code."""
TRY_AGAIN: Final = frozenset({408, 425, 429, 502, 503, 504, *range(520, 528), 529, 530})
"""The statuses from a server or gateway after which a retry may succeed."""
_RAISED: Final = {
    error.code: error for error in (ClaimLost, ContentError, UnknownInvocation, NotSupported, DispatchError)
}


def error_answer(error: Exception) -> tuple[int, dict[str, Any]]:
    """Return the response status and body for an error that a plane raised."""
    if isinstance(error, ValueError) and not isinstance(error, LakeshoreError):
        code = "bad_request"
    else:
        code = getattr(error, "code", LakeshoreError.code)
    return STATUSES.get(code, 500), {"error": {"code": code, "message": str(error)}}


def error_class(status: int, code: str) -> type[DispatchError]:
    """Return the exception class for a response status and error code."""
    if code in _RAISED:
        return _RAISED[code]
    return PlaneUnavailable if status >= 500 or status in TRY_AGAIN else DispatchError


# Parse the commands in a control plane's response into claims.
#
# Commands come from another program. An invalid command is skipped, and the valid ones are still used.

_log = logging.getLogger(__name__)


def read_commands(answer: Mapping[str, Any], queue: str) -> list[Claimed]:
    """Return the jobs in the response to a poll or a completion, skipping invalid commands.

    If a job appears twice, only its latest claim is returned. Otherwise it would be run and completed twice.

    Raises
    ------
    ValueError
        If there are invalid commands and no valid job. The message names an invalid field.
    """
    jobs: dict[str, Claimed] = {}
    problem = ""
    for each in field(answer, "commands", list, []):
        try:
            one = _read_command(each, queue)
        except ValueError as exc:
            problem = str(exc)
            continue
        if one is not None:
            known = jobs.setdefault(one.id, one)
            if (one.fence, one.attempt) > (known.fence, known.attempt):
                jobs[one.id] = one
    if problem and not jobs:
        raise ValueError(problem)
    if problem:
        _log.warning(
            "skipped an invalid command from the control plane (%s); valid jobs in the same response: %d",
            problem,
            len(jobs),
        )
    return list(jobs.values())


def _read_command(each: Any, queue: str) -> Claimed | None:
    if not isinstance(each, dict):
        raise ValueError(f"commands: expected each command to be a map, got {type(each).__name__}")
    if each.get("kind") != "run":
        return None
    body = field(each, "body", dict)
    config = field(body, "run_config", dict, {})
    return Claimed(
        check_id(field(body, "invocation_id", str), "invocation_id"),
        field(body, "args_blob", bytes),
        field(body, "attempt", int, 1),
        field(config, "queue", str, queue),
        field(body, "fence", int, 0),
        float(field(body, "lease_expires_at", (int, float), 0.0)),
        field(body, "owner", str, None),
    )


def read_next_seqs(answer: Mapping[str, Any]) -> dict[str, list[int]]:
    """Return the next seqs of each job's journals from a poll response, by job id."""
    found: dict[str, list[int]] = {}
    for each in field(answer, "commands", list, []):
        body = each.get("body") if isinstance(each, dict) else None
        seqs = body.get("next_seqs") if isinstance(body, dict) else None
        if (
            isinstance(body, dict)
            and isinstance(seqs, list)
            and all(type(seq) is int and seq >= 0 for seq in seqs)
        ):
            found[str(body.get("invocation_id"))] = seqs
    return found


# Limits on the number of values in a body. One byte of msgpack can expand to 64 bytes of memory.

SMALL_LIMIT: Final = 64 * 1024
"""A control plane's size limit for the body of a request that carries no payload."""
MOST_VALUES: Final = 4_000_000
"""The maximum number of values and keys in one body."""
LONGEST: Final = 1_000_000
"""The maximum number of values in one array."""


class Counted:
    """Unpacks untrusted msgpack, and stops before its values exhaust the memory.

    Parameters
    ----------
    most : int
        The maximum number of values and keys.

    Attributes
    ----------
    over : bool
        Whether the data exceeded `most`, or had more than `LONGEST` values in one array.
    """

    def __init__(self, most: int) -> None:
        self._left = most
        self.over = False

    def unpack(self, data: bytes) -> Any:
        """Return the unpacked value. If it exceeds a limit, set `over` and raise `ValueError`."""
        if len(data) <= SMALL_LIMIT:  # too few bytes for too many values
            return msgpack.unpackb(data, raw=False, strict_map_key=False)
        try:
            return msgpack.unpackb(
                data,
                raw=False,
                strict_map_key=False,
                object_hook=self._take,
                list_hook=self._take,
                max_array_len=LONGEST,
                max_map_len=LONGEST // 2,
            )
        except ValueError as exc:
            self.over = self.over or "exceeds max_" in str(exc)
            raise

    def _take(self, value: Any) -> Any:
        self._left -= 1 + (2 * len(value) if isinstance(value, dict) else len(value))
        if self._left < 0:
            self.over = True
            raise ValueError("too many values")
        return value


# The routes for files, and the HTTP headers that resumable transfers need.
#
# An upload is a PUT of the whole file, or of parts (`Content-Range`) that may be resent in any order. The
# digest of the whole file (`Repr-Digest`, RFC 9530) identifies the upload. A request with ``bytes */TOTAL``
# and no body asks how many bytes have arrived.

PRESIGN: Final = Route("POST", "/v1/namespaces/{ns}/storages/{name}/presign")
LOOKUP: Final = Route("GET", "/v1/namespaces/{ns}/code-repos/lookup")
REGISTER: Final = Route("POST", "/v1/namespaces/{ns}/code-repos")
FILE_PATH: Final = "/v1/files/{signed}"
"""The path of a URL that the control plane signed. Its last segment holds the request and the signature."""

PART_BYTES: Final = 8 * 1024 * 1024
"""The size of an upload's parts."""
OBJECT_BYTES: Final = 64 * 1024 * 1024 * 1024
"""The maximum size of a file, unless its signed URL sets a lower limit."""
PART_LIMIT: Final = 64 * 1024 * 1024
FILE: Final = "application/octet-stream"
FOLDER: Final = "application/x-lakeshore-folder"
"""The media type of a directory, which is sent as an archive."""

_DIGEST: Final = re.compile(r"(?:^|,)\s*sha-256=:([A-Za-z0-9+/=]{43,44}):\s*(?:,|$)")
_CONTENT_RANGE: Final = re.compile(r"bytes (?:\*|(\d{1,15})-(\d{1,15}))/(\d{1,15})")
_RANGE: Final = re.compile(r"bytes=(\d{1,15})-(\d{0,15})")


def digest_header(hex_digest: str) -> str:
    """Return the value of ``Repr-Digest`` for a SHA-256 in hexadecimal."""
    return f"sha-256=:{base64.b64encode(bytes.fromhex(hex_digest)).decode()}:"


def read_digest(header: str | None) -> str | None:
    """Return the SHA-256 in a ``Repr-Digest`` header in hexadecimal, or None if the header is missing.

    Raises
    ------
    ValueError
        If the header does not contain a SHA-256.
    """
    if not header:
        return None
    found = _DIGEST.search(header)
    try:
        raw = b"" if found is None else base64.b64decode(found[1], validate=True)
    except binascii.Error:
        raw = b""
    if len(raw) != 32:
        raise ValueError("Repr-Digest: expected sha-256=:BASE64:")
    return raw.hex()


def read_content_range(header: str) -> tuple[tuple[int, int] | None, int]:
    """Return a part's ``(first, last)`` offsets (None for a progress query) and the file's total size.

    Raises
    ------
    ValueError
        If the header is not a valid byte range.
    """
    found = _CONTENT_RANGE.fullmatch(header.strip())
    if found is None:
        raise ValueError("Content-Range: expected bytes FIRST-LAST/TOTAL or bytes */TOTAL")
    total = int(found[3])
    if found[1] is None:
        return None, total
    first, last = int(found[1]), int(found[2])
    if not first <= last < total:
        raise ValueError(f"Content-Range: {first}-{last} is not a valid range within {total} bytes")
    return (first, last), total


def read_range(header: str | None) -> tuple[int, int | None] | None:
    """Return the first and last byte of a ``Range`` header, or None if it is missing or not supported."""
    found = _RANGE.fullmatch((header or "").strip())
    if found is None:
        return None
    last = int(found[2]) if found[2] else None
    first = int(found[1])
    return None if last is not None and last < first else (first, last)


def arrived(header: str | None) -> int:
    """Return the number of bytes received, according to a response's ``Range: bytes=0-N`` header."""
    found = _RANGE.fullmatch((header or "").strip())
    return 0 if found is None or not found[2] else int(found[2]) + 1
