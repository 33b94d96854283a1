"""Mount the code that a job was submitted with: put it first on the import path while the job runs.

A process has one mount at a time. Installed modules that the mount shadows are restored afterwards.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, PathFinder, all_suffixes
from pathlib import Path
from types import ModuleType
from typing import BinaryIO, Final

from lakeshore.analysis.modules import is_standard_or_ours
from lakeshore.shipping.git_trees.archive import (
    BOUNDS,
    ArchiveRefused,
    Bounds,
    check_digest,
    fault,
    unpack,
    verify,
)

_WAIT_SECONDS: Final = 0.1
_PARTIAL: Final = "unpacking-"
_PARTIAL_SECONDS: Final = 86400.0
_UNUSED_SECONDS: Final = 30 * 86400.0


@dataclass(frozen=True, slots=True)
class Mount:
    """A job's code: the directory that contains it, and the import paths inside that directory, in order."""

    folder: Path
    paths: tuple[str, ...]

    def brings(self, module: str) -> bool:
        """Return whether the mount provides this module, without importing anything."""
        parts = module.split(".")
        if is_standard_or_ours(module) or not all(map(str.isidentifier, parts)):
            return False
        for path in self.paths:
            base = Path(path, *parts)
            if (base / "__init__.py").is_file():
                return True
            if any(base.with_name(base.name + suffix).is_file() for suffix in all_suffixes()):
                return True
        return False

    def contains(self, path: object) -> bool:
        """Return whether a path is inside the mount's directory."""
        return isinstance(path, str) and (path + "/").startswith(str(self.folder).rstrip("/") + "/")

    def holds(self, module: ModuleType) -> bool:
        """Return whether a loaded module was imported from the mount."""
        try:
            return any(
                map(self.contains, (getattr(module, "__file__", None), *getattr(module, "__path__", ())))
            )
        except Exception:  # noqa: BLE001 - a module may have replaced itself with an arbitrary object
            return False


@dataclass(frozen=True, slots=True)
class _StandardFirst:
    """An import finder that prevents the mount's modules from shadowing the standard library."""

    paths: tuple[str, ...]

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if path is not None or name not in sys.stdlib_module_names:
            return None
        return PathFinder.find_spec(name, [entry for entry in sys.path if entry not in self.paths], target)


def read_stamp(stamp: object) -> tuple[str, tuple[str, ...]] | None:
    """Return the digest and import roots in a job's code stamp, or None if the job has no code.

    Raise `ArchiveRefused` for an invalid digest, or for a root outside the archive.
    """
    if not isinstance(stamp, dict) or not stamp.get("digest"):
        return None
    digest = stamp["digest"]
    check_digest(digest)
    roots = stamp.get("roots") or ["."]
    if not isinstance(roots, list) or len(roots) > 100:
        raise ArchiveRefused(
            "the code that was sent with the job has an invalid import path: expected a list of at most "
            "100 directories"
        )
    for root in roots:
        invalid = fault(root) if isinstance(root, str) else "is not a string"
        if invalid is not None and root != ".":
            raise ArchiveRefused(
                "the code that was sent with the job has an invalid entry in its import path: "
                f"{root!r:.200} {invalid}"
            )
    return digest, tuple(roots)


def at(folder: Path, roots: tuple[str, ...]) -> Mount:
    """Return the mount of an unpacked archive."""
    return Mount(folder, tuple(str(folder / root) for root in roots))


class MountLock:
    """Ensures that only one version of job code is mounted in this process at a time.

    Cancellation can interrupt a job at any bytecode, including in this class. Each step is therefore
    idempotent, and is marked as done only at its end.

    Parameters
    ----------
    keep : bool
        Keep a mount and its loaded modules after the job, until a different mount is needed. This is meant
        for a process that is replaced whenever the code changes.
    """

    def __init__(self, *, keep: bool = False) -> None:
        self._keep = keep
        self._free = threading.Condition()
        self._mount: Mount | None = None
        self._complete = True
        self._users: set[object] = set()
        self._replaced: dict[str, ModuleType] = {}

    @contextmanager
    def taken(self, mount: Mount | None) -> Iterator[Mount | None]:
        """Wait until no job with other code is running, then mount this code. None is the installed code."""
        if mount is None and not self._keep:
            yield None
            return
        user = object()
        try:
            while not self._enter(mount, user):
                pass
            yield mount
        finally:
            stop: BaseException | None = None
            while user in self._users or not (self._users or self._keep or self._mount is None):
                try:
                    self._leave(user)
                except BaseException as error:  # noqa: BLE001 - a cancellation, which is raised again below
                    stop = error
            if stop is not None:
                raise stop

    def _enter(self, mount: Mount | None, user: object) -> bool:
        with self._free:
            if self._users and self._mount != mount:
                self._free.wait(_WAIT_SECONDS)
                return False
            if self._mount != mount or not self._complete:
                self._remove()
                self._insert(mount)
            self._users.add(user)
            return True

    def _leave(self, user: object) -> None:
        with self._free:
            self._users.discard(user)
            if not self._users and not self._keep:
                self._remove()
            self._free.notify_all()

    def _insert(self, mount: Mount | None) -> None:
        self._complete = False
        self._mount = mount
        if mount is not None:
            sys.meta_path.insert(0, _StandardFirst(mount.paths))
            sys.path[:0] = mount.paths
            importlib.invalidate_caches()
            tops = {name.partition(".")[0] for name in list(sys.modules)} - {"__main__", "__mp_main__"}
            hidden = {top for top in tops if mount.brings(top)}
            for name, module in sys.modules.copy().items():
                if name.partition(".")[0] in hidden and not mount.holds(module):
                    self._replaced[name] = module
                    sys.modules.pop(name, None)
        self._complete = True

    def _remove(self) -> None:
        mount = self._mount
        if mount is not None:
            sys.meta_path[:] = [finder for finder in sys.meta_path if not isinstance(finder, _StandardFirst)]
            sys.path[:] = [entry for entry in sys.path if entry not in mount.paths]
            for name, module in sys.modules.copy().items():
                if mount.holds(module):
                    # Also remove it from its parent package, which stays loaded if it has other directories.
                    package, _, last = name.rpartition(".")
                    attributes = getattr(sys.modules.get(package), "__dict__", {})
                    if attributes.get(last) is module:
                        attributes.pop(last, None)
                    sys.modules.pop(name, None)
            sys.modules.update(self._replaced)
            self._replaced.clear()
            for path in filter(mount.contains, list(sys.path_importer_cache)):
                sys.path_importer_cache.pop(path, None)
        self._mount = None


def cache_folder_of(
    home: Path, digest: str, fetch: Callable[[BinaryIO], object], bounds: Bounds = BOUNDS, *, owner: str = ""
) -> Path:
    """Return the directory ``<home>/code/<digest>``, which contains the unpacked code with this digest.

    If the directory does not exist, `fetch` is called to write the archive to a file. The archive is unpacked
    under a temporary name and then renamed, so a killed process leaves no partial code. Raise
    `ArchiveRefused` if the archive has the wrong digest or is not safe to unpack.

    Jobs can write beside their code, so the name of an `owner`'s directories selects a separate copy.
    """
    code = home / "code"
    target = code / (f"{check_digest(digest)}-{owner}" if owner else check_digest(digest))
    if target.is_dir():
        with contextlib.suppress(OSError):
            os.utime(target)  # the time of its last use, for `_delete_old`
        return target
    code.mkdir(mode=0o700, parents=True, exist_ok=True)
    _delete_old(code)
    partial = Path(tempfile.mkdtemp(prefix=_PARTIAL, dir=code))
    try:
        tree = partial / "tree"
        with (partial / "archive").open("w+b") as archive:
            fetch(archive)
            archive.flush()
            archive.seek(0)
            verify(archive, digest)
            tree.mkdir(mode=0o755)
            unpack(archive, tree, bounds)
        os.sync()  # otherwise a power failure could persist the rename without the files
        try:
            tree.rename(target)
        except OSError:
            if not target.is_dir():  # otherwise another process unpacked the same code first
                raise
    finally:
        shutil.rmtree(partial, ignore_errors=True)
    return target


def _delete_old(code: Path) -> None:
    """Delete partially unpacked code after a day, and code that no job has used for a month."""
    now = time.time()
    for folder in code.iterdir():
        is_partial = folder.name.startswith(_PARTIAL)
        kept_for = _PARTIAL_SECONDS if is_partial else _UNUSED_SECONDS
        with contextlib.suppress(OSError):
            if now - folder.stat().st_mtime <= kept_for:
                continue
            if not is_partial:
                folder = folder.rename(folder.with_name(f"{_PARTIAL}{folder.name}"))
            shutil.rmtree(folder, ignore_errors=True)
