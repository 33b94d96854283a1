"""A real file system that a test can fill."""

import contextlib
import os
import subprocess

import pytest


class SmallDisk:
    def __init__(self, path):
        self.path = path

    def fill(self, free_bytes):
        """Take all space but `free_bytes`."""
        found = os.statvfs(self.path)
        with (self.path / "filler").open("ab", buffering=0) as file, contextlib.suppress(OSError):
            file.write(bytes(found.f_bavail * found.f_frsize - free_bytes))

    def free(self):
        (self.path / "filler").unlink()


@contextlib.contextmanager
def mounted(path, megabytes):
    """Mount a tmpfs, or skip the test."""
    path.mkdir(exist_ok=True)
    mount = ["mount", "-t", "tmpfs", "-o", f"size={megabytes}m,mode=0700", "tmpfs", str(path)]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True, check=False).returncode != 0:
        pytest.skip("may not mount a small disk here")
    try:
        yield SmallDisk(path)
    finally:
        subprocess.run(["umount", "-l", str(path)], check=True)
