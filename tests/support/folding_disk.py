"""A directory that names files as APFS does. On Linux, this needs mfusepy and /dev/fuse.

A lookup ignores case and Unicode normalization, and a listing has the spelling with which each entry was
created. ``python folding_disk.py STORE MOUNT`` serves it.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import unicodedata
from importlib.util import find_spec


@contextlib.contextmanager
def folding(folder):
    """Make an empty directory ignore case and normalization during the block. On a Mac, it already does."""
    import pytest

    from support.waiting import wait_until

    if sys.platform == "darwin":
        yield
        return
    if not (find_spec("mfusepy") and shutil.which("fusermount3") and os.access("/dev/fuse", os.W_OK)):
        pytest.skip("no FUSE: install fuse3 and mfusepy")
    store = folder.with_name(f"{folder.name}-store")
    store.mkdir()
    with subprocess.Popen([sys.executable, __file__, store, folder]) as server:
        try:
            wait_until(folder.is_mount)
            yield
        finally:
            subprocess.run(["fusermount3", "-uz", folder])
            server.kill()


def folded(name):
    return unicodedata.normalize("NFD", name).casefold()


def real(path):
    found = sys.argv[1]
    for part in filter(None, path.split("/")):
        if not os.path.lexists(f"{found}/{part}"):
            with contextlib.suppress(OSError):
                part = next((each for each in os.listdir(found) if folded(each) == folded(part)), part)
        found = f"{found}/{part}"
    return found


def passing(function):
    return lambda self, path, *arguments: function(real(path), *arguments)


class Folding:
    use_ns = True
    chmod, chown, mkdir, readlink = map(passing, (os.chmod, os.chown, os.mkdir, os.readlink))
    open, rmdir, unlink = map(passing, (os.open, os.rmdir, os.unlink))

    def getattr(self, path, fh=None):
        found = os.lstat(real(path)) if path else os.fstat(fh)
        fields = {
            name: getattr(found, name)
            for name in ("st_mode", "st_nlink", "st_size", "st_uid", "st_gid", "st_ino")
        }
        return fields | {f"st_{kind}time": getattr(found, f"st_{kind}time_ns") for kind in "amc"}

    def readdir(self, path, fh):
        return [(name, self.getattr(f"{path}/{name}"), 0) for name in os.listdir(real(path))]

    def statfs(self, path):
        found = os.statvfs(sys.argv[1])
        return {
            name: getattr(found, name)
            for name in ("f_bavail", "f_bfree", "f_blocks", "f_bsize", "f_frsize", "f_namemax")
        }

    def create(self, path, mode, flags=os.O_RDWR):
        return os.open(real(path), flags | os.O_CREAT, mode)

    def symlink(self, path, target):
        os.symlink(target, real(path))

    def link(self, path, target):
        os.link(real(target), real(path))

    def rename(self, old, new):
        os.rename(real(old), real(new))

    def utimens(self, path, times=None):
        os.utime(real(path), **{"ns": times} if times else {})

    def truncate(self, path, length, fh=None):
        os.truncate(real(path), length)

    def read(self, path, size, offset, fh):
        return os.pread(fh, size, offset)

    def write(self, path, data, offset, fh):
        return os.pwrite(fh, data, offset)

    def release(self, path, fh):
        os.close(fh)


if __name__ == "__main__":
    import mfusepy

    operations = type("Operations", (Folding, mfusepy.Operations), {})
    mfusepy.FUSE(
        operations(),
        sys.argv[2],
        foreground=True,
        use_ino=True,
        attr_timeout=0,
        entry_timeout=0,
        negative_timeout=0,
    )
