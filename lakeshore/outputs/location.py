"""Decide where the state of a root directory is.

It is in LAKESHORE_HOME if possible, because a program that lists the root should find only its own files. It
is in the root if that is on another disk, since homes are small, or is another user's, since all workers of a
root must use the same state. For the same reason, a directory `IN_ROOT` that exists is always used.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

from lakeshore import settings
from lakeshore.base import homes, posix
from lakeshore.outputs.records import read_record
from lakeshore.shipping.cluster_sharing import STATE, Neighbours, Use, forget_ended

IN_ROOT: Final = ".lakeshore-outputs"
_IN_HOME: Final = "lakeshore-outputs"
"""`lakeshore.tracking.accesses` recognizes both names."""


def folder_for(root: Path) -> Path:
    """Return the directory for the state of a root. It need not exist."""
    home = settings.read().home
    with contextlib.suppress(OSError):  # a service account may have no home
        if not (root / IN_ROOT).exists():
            folder = _in_home(root)
            if (folder / "lock").exists() or _has_followed_rename(root, folder):
                return folder
            status = _existing(root).stat()
            is_near = status.st_dev == _existing(home).stat().st_dev
            if is_near and posix.is_mine(status) and os.access(_existing(home), os.W_OK):
                return folder
    return root / IN_ROOT


def create(root: Path, folder: Path) -> None:
    """Create the directory for the state of a root, and name that root in LAKESHORE_HOME for `prune`."""
    root.mkdir(parents=True, exist_ok=True)
    homes.private(_IN_HOME)
    with contextlib.suppress(OSError):  # as above
        if not (_in_home(root) / "root").exists():
            _register(root)
    if not (folder / ".gitignore").exists():
        folder.mkdir(parents=True, exist_ok=True)
        (folder / ".gitignore").write_text("*\n")


def known_roots() -> list[Path]:
    """Return the roots that workers with this LAKESHORE_HOME have used."""
    return [_path_in(file) for file in settings.read().home.glob(f"{_IN_HOME}/*/root")]


def _register(root: Path) -> None:
    _in_home(root).mkdir(parents=True, exist_ok=True)
    for file in (_by_inode(root), _in_home(root) / "root"):
        file.write_bytes(os.fsencode(root.resolve()))


def _has_followed_rename(root: Path, folder: Path) -> bool:
    """Move the state of a root's former name to `folder`, if the root has been renamed."""
    if not root.exists() or not _by_inode(root).exists():
        return False
    former = _path_in(_by_inode(root))
    if former.exists() and former.samefile(root):
        return False
    # A new directory may get the inode of a deleted one, but it does not have that directory's files.
    records = filter(None, map(read_record, _in_home(former).glob("records/*")))
    files = (entry for record in records for entry in record.entries if entry.kind == "file")
    if not any(entry._replace(checksum=None).is_at(root / entry.name) for entry in files):
        return False
    with contextlib.suppress(OSError):  # another process has been faster
        _in_home(former).rename(folder)
    _register(root)
    return True


def _in_home(root: Path) -> Path:
    return settings.read().home / _IN_HOME / hashed(str(root.resolve()))


def _by_inode(root: Path) -> Path:
    return settings.read().home / _IN_HOME / f"inode-{root.stat().st_ino}"


def _path_in(file: Path) -> Path:
    return Path(os.fsdecode(file.read_bytes()))


def _existing(path: Path) -> Path:
    return next((each for each in (path, *path.parents) if each.exists()), path)


def hashed(text: str) -> str:
    """Return a file name that stands for any text."""
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:20]


# The root of a connected host, which SLURM nodes share although their file locks may be local. This uses the
# lock and the files of `lakeshore.shipping.cluster_sharing`, in a directory of the ledger.


def prepare(root: Path) -> None:
    """Make all workers of an agent use one ledger, whatever their homes are."""
    with contextlib.suppress(OSError):  # an agent must start on a full disk
        (root / IN_ROOT / STATE).mkdir(parents=True, exist_ok=True)


def forget_ended_writers(root: Path, active: Collection[str]) -> None:
    """Let jobs take the keys of all allocations but the `active` ones."""
    forget_ended(root / IN_ROOT, active)


@contextlib.contextmanager
def excluding_others(ledger: Path) -> Iterator[None]:
    """Exclude the other allocations from a ledger, and tell them that this one exists."""
    allocation = settings.allocation()
    if allocation is None or not (ledger / STATE).exists():
        yield
        return
    neighbours = Neighbours(ledger / STATE, allocation)
    with neighbours.locked():
        neighbours.publish({allocation: Use(folder="", paths=[])})
        yield


def is_other_and_active(ledger: Path, allocation: str) -> bool:
    """Return whether an allocation has not ended, and is not the one of this process."""
    return bool(allocation) and allocation in Neighbours(ledger / STATE, settings.allocation() or "").uses()
