"""Find the type of a directory's file system, and whether several machines may use it at once."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

_NETWORK = frozenset(
    {"acfs", "afpfs", "afs", "beegfs", "ceph", "cifs", "coda", "cvfs", "dvs", "gfs", "gfs2", "glusterfs"}
    | {"gpfs", "ibrix", "lustre", "ncpfs", "nfs", "nfs4", "ocfs2", "orangefs", "panfs", "pvfs2", "smb2"}
    | {"smb3", "smbfs", "snfs", "webdav", "wekafs"}
)
"""The names that https://github.com/coreutils/coreutils/blob/master/src/stat.c marks as remote, and newer
ones."""
_LOCAL_FUSE = frozenset({"fuseblk", "fuse.fuse-overlayfs"})


def is_network(kind: str) -> bool:
    """Return whether a type of file system may be mounted by several machines. FUSE may hide any of them."""
    return kind in _NETWORK or (kind.startswith("fuse") and kind not in _LOCAL_FUSE)


def file_system(path: Path) -> str:
    """Return the type of the file system that holds `path` (``"ext4"``, ``"nfs4"``), or ``""`` if unknown."""
    if sys.platform == "darwin":
        return _darwin_file_system(path)
    try:
        table = Path("/proc/self/mountinfo").read_text("utf-8", "surrogateescape")
    except OSError:
        return ""
    target, best, kind = str(path.resolve()), -1, ""
    for line in table.splitlines():
        left, _, right = line.partition(" - ")
        mount = re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), left.split(" ")[4])
        inside = target == mount or target.startswith(mount.rstrip("/") + "/")
        if inside and len(mount) >= best:
            best, kind = len(mount), right.split(" ", 1)[0]
    if kind == "virtiofs" and best == len("/"):
        return "rootfs"  # the root of a container in its own virtual machine (Kata), which is not shared
    return kind


def _darwin_file_system(path: Path) -> str:
    import ctypes

    # struct statfs of <sys/mount.h> (64-bit inodes): f_fstypename is 16 bytes at offset 72.
    buffer = ctypes.create_string_buffer(4096)
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.statfs(os.fsencode(path), buffer) != 0:
        return ""
    return buffer.raw[72:88].split(b"\0", 1)[0].decode("ascii", "replace")
