"""Find the user's files on a compute node's own disks, which the kernel's next allocation will not have."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path, PosixPath
from typing import Final

import psutil

from lakeshore import settings

_PREFIX: Final = "the scratch files in "
_OF_JOB: Final = "SLURM_TMPDIR"
"""The directory that many clusters create for each job, and delete with it."""
_LOCAL_KINDS: Final = ("btrfs", "ext4", "overlay", "tmpfs", "xfs", "zfs")
_PATH: Final = re.compile(r"(?<![\w.~/])(?:/[\w.+@-]+){2,}")
_OF_LIBRARIES: Final = r"\.|_|tmp|pymp-|lakeshore-|ipykernel_|.*[_-]{user}$"
"""The names of caches and sockets in a temporary directory. They only count if the notebook names them."""
_LONGEST_PATH: Final = 4096


def files(saves: Path, values: Iterable[object], cells: Iterable[str]) -> dict[str, str]:
    """Return the entries of `Save.missing` for the job's directories, and for the paths in the notebook."""
    paths = set(_entries_of(_OF_JOB))
    if settings.allocation():
        texts = (str(value)[:_LONGEST_PATH] for value in values if type(value) in (str, PosixPath))
        named = {Path(path) for text in (*texts, *cells) for path in _PATH.findall(text)}
        for variable in filter(re.compile("TMP|SCRATCH").search, os.environ):
            named.update(_entries_of(variable))
        paths.update(_on_node(named, saves))
    outermost = (path for path in sorted(paths) if paths.isdisjoint(path.parents) and _has_files(path))
    return {f"{_PREFIX}{path}": "they end with the node's allocation" for path in outermost}


def without_present(missing: dict[str, str]) -> dict[str, str]:
    """Return `Save.missing` without the files that are still there, as after a crash in one allocation."""
    return {
        name: why
        for name, why in missing.items()
        if not (name.startswith(_PREFIX) and _has_files(Path(name.removeprefix(_PREFIX))))
    }


def _entries_of(variable: str) -> Iterator[Path]:
    ignored = _OF_LIBRARIES.format(user=re.escape(os.environ.get("USER", "")))
    with contextlib.suppress(KeyError, OSError), os.scandir(os.environ[variable]) as entries:
        yield from (Path(entry) for entry in entries if not re.match(ignored, entry.name))


def _on_node(paths: set[Path], saves: Path) -> Iterator[Path]:
    """Yield the user's own paths on local file systems. All nodes share the one that has the saves."""
    devices = set()
    for mount in psutil.disk_partitions(all=True):
        with contextlib.suppress(OSError):
            if mount.fstype in _LOCAL_KINDS:
                devices.add(Path(mount.mountpoint).stat().st_dev)
    for path in paths:
        with contextlib.suppress(OSError):
            found = path.stat()
            if found.st_uid == os.getuid() and found.st_dev in devices - {saves.stat().st_dev}:
                yield path


def _has_files(path: Path) -> bool:
    return os.path.isfile(path) or any(names for _, _, names in os.walk(path))  # noqa: PTH113 - never raises
