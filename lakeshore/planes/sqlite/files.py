"""Check that the files of a SQLite plane are private, are on a local disk, and are not moved while open."""

from __future__ import annotations

import contextlib
import getpass
import os
import re
import shutil
import stat
import tempfile
import time
import weakref
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.base.file_systems import file_system, is_network
from lakeshore.base.hub import hub_path
from lakeshore.base.locks import Lock
from lakeshore.errors import PlaneUnavailable

_OF_HOST = frozenset(
    {"9p", "drvfs", "fakeowner", "grpcfuse", "osxfs", "prl_fs", "vboxsf", "virtiofs", "vmhgfs"}
    | {"fuse.grpcfuse", "fuse.osxfs", "fuse.virtiofs", "fuse.vmhgfs-fuse"}
)
"""File systems that share a host directory with Docker Desktop, Podman, OrbStack, Lima, WSL, VirtualBox,
Parallels or VMware. Even a single writer can corrupt a database on them:
https://github.com/openclaw/openclaw/issues/120549."""
_OTHERS_WRITE = stat.S_IWGRP | stat.S_IWOTH
_READ_BY_SQLITE = ("-wal", "-shm", "-journal")
"""The suffixes of files that SQLite reads as part of the database, regardless of who created them."""


def make_private(path: Path) -> None:
    """Create `path` as an empty file with mode 0600, regardless of the umask, unless it exists."""
    try:
        fd = os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600)
    except FileExistsError:
        return
    try:
        if hasattr(os, "fchmod"):
            os.fchmod(fd, 0o600)
    finally:
        os.close(fd)


def pipes_folder(path: Path) -> Path:
    """Return the directory of the pipes that wake waiters. All symlinks to the file share it."""
    return Path(f"{path.resolve()}-bells")


def content_folder(path: Path) -> Path:
    """Return the directory of a plane's content. All symlinks to the file share it.

    Raises
    ------
    PlaneUnavailable
        If the directory belongs to another user, who could read what is stored in it.
    """
    folder = Path(f"{path.resolve()}-content")
    with contextlib.suppress(FileNotFoundError):
        found = folder.lstat()
        if not posix.is_mine(found) and found.st_uid != path.stat().st_uid:
            raise PlaneUnavailable(
                f"cannot store large data in the directory {str(folder)!r}, because it belongs to another "
                "user. Remove that directory, or keep the database file in a directory of your own."
            )
    return folder


class TemporaryFolder:
    """The content directory of an in-memory plane. It is created on first use."""

    def __init__(self) -> None:
        self._path: Path | None = None
        self._lock = Lock()
        self.remove: Callable[[], object] = bool

    def path(self) -> Path:
        """Return the directory. It is deleted by `remove`, on garbage collection, or at process exit."""
        with self._lock:
            if self._path is None:
                self._path = Path(tempfile.mkdtemp(prefix="lakeshore-content-"))
                self.remove = weakref.finalize(self, _remove_own, self._path, os.getpid())
            return self._path


def _remove_own(folder: Path, pid: int) -> None:
    if os.getpid() == pid:  # not in a forked child
        shutil.rmtree(folder, ignore_errors=True)


_OPEN_BEFORE = (
    "lakeshore-outputs",
    "job-files",
    "files",
    "running-files",
    "removed",
    "modules",
    "displaced",
)
"""The directories of LAKESHORE_HOME that earlier releases may have created with the mode of the umask."""


def make_home(home: Path) -> None:
    """Create LAKESHORE_HOME with mode 0700, regardless of the umask, unless it exists.

    Raises
    ------
    PlaneUnavailable
        If it cannot be created, is not a directory, or the store's path in it is not a regular file.
    """
    database = replace(settings.read(), home=home).database
    try:
        is_taken = os.path.lexists(database) and not database.is_file()
        if not home.is_dir():
            home.mkdir(mode=0o700, parents=True, exist_ok=True)
            home.chmod(0o700)
        for name in _OPEN_BEFORE:
            with contextlib.suppress(OSError):  # there is none
                (home / name).chmod(0o700)
        if str(home) == _local_home() and not posix.is_mine(home.lstat()):  # any user can create it first
            raise PermissionError("it belongs to another user")
    except OSError as error:
        raise PlaneUnavailable(
            f"cannot create the directory {str(home)!r}: {error.strerror or error}. "
            "Set LAKESHORE_HOME to a writable local directory."
        ) from error
    if is_taken:
        raise PlaneUnavailable(
            f"the database path {str(database)!r} is not a file. Remove it, or set LAKESHORE_HOME to another "
            "directory."
        )


def refuse_network(path: Path) -> None:
    """Reject a directory on a network, cluster, FUSE or host-shared file system, where WAL mode is unsafe.

    https://www.sqlite.org/wal.html: "WAL does not work over a network filesystem".

    Raises
    ------
    PlaneUnavailable
        The message names the file system and the alternatives.
    """
    kind = file_system(path)
    if kind in _OF_HOST:
        raise PlaneUnavailable(
            f"{str(path)!r} is in a directory that the host shares with this container or virtual machine "
            f"({kind}). SQLite's write-ahead log can be corrupted there. Set LAKESHORE_HOME to a "
            "directory that is not shared, such as a Docker volume, or use a control plane (LAKESHORE_URL). "
            "To skip this check at your own risk, set LAKESHORE_ALLOW_NETWORK_FS=1."
        )
    if is_network(kind) and hub_path():  # a container loses its local disk when it stops
        raise PlaneUnavailable(
            f"{str(path)!r} is on a network file system ({kind}), where only one machine at a time may use a "
            "SQLite database. A JupyterHub runs your server on one machine at a time, so run `%env "
            "LAKESHORE_ALLOW_NETWORK_FS=1` at the top of the notebook, or ask the hub's administrator to set "
            "that variable for all users. lakeshore then refuses a second machine while the first is active."
        )
    if is_network(kind):
        local = _local_home()
        raise PlaneUnavailable(
            f"{str(path)!r} is on a file system of type {kind}, where processes cannot safely share a "
            "SQLite database. If you are on a SLURM cluster, run `%lakeshore connect --slurm OPTIONS` "
            "before you submit jobs. If you are not, use a directory on a local disk: run `export "
            f"LAKESHORE_HOME={local}` in a shell, or `%env LAKESHORE_HOME={local}` in a notebook. To share "
            "that local database with other machines, run `lakeshore serve` and set LAKESHORE_URL on those "
            "machines. If only one machine at a time uses the database, you can allow it with "
            "LAKESHORE_ALLOW_NETWORK_FS=1."
        )


def _local_home() -> str:
    """Return a directory to suggest instead of a network one. /var/tmp is local and survives a reboot."""
    try:
        user = re.sub(r"[^\w.-]", "_", getpass.getuser())
    except (ImportError, KeyError, OSError):  # the user has no name
        user = "home"
    return f"/var/tmp/lakeshore-{user}"  # noqa: S108 - `make_home` makes it private


def is_own(path: Path) -> bool:
    """Return whether this user owns a database and no other user can write to it, as ssh requires of keys.

    The check covers the file, the files that SQLite reads next to it, and the directory. It allows a sticky
    directory (such as /tmp), a directory owned by root, and this user's symlink to an acceptable file.
    """
    if not hasattr(os, "geteuid"):
        return True
    try:
        real = path.resolve()
        return (
            path.lstat().st_uid in (0, os.geteuid())
            and _is_private(real.lstat())
            and not any(_fault(Path(f"{real}{suffix}")) for suffix in _READ_BY_SQLITE)
            and _is_own_folder(path.parent)
            and _is_own_folder(real.parent)
        )
    except OSError:
        return False


def _is_private(file: os.stat_result) -> bool:
    return file.st_uid == os.geteuid() and stat.S_ISREG(file.st_mode) and not file.st_mode & _OTHERS_WRITE


def _is_own_folder(folder: Path) -> bool:
    found = folder.stat()
    shared = found.st_mode & _OTHERS_WRITE and not found.st_mode & stat.S_ISVTX
    return found.st_uid in (0, os.geteuid()) and not shared


def _fault(path: Path) -> str:
    """Return why a file must not be part of a private database, or ``""`` if it is acceptable."""
    try:
        found = path.lstat()
    except FileNotFoundError:
        return ""
    if not stat.S_ISREG(found.st_mode):
        return "is not a regular file"
    if found.st_uid not in (0, os.geteuid()):
        return f"belongs to another user (uid {found.st_uid})"
    if found.st_nlink > 1:
        return "has another hard link"
    if found.st_mode & _OTHERS_WRITE:
        return f"is writable by other users (mode {stat.S_IMODE(found.st_mode):04o})"
    return ""


def refuse_foreign(path: Path) -> None:
    """Reject a private database if another user could have planted a file next to it that SQLite reads.

    A database that other users can write to is not rejected, because it is not trusted anyway. See `is_own`.

    Raises
    ------
    PlaneUnavailable
        The message names the file and the fix.
    """
    if not hasattr(os, "geteuid"):
        return
    real = path.resolve()
    for suffix in _READ_BY_SQLITE:
        beside = Path(f"{real}{suffix}")
        try:
            fault = _fault(beside) if _is_private(real.lstat()) else ""
        except OSError:  # missing or not readable: SQLite reports it
            return
        if fault:
            raise PlaneUnavailable(
                f"the file {str(beside)!r} {fault}, so another user could inject jobs into this database. "
                "If you trust the file's contents, make the file yours and private (chown, then chmod "
                "600). Otherwise, remove the file, or keep the database in a directory of your own."
            )


# Detect whether an open database is still at its path.
#
# SQLite keeps using a file that was deleted, renamed or replaced, and whatever it writes there is lost. The
# directory's modification time is therefore read before each transaction, which takes a microsecond. As long
# as that time is unchanged, every name in the directory still refers to the same file.

_BESIDE = ("-wal", "-shm")
_SETTLED_NS = 100_000_000
"""Two changes within this many nanoseconds may get the same timestamp."""
_COARSE_NS = 1_000_000_000
_stat = os.stat  # going through Path would double the cost


class FileIdentity:
    """Tracks the inodes of an open database's files, to detect that one was moved, replaced or deleted.

    Parameters
    ----------
    path : Path
        The database file, which must exist.
    """

    def __init__(self, path: Path) -> None:
        real = path.resolve()
        self._path, self._real = str(path), str(real)
        self._folder = str(real.parent)
        self._plain = self._path == self._real
        self._files = {self._path: _inode(_stat(self._path))}
        self._sound: tuple[int, int, int] | None = None

    def check(self) -> None:
        """Check that all files are still at their paths.

        Raises
        ------
        PlaneUnavailable
            If a file was moved, replaced or deleted.
        """
        try:
            folder = _stat(self._folder)
            if (folder.st_mtime_ns, folder.st_ino, folder.st_dev) == self._sound:
                return
            for name, inode in self._files.copy().items():  # another thread may add entries
                if _inode(_stat(name)) != inode:
                    raise _moved(name, "another file has replaced it")
        except OSError as error:
            raise _moved(str(error.filename), error.strerror or str(error)) from error
        # A symlink leads through other directories, whose changes do not affect this directory's timestamp.
        settled = time.time_ns() - folder.st_mtime_ns > _SETTLED_NS and folder.st_mtime_ns % _COARSE_NS
        if self._plain and settled:
            self._sound = (folder.st_mtime_ns, folder.st_ino, folder.st_dev)

    def opened(self) -> None:
        """Start tracking the -wal and -shm files that a connection has just opened, then run `check`."""
        for suffix in _BESIDE:
            name = f"{self._real}{suffix}"
            with contextlib.suppress(FileNotFoundError):  # missing until the database has a WAL
                self._files.setdefault(name, _inode(_stat(name)))
        self._sound = None
        self.check()

    def closed(self) -> None:
        """Stop tracking the -wal and -shm files, which the next connection may recreate."""
        self._files = {self._path: self._files[self._path]}
        self._sound = None


def _inode(found: os.stat_result) -> tuple[int, int]:
    return found.st_dev, found.st_ino


def _moved(name: str, why: str) -> PlaneUnavailable:
    return PlaneUnavailable(
        f"the database {name!r} was moved or deleted while open ({why}). Nothing was written, because no "
        "other process would see the change. If the file was moved, it still contains the jobs, and you can "
        "move it back to keep using it. To use the file that is now at this path, restart this program or "
        "create a new Dispatch."
    )
