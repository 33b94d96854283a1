"""Frames, their reader and the assembler: cut, chunked and damaged."""

import random

import msgpack
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.long_form import LONG
from unit.wire.same import nested, round_trip

from lakeshore.errors import PackError, UnpackError
from lakeshore.wire import (
    CHUNK_SIZE,
    MAX_DEPTH,
    Assembler,
    Event,
    Frame,
    FrameKind,
    attempt_frame,
    end_frame,
    error_frame,
    pack,
    reseq,
    value_frames,
)

VALUE, CHUNK, BEGIN, END, ERROR = FrameKind
BIG = bytes(range(256)) * (10 * 1024)  # 2.5 MiB: three chunks


def raw(*parts):
    return msgpack.packb(list(parts))


def test_kinds_and_which_are_terminal():
    assert [int(kind) for kind in FrameKind] == [0, 1, 2, 3, 4]


@pytest.mark.slow
@given(
    st.sampled_from(FrameKind),
    st.integers(0, 2**63 - 1),
    st.none() | st.dictionaries(st.text(), st.integers(-9, 9)),
)
def test_a_frame_is_read_back(kind, seq, meta):
    frame = Frame(kind, seq, ("body", 1), meta)
    assert Frame.from_bytes(frame.to_bytes()) == frame


def test_frames_of_attempts_ends_and_errors_have_their_fields():
    assert Frame.from_bytes(attempt_frame(7, 2)) == Frame(BEGIN, 7, None, {"attempt": 2})
    assert Frame.from_bytes(end_frame(8)) == Frame(END, 8, None, {"state": "succeeded"})
    meta = {"type": "ValueError", "message": "no", "traceback": None}
    assert Frame.from_bytes(error_frame(9, type="ValueError", message="no")) == Frame(ERROR, 9, None, meta)
    assert Frame.from_bytes(error_frame(0, type="E", message="\udc80", traceback="t")).meta["message"] == "?"


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc0",
        raw(),
        raw(0, 0, None),
        raw(0, 0, None, None, None),
        raw(5, 0, None, None),
        raw(-1, 0, None, None),
        raw(True, 0, None, None),
        raw("0", 0, None, None),
        raw(0, -1, None, None),
        raw(0, 2**63, None, None),
        raw(0, None, None, None),
        raw(0, 0, None, []),
        raw(0, 0, None, None) + b"\0",
        raw(0, 0, msgpack.ExtType(1, b""), None),
    ],
    ids=lambda data: data.hex(),
)
def test_malformed_bytes_are_refused_as_a_frame(data):
    with pytest.raises(UnpackError):
        Frame.from_bytes(data)


@pytest.mark.parametrize(
    "frame", [Frame(VALUE, -1), Frame(VALUE, 2**63), Frame(VALUE, True), Frame(VALUE, 0, None, [])]
)
def test_an_impossible_frame_is_refused(frame):
    with pytest.raises(PackError):
        frame.to_bytes()


def test_a_body_may_be_as_deep_as_a_value():
    deepest = nested(MAX_DEPTH, lambda v: [v])
    assert Frame.from_bytes(value_frames(deepest)[0]).body == round_trip(deepest)


def test_repr_is_short():
    assert repr(Frame(CHUNK, 3, b"x" * 10**6)) == "Frame(CHUNK, 3, <1000000 bytes>)"
    assert len(repr(Frame(VALUE, 3, ["x" * 10**6] * 10**4, {"a": "y" * 10**6}))) < 2000


def test_reseq_changes_only_the_seq():
    for frame in (*value_frames({"a": np.arange(3)}, 300), end_frame(2**40)):
        for seq in (0, 127, 128, 2**33, 2**63 - 1):
            assert (
                reseq(frame, seq)
                == Frame(Frame.from_bytes(frame).kind, seq).to_bytes()[:2]
                + msgpack.packb(seq)
                + (frame[2 + len(msgpack.packb(Frame.from_bytes(frame).seq)) :])
            )
    for wrong in (b"", b"\x93\0\0\0", b"\x94\x09\0\0\0", b"\x94\0", b"xyz"):
        with pytest.raises(UnpackError):
            reseq(wrong, 1)


STREAM = [*value_frames({"a": (1, 2)}), attempt_frame(1, 2), *value_frames("é" * 1000, 2), end_frame(3)]


def assemble(frames):
    assembler = Assembler()
    return [event for frame in frames if (event := assembler.feed(frame)) is not None]


def test_a_small_value_is_one_frame():
    assert value_frames({"x": 1}, 5) == [Frame(VALUE, 5, {"x": 1}).to_bytes()]
    assert len(value_frames(b"x" * (CHUNK_SIZE - 5))) == 1


def test_a_big_value_is_split_into_chunks():
    frames = value_frames(BIG, 10)
    parts = [Frame.from_bytes(frame) for frame in frames]
    assert [part.kind for part in parts] == [BEGIN, CHUNK, CHUNK, CHUNK]
    assert [part.seq for part in parts] == [10, 11, 12, 13]
    assert parts[0].meta == {"total": len(pack(BIG))}
    assert max(len(part.body) for part in parts[1:]) == CHUNK_SIZE
    assert assemble(frames) == [Event("value", BIG)]


def test_open_is_true_until_a_value_is_complete():
    assembler = Assembler()
    opened = []
    for frame in value_frames(BIG):
        assembler.feed(frame)
        opened.append(assembler.open)
    assert opened == [True, True, True, False]


def test_a_value_over_the_limit_is_refused():
    with pytest.raises(PackError, match=r"run\.write"):
        value_frames(BIG, limit=CHUNK_SIZE)


def test_a_journal_is_assembled_into_events():
    frames = [
        *value_frames(1),
        *value_frames(BIG, 1),
        attempt_frame(5, 2),
        *value_frames(None, 6),
        end_frame(7),
    ]
    events = assemble(frames)
    assert [event.kind for event in events] == ["value", "value", "attempt", "value", "end"]
    assert [event.value for event in events] == [1, BIG, None, None, None]
    assert events[2].meta == {"attempt": 2}
    assert assemble([error_frame(0, type="E", message="m")])[0].meta["message"] == "m"


@pytest.mark.parametrize(
    "cut", [end_frame(2), error_frame(2, type="E", message=""), *value_frames(1, 2), value_frames(BIG)[0]]
)
def test_an_incomplete_value_is_an_error(cut):
    assembler = Assembler()
    for frame in value_frames(BIG)[:2]:
        assembler.feed(frame)
    with pytest.raises(UnpackError, match=r"\d+ bytes.*missing"):
        assembler.feed(cut)
    assert not assembler.open


def test_an_incomplete_value_before_a_new_attempt_is_dropped():
    frames = [*value_frames(BIG)[:2], attempt_frame(2, 2), *value_frames(BIG, 3)]
    assert [event.kind for event in assemble(frames)] == ["attempt", "value"]


@pytest.mark.parametrize(
    "frames",
    [
        [raw(CHUNK, 0, b"x", None)],
        [raw(BEGIN, 0, None, {"total": 3}), raw(CHUNK, 1, b"xxxx", None)],
        [raw(BEGIN, 0, None, {"total": 3}), raw(CHUNK, 1, b"", None)],
        [raw(BEGIN, 0, None, {"total": 3}), raw(CHUNK, 1, "x", None)],
        [raw(BEGIN, 0, None, {"total": 2}), raw(CHUNK, 1, b"\xc1\xc1", None)],
        *([raw(BEGIN, 0, None, {"total": total})] for total in (0, -1, 1.5, None, "3", True)),
    ],
)
def test_malformed_chunks_are_refused(frames):
    with pytest.raises(UnpackError):
        assemble(frames)


def test_after_a_gap_the_rest_of_a_value_is_skipped():
    assembler = Assembler()
    assembler.gap()
    frames = [*value_frames(BIG)[2:], *value_frames(1), *value_frames(BIG)]
    assert [event.value for frame in frames if (event := assembler.feed(frame))] == [1, BIG]
    with pytest.raises(UnpackError):
        assembler.feed(value_frames(BIG)[2])


@pytest.mark.slow
def test_damaged_frames_raise_only_unpack_error():
    dice = random.Random(1)
    frames = [*STREAM, value_frames(BIG)[0], error_frame(1, type="E", message="m", traceback="t")]
    for _ in range(3000 if LONG else 1000):
        data = bytearray(dice.choice(frames))
        data[dice.randrange(min(len(data), 40))] = dice.randrange(256)
        try:
            Assembler().feed(bytes(data))
        except UnpackError:
            pass


@pytest.mark.slow
def test_a_value_of_110_mb_is_read_back():
    value = b"x" * (110 * 1024 * 1024)
    assembler = Assembler()
    events = [event for frame in value_frames(value) if (event := assembler.feed(frame))]
    assert len(events) == 1
    assert events[0].value == value
