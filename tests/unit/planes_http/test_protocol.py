"""Paths, request bodies and error statuses of the protocol."""

from urllib.parse import unquote

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from lakeshore import (
    ClaimLost,
    DispatchError,
    NotSupported,
    PlaneUnavailable,
    Submission,
    UnknownInvocation,
    wire,
)
from lakeshore.planes import protocol
from lakeshore.planes.contract import Claimed
from lakeshore.server.producer import SUBMIT
from lakeshore.server.worker import POLL

NAMES = st.text(st.characters(exclude_categories=("Cs", "Cc")), min_size=1, max_size=60)


@pytest.mark.slow
@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(NAMES)
def test_a_name_is_one_segment_of_the_path(name):
    if name in (".", ".."):
        with pytest.raises(ValueError, match="URL"):
            protocol.STREAM.path(ns="n", id=name)
        return
    segments = protocol.STREAM.path(ns="n", id=name).split("/")
    assert segments[:6] == ["", "v1", "namespaces", "n", "producer", "invocations"]
    assert len(segments) == 9
    assert unquote(segments[6]) == name
    assert segments[6].isascii()


def test_a_legacy_client_s_requests_are_read():
    config = {"queue": "q", "host_key": "x"}
    body = {"invocation_id": "a", "args_blob": b"e", "run_config": config, "new": 1}
    read = SUBMIT.read(body)
    assert (read["queue"], read["invocation_id"], read["args_blob"], read["delay"]) == ("q", "a", b"e", 0.0)
    assert read["run_config"] == {"queue": "q", "key": None, "priority": 0.0}
    with pytest.raises(ValueError, match="queue"):
        SUBMIT.read({**body, "run_config": {}})
    for name in ("invocation_id", "args_blob"):
        with pytest.raises(ValueError, match=name):
            SUBMIT.read({**body, name: None})
    assert POLL.read({"worker_id": "w", "queue": "q"})["lease"] is None


def test_a_submission_names_its_function_and_code():
    fn = {"kind": "ref", "module": "m", "qualname": "train", "src_hash": None}
    nested = {"args": wire.pack([]), "kwargs": wire.pack({})}
    plain = wire.Envelope(id="a", fn=fn, **nested)
    named = wire.Envelope(id="a", fn=fn, cfg={"name": "epoch 1", "code": {"digest": "d"}}, **nested)
    shown = []
    for envelope in (plain, named):
        body = protocol.submit_body("q", Submission(envelope=envelope.to_bytes(), id="a"))
        shown.append((body["function"], body["code_context"]))
    assert shown == [("train", {}), ("epoch 1", {"digest": "d"})]


def test_unknown_commands_are_skipped_and_malformed_ones_refused():
    claimed = Claimed("a", b"e", 2, "q", 3, 12.5)
    commands = {"commands": [protocol.command(claimed), {"kind": "other"}]}
    assert protocol.read_commands(commands, "?") == [claimed]
    for broken in ([1], [{"kind": "run"}], [{"kind": "run", "body": {"invocation_id": 1}}]):
        with pytest.raises(ValueError, match="commands|body|invocation_id"):
            protocol.read_commands({"commands": broken}, "q")


@pytest.mark.parametrize(
    ("error", "status", "raised"),
    [
        (ValueError("queue: invalid"), 400, DispatchError),
        (ClaimLost("gone"), 409, ClaimLost),
        (UnknownInvocation("who"), 404, UnknownInvocation),
        (DispatchError("taken"), 409, DispatchError),
        (PlaneUnavailable("locked"), 503, PlaneUnavailable),
        (NotSupported("old"), 404, NotSupported),
        (RuntimeError("bug"), 500, PlaneUnavailable),
    ],
)
def test_errors_become_statuses_and_back(error, status, raised):
    code, body = protocol.error_answer(error)
    assert code == status
    assert body["error"]["message"] == str(error)
    assert protocol.error_class(code, body["error"]["code"]) is raised


def test_a_row_becomes_a_frame_with_its_seq():
    value = wire.Frame(wire.FrameKind.VALUE, 0, {"k": 1}).to_bytes()
    assert wire.Frame.from_bytes(protocol.frame_item(9, value) or b"") == wire.Frame(
        wire.FrameKind.VALUE, 9, {"k": 1}
    )
    assert wire.Frame.from_bytes(protocol.frame_item(9, b"raw") or b"") == wire.Frame(
        wire.FrameKind.VALUE, 9, b"raw"
    )
    assert protocol.frame_item(9, wire.attempt_frame(0, 2)) is None
    begin = wire.Frame(wire.FrameKind.BEGIN, 0, None, {"total": 5}).to_bytes()
    assert wire.Frame.from_bytes(protocol.frame_item(9, begin) or b"").meta == {"total": 5}
