"""A download continues with the part that it has, unless a crash has damaged that."""

import os

import pytest

from lakeshore.planes.content.folder import ContentFolder, Mismatch
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source

DATA = os.urandom(100_000)
NAME = name_of(Source.of(DATA))


@pytest.fixture(params=[None, 1 << 30], ids=["store", "cache"])
def folder(request, tmp_path):
    """It has the start of a download, which a power failure has replaced with zeros."""
    folder = ContentFolder(tmp_path / "content" / "ns", request.param)
    assert folder.append(NAME, 0, bytes(1000)) == 1000
    return folder


def test_a_download_starts_over_if_its_beginning_is_damaged(folder):
    starts = []
    folder.fill(NAME, lambda start: starts.append(start) or [DATA[start:]])
    assert starts == [1000, 0]
    assert folder.open(NAME) == DATA


def test_nothing_is_kept_if_the_source_is_damaged_too(folder):
    with pytest.raises(Mismatch):
        folder.fill(NAME, lambda start: [bytes(len(DATA) - start)])
    assert (folder.has(NAME), folder.received(NAME)) == (False, 0)
