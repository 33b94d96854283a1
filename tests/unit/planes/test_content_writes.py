"""Content is written in short system calls, which are faster on a virtual machine."""

import os
from pathlib import Path

import pytest

from lakeshore.planes.content.folder import ContentFolder
from lakeshore.wire.content import name_of
from lakeshore.wire.large import LARGE, Source

COUNTERS = Path("/proc/thread-self/io")


def writes_so_far():
    return int(dict(line.split(": ") for line in COUNTERS.read_text().splitlines())["syscw"])


@pytest.mark.skipif(not COUNTERS.exists(), reason="only Linux counts the writes of a thread")
@pytest.mark.parametrize("cache_bytes", [None, 10**9], ids=["store", "cache"])
@pytest.mark.parametrize("size", [LARGE - 1, LARGE, 4 * LARGE + 1])
def test_a_large_piece_is_written_in_parts(tmp_path, cache_bytes, size):
    data = os.urandom(size)
    name = name_of(Source.of(data))
    folder = ContentFolder(tmp_path / "content" / "ns", cache_bytes)
    before = writes_so_far()
    folder.fill(name, lambda start: [b"", data[start:]])
    assert writes_so_far() - before >= size / (LARGE // 2)
    assert folder.open(name) == data
