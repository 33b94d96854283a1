"""Envelopes: versions, defaults, unknown keys and malformed bytes."""

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from lakeshore.errors import PackError, UnpackError
from lakeshore.wire import WIRE_VERSION, Envelope, pack

REF = {"kind": "ref", "module": "m", "qualname": "f", "src_hash": None}


def envelope(**changes):
    return Envelope(**{"id": "i", "fn": REF, "args": pack([]), "kwargs": pack({}), **changes})


def table(**changes):
    return {**msgpack.unpackb(envelope().to_bytes()), **changes}


@pytest.mark.slow
@given(
    st.text(),
    st.none() | st.text(),
    st.dictionaries(st.text(), st.none() | st.integers(0, 9) | st.floats(allow_nan=False)),
    st.binary(),
)
def test_an_envelope_is_read_back(prefix, key, cfg, blob):
    sent = envelope(
        prefix=prefix, key=key, cfg=cfg, parent=key, args=blob, fn={"kind": "pickle", "blob": blob}
    )
    assert Envelope.from_bytes(sent.to_bytes()) == sent


def test_the_keys_of_an_envelope_have_a_fixed_order():
    assert list(table()) == ["v", "id", "fn", "args", "kwargs", "prefix", "key", "cfg", "parent"]
    assert table()["v"] == 1 < WIRE_VERSION


def test_unknown_keys_are_ignored_and_missing_ones_have_defaults():
    raw = table(novelty=msgpack.ExtType(1, b"not an array"), v=1)
    for name in ("prefix", "key", "cfg", "parent"):
        del raw[name]
    assert Envelope.from_bytes(msgpack.packb(raw)) == envelope()
    assert Envelope.from_bytes(msgpack.packb(table(prefix=None, cfg=None))) == envelope()


@pytest.mark.parametrize("v", [0, -1, None, "1", True, 1.0])
def test_a_malformed_version_is_refused(v):
    with pytest.raises(UnpackError, match="not a serialized job"):
        Envelope.from_bytes(msgpack.packb(table(v=v)))


@pytest.mark.parametrize(
    "raw", [b"", b"\xc0", b"\x90", b"\x80", b"\x81\xa1v", b"\xff\xff", pack({"a": 1}), pack((1,))]
)
def test_other_bytes_are_refused_as_an_envelope(raw):
    with pytest.raises(UnpackError, match="not a serialized job"):
        Envelope.from_bytes(raw)


def test_a_newer_version_is_refused_with_the_fix():
    with pytest.raises(UnpackError, match=rf"1\.2,.* 0\.{WIRE_VERSION}\b.*[Uu]pgrade"):
        Envelope.from_bytes(msgpack.packb({"v": 1002, "whatever": 1}))


@pytest.mark.parametrize("name", ["id", "fn", "args", "kwargs"])
def test_a_missing_field_is_named(name):
    raw = table()
    del raw[name]
    with pytest.raises(UnpackError, match=name):
        Envelope.from_bytes(msgpack.packb(raw))


@pytest.mark.parametrize(
    ("name", "wrong"),
    [
        ("id", 1),
        ("id", b"x"),
        ("fn", []),
        ("args", "x"),
        ("kwargs", {}),
        ("prefix", 1),
        ("key", 1),
        ("cfg", []),
        ("parent", 1),
    ],
)
def test_wrong_types_are_refused_both_ways(name, wrong):
    with pytest.raises(UnpackError, match=name):
        Envelope.from_bytes(msgpack.packb(table(**{name: wrong})))
    with pytest.raises(PackError, match=name):
        envelope(**{name: wrong}).to_bytes()


def test_fn_and_cfg_must_hold_plain_values():
    with pytest.raises(PackError, match=r"envelope\[\"cfg\"\]\[\"x\"\].*'object'"):
        envelope(cfg={"x": object()}).to_bytes()
    with pytest.raises(PackError, match="'i'.*cfg"):
        envelope(cfg={"x": (1,)}).to_bytes()


def test_an_envelope_over_the_limit_is_refused():
    size = len(envelope().to_bytes())
    assert envelope().to_bytes(limit=size)
    with pytest.raises(PackError, match=rf"{size} bytes.*{size - 1} bytes.*run\.write"):
        envelope().to_bytes(limit=size - 1)


def test_trailing_and_missing_bytes_are_refused():
    data = envelope().to_bytes()
    for broken in (data + b"\0", data[:-1], data[:20]):
        with pytest.raises(UnpackError):
            Envelope.from_bytes(broken)


def test_repr_is_short():
    big = envelope(args=b"x" * 10**6, fn={"kind": "pickle", "blob": b"y" * 10**6, "qualname": "f"}, key="k")
    assert repr(big) == "<Envelope i pickle f, 1000000 B args, 1 B kwargs, key='k'>"
