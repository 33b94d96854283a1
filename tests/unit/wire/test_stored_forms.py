"""Pickled and large results that are in stores already stay readable."""

import pickle

import pytest

from lakeshore import Dispatch, SyncQueue, wire


@pytest.mark.parametrize(
    ("stored", "value"),
    [
        ("c70b1a93a154a174c40464617461", wire.Pickled("T", "t", b"data")),
        ("c70f1b94a86a2e726573756c74a154a17490", wire.LargeResult("j.result", "T", "t", [])),
    ],
)
def test_the_form_without_numbers_is_read(stored, value):
    assert wire.unpack(bytes.fromhex(stored)) == value


def test_a_dict_with_a_pickled_item_is_loaded():
    q = SyncQueue("q", dispatch=Dispatch(":memory:"))
    job = q.submit(1)
    q.ack(q.claim(), {"loss": 0.5, "model": wire.Pickled("list", "[1]", pickle.dumps([1]))})
    assert q.result(job) == {"loss": 0.5, "model": [1]}
