"""The shortcut of `call_digest` gives the digests that earlier releases have stored."""

import pytest

from lakeshore.cells.pickling.picklers import call_digest, digest_of


@pytest.mark.parametrize(
    "value", [None, True, 7, 2**70, -0.0, float("nan"), "", "é", b"x", [b"d" * 32, ["a", "a"]], [b"", []]]
)
def test_a_flat_value_has_the_digest_of_a_probe(value):
    assert call_digest(value, {}) == digest_of(value, {})
