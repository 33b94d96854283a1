"""The lock that uploads and backups take on their unfinished files."""

import errno
import fcntl

import pytest

from lakeshore.planes.blobs import try_lock


@pytest.mark.parametrize("default", [True, False])
def test_the_default_applies_only_on_a_disk_without_locks(default, tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    with (tmp_path / "file").open("w") as first, (tmp_path / "file").open("w") as second:
        assert try_lock(first.fileno(), if_unsupported=default)
        assert not try_lock(second.fileno(), if_unsupported=default)
        monkeypatch.setattr(fcntl, "flock", refuse)
        assert try_lock(second.fileno(), if_unsupported=default) is default
