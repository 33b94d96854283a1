"""A file that this machine has just written and verified is not hashed again, unless anything touched it."""

import os
import shutil
import time

import pytest

from lakeshore.planes.content import folder as folders
from lakeshore.planes.content.folder import ContentFolder, Mismatch
from lakeshore.wire.content import name_of
from lakeshore.wire.large import LARGE, Source

DATA = bytes(range(256)) * 10
NAME = name_of(Source.of(DATA))


@pytest.fixture(params=[None, 10**9], ids=["store", "cache"])
def folder(tmp_path, request):
    folder = ContentFolder(tmp_path / "content" / "ns", request.param)
    folder.fill(NAME, lambda start: [DATA[start:]])
    return folder


def is_sealed(path, within=600):
    return folders.is_sealed(path, path.stat(), within)


def test_a_sealed_file_is_not_hashed_again(folder, monkeypatch):
    path = folder.path / NAME
    for _ in range(100):  # a process that is paused while it seals leaves no valid seal
        if is_sealed(path):
            break
        folders.seal(path)
    monkeypatch.setattr(folders, "name_of", None)
    assert folder.open(NAME) == DATA


@pytest.mark.parametrize("restores_time", [False, True])
def test_damage_breaks_the_seal(folder, restores_time):
    path = folder.path / NAME
    found = path.stat()
    with path.open("r+b") as file:
        file.write(b"damage")
    while restores_time and path.stat().st_ctime_ns < found.st_mtime_ns + 10**7:
        time.sleep(0.005)
        os.utime(path, ns=(found.st_atime_ns, found.st_mtime_ns))
    with pytest.raises(Mismatch):
        folder.open(NAME)


def test_a_seal_is_for_one_file_and_boot_and_expires(folder, tmp_path, monkeypatch):
    path = folder.path / NAME
    shutil.copy2(path, tmp_path / NAME)
    assert not is_sealed(tmp_path / NAME)
    assert not is_sealed(path, within=0)
    monkeypatch.setattr(folders, "_boot_id", lambda: "another")
    assert not is_sealed(path)


@pytest.mark.parametrize("start", [0, 1, 5 * LARGE + 7])
@pytest.mark.parametrize("most", [LARGE - 1, 4 * LARGE, 32 * LARGE])
def test_pieces_cover_buffers_of_any_size(start, most):
    buffers = [os.urandom(n) for n in (3, 0, 5 * LARGE, 10, LARGE, LARGE, 1)]
    whole = b"".join(buffers)
    pieces = [bytes(piece) for piece in Source(len(whole), lambda: buffers).pieces(start, most)]
    assert b"".join(pieces) == whole[start:]
    assert all(min(most, 4 * LARGE) <= len(piece) <= most for piece in pieces[:-1])
