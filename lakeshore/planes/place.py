"""Short ids of a process's machine and Python environment, which are recorded in jobs."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import socket
import sys
from pathlib import Path
from typing import Final

from lakeshore import settings
from lakeshore.base import same_files
from lakeshore.planes import lasting_python

_HOSTS_NAMESPACE: Final = 0xEFFFFFFE
"""The inode of the UTS namespace outside all containers: ``PROC_UTS_INIT_INO`` in ``linux/proc_ns.h``."""


def short_id(*parts: str) -> str:
    """Return a hash of all parts, as 16 hexadecimal digits."""
    return hashlib.sha256("\0".join(parts).encode("utf-8", "surrogatepass")).hexdigest()[:16]


@functools.cache
def machine_id() -> str:
    """Return the id of this machine or container. For paths, compare it with `paths.has_files_of`.

    It comes from the host name, which a laptop may take from its network (``set-hostname.c`` in Apple's
    configd, and ``hostname-mode`` in NetworkManager.conf(5)). The first recorded name therefore counts.
    """
    name = socket.gethostname()
    known = host_names()
    if name not in known and not name.startswith("localhost"):  # the name of all nodes that have none yet
        _record(name)
    id = _id_by_name(known[0] if known else name)
    same_files.add(id, unless_shared=True)
    return id


def is_this_machine(id: object) -> bool:
    """Return whether a stored id is this machine's. Earlier releases always use the present host name."""
    return id == machine_id() or id == _id_by_name(socket.gethostname())


def host_names(home: Path | None = None) -> list[str]:
    """Return the names of this machine that are recorded in `home` or LAKESHORE_HOME, oldest first."""
    with contextlib.suppress(*same_files.UNUSABLE_HOME):
        if file := _names_file(home):
            return file.read_text("utf-8").split("\n")[:-1]  # the last line may be incomplete
    return []


def share_machine_id(home: Path) -> None:
    """Give this machine's id to the processes that have another LAKESHORE_HOME."""
    shared = host_names(home)
    for name in host_names():
        if name not in shared:
            _record(name, home)


def _record(name: str, home: Path | None = None) -> None:
    with contextlib.suppress(*same_files.UNUSABLE_HOME):
        if file := _names_file(home):
            for folder in file.parent.parent, file.parent:
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            file.touch(0o600)
            with file.open("a", encoding="utf-8") as names:
                names.write(f"{name}\n")


def _names_file(home: Path | None) -> Path | None:
    key = _hardware_key()
    return None if key is None else (home or settings.read().home) / "machines" / short_id(key)


def _hardware_key() -> str | None:
    """Return what tells this machine from others with the same files, or None if only its name does."""
    if sys.platform == "darwin":
        import ctypes

        uuid = ctypes.create_string_buffer(16)
        timeout = (ctypes.c_long * 2)(5, 0)  # a ``timespec``: see gethostuuid(2)
        return uuid.raw.hex() if ctypes.CDLL(None).gethostuuid(uuid, timeout) == 0 else None
    if sys.platform == "linux" and Path("/proc/self/ns/uts").stat().st_ino == _HOSTS_NAMESPACE:
        return Path("/proc/sys/kernel/random/boot_id").read_text("ascii")  # only root can read the DMI's UUID
    return None


def _id_by_name(name: str) -> str:
    with contextlib.suppress(OSError):
        if known := Path("/etc/machine-id").read_text("ascii").strip():
            return short_id(known, name)  # containers from one image share a machine-id
    return short_id(name)


@functools.cache
def environment_id() -> str:
    """Return an id of this interpreter and its packages, which differs between virtual environments."""
    added = os.environ.get("PYTHONPATH", "")
    if not hasattr(os, "fork"):  # the automatic worker is a thread, which ends with its own notebook
        added += f"{os.pathsep}{working_folder()}"
    return short_id(os.path.realpath(lasting_python.prefix()), sys.version, added)


def working_folder() -> str | None:
    """Return the working directory, or None if it was deleted or its name is not valid UTF-8."""
    try:
        return str(Path.cwd()).encode().decode()
    except (OSError, UnicodeError):
        return None
