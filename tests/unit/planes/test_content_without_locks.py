"""Content is stored on systems that have no file locks, or whose `mmap` rewinds a file, such as Windows."""

import errno
import mmap
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from lakeshore.planes.content.folder import ContentFolder
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source

DATA = os.urandom(9 << 20)
NAME = name_of(Source.of(DATA))
HALF = len(DATA) // 2


@pytest.fixture(params=[None, 1 << 30], ids=["store", "cache"])
def folder(request, tmp_path, monkeypatch):
    if os.name == "posix":
        real = mmap.mmap

        def rewinding(descriptor, *arguments, **options):
            os.lseek(descriptor, 0, os.SEEK_SET)
            return real(descriptor, *arguments, **options)

        def unsupported(*_):
            raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

        monkeypatch.setattr(mmap, "mmap", rewinding)
        monkeypatch.setattr("fcntl.flock", unsupported)
    return ContentFolder(tmp_path / "content" / "ns", request.param)


def files_in(folder):
    return [path.name for path in folder.path.rglob("*") if path.is_file()]


def test_writers_of_the_same_content_all_succeed(folder):
    halfway = threading.Barrier(3, timeout=60)

    def pieces(start):
        yield DATA[start:HALF]
        halfway.wait()
        yield DATA[HALF:]

    def store(_):
        folder.fill(NAME, pieces)
        return folder.open(NAME)

    with ThreadPoolExecutor(3) as pool:
        assert all(bytes(view) == DATA for view in list(pool.map(store, range(3))))
    assert files_in(folder) == [NAME]


def test_an_interrupted_transfer_resumes(folder):
    def interrupted(_):
        yield DATA[:100]
        raise ConnectionError

    with pytest.raises(ConnectionError):
        folder.fill(NAME, interrupted)
    assert folder.received(NAME) == 100
    assert folder.append(NAME, 100, DATA[100:HALF]) == HALF
    folder.fill(NAME, lambda start: [DATA[HALF:]] if start == HALF else [])
    assert folder.is_sound(NAME)
    assert files_in(folder) == [NAME]


def test_a_full_disk_and_a_killed_writer_leave_no_draft(folder):
    def overflowing(_):
        yield DATA[:100]
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    abandoned = folder.path / "drafts" / "abandoned"
    abandoned.parent.mkdir(parents=True)
    abandoned.write_bytes(b"x")
    os.utime(abandoned, (1e9, 1e9))
    with pytest.raises(OSError, match="space"):
        folder.fill(NAME, overflowing)
    assert files_in(folder) == []
