"""The rule by which the data of jobs and the saves of kernels are cut into pieces."""

import pytest

from lakeshore.wire.large import Source
from lakeshore.wire.pieces import pieces_of


def checksum(segment):
    """Make a segment end its piece if it has a full stop."""
    return 0 if b"." in b"".join(segment) else 3


@pytest.mark.parametrize(
    ("segments", "pieces"),
    [
        pytest.param(b"", b"", id="empty"),
        pytest.param(b"a b. c d", b"ab. cd", id="checksum"),
        pytest.param(b"a x b. c d", b"axb. cd", id="insertion"),
        pytest.param(b"a long long b c", b"a long long bc", id="large segments"),
        pytest.param(b"aa bb cc dd ee", b"aabbcc ddee", id="limit"),
    ],
)
def test_where_pieces_end(segments, pieces):
    found = pieces_of(map(Source.of, segments.split()), 4, checksum, limit_bytes=6)
    assert [b"".join(piece) for piece in found] == pieces.split()
