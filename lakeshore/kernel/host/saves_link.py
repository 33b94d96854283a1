"""Keep a kernel's saves in the directory of ``--saves``. Its records stay, and tell what a purge has cost."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from lakeshore.base import posix
from lakeshore.errors import DispatchError
from lakeshore.kernel.options import KernelFolder
from lakeshore.planes.blobs import sync


def prepare(folder: KernelFolder, directory: str | None) -> Iterator[str]:
    """Move the saves of a kernel that is not running to a directory, and yield warnings.

    Raises
    ------
    DispatchError
        If the saves are out of reach. They may only be unmounted, so the kernel must not start empty.
    """
    if folder.link.is_symlink() and not os.path.exists(folder.link):  # noqa: PTH110 - it raises no error
        yield f"the kernel's saves in {folder.link.readlink()} are gone. The site may have purged them."
    try:
        if directory is not None:
            _move(folder, Path(directory, f"lakeshore-{folder.path.name}"))
    except OSError as error:
        reason = error.strerror or "it may be full"
        yield f"the saves stay in {folder.saves_parent.resolve()}, because {directory} failed ({reason})."
    try:
        renew(folder)
    except OSError as error:
        raise DispatchError(
            f"its saves in {folder.link.readlink()} cannot be reached ({error.strerror}). Try again later. "
            "To give them up, run `lakeshore kernel add` with another directory for --saves."
        ) from None


def renew(folder: KernelFolder) -> None:
    """Create the directory again if it has been purged."""
    if folder.link.is_symlink():
        _create(folder.link.readlink())


def _create(target: Path) -> None:
    target.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not posix.is_mine(target.lstat()):  # loading a save runs code
        raise PermissionError(errno.EACCES, "another user owns the directory")


def _move(folder: KernelFolder, target: Path) -> None:
    """Copy first, and switch with one rename, so that an interruption loses nothing."""
    if target.resolve() == folder.link.resolve():
        return
    _create(target)
    saves = (*map(folder.saves, folder.generations()), *map(folder.kept, folder.kept_times()))
    sources = [each.resolve() for each in (*saves, folder.incoming) if each.exists()]
    for source in sources:
        shutil.rmtree(target / source.name, ignore_errors=True)
        shutil.copytree(source, target / source.name, symlinks=True, copy_function=_copy_durably)
    sync(target)
    draft = folder.link.with_suffix(".new")
    draft.unlink(missing_ok=True)
    draft.symlink_to(target)
    draft.replace(folder.link)
    for source in sources:
        shutil.rmtree(source, ignore_errors=True)


def _copy_durably(source: str, target: str) -> None:
    shutil.copy(source, target)
    sync(Path(target), flushes_drive=False)
