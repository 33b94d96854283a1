"""Record the source with which this process has imported each module of an editable package.

Unlike an `Origin`, this record has no state, so it is cheap enough for the modules of a large library.
"""

from __future__ import annotations

import contextlib
import math
import os
import sys
from dataclasses import dataclass
from typing import Any, NamedTuple

from lakeshore.analysis.editable import loaded_editable_modules
from lakeshore.analysis.modules import location_of, namespace_of
from lakeshore.tracking import accesses


class FileStamp(NamedTuple):
    """What shows that a file was written."""

    modified_at: float
    size_bytes: int


@dataclass(slots=True)
class Version:
    """One import of a module.

    Attributes
    ----------
    stamp : FileStamp or None
        The state of its file at that time.
    source : bytes or None
        None for an extension module, or if the file may have been edited between the import and this record.
    """

    spec: Any
    file: str
    stamp: FileStamp | None
    source: bytes | None


_versions: dict[str, Version] = {}


@accesses.unobserved()
def record_versions(names: list[str], imported_after: float = math.inf) -> None:
    """Record those of these modules that were imported or reloaded since their last record."""
    for name in names:
        module = sys.modules.get(name)
        spec = namespace_of(module).get("__spec__")
        file = location_of(module).file
        if file is None or getattr(spec, "name", None) != name:
            continue
        if name in _versions and _versions[name].spec is spec:
            continue
        stamp = stamp_of(file)
        if stamp is not None and stamp.modified_at >= imported_after:
            _versions[name] = Version(spec, file, None, None)
        else:
            _versions[name] = Version(spec, file, stamp, source_of(module) if file.endswith(".py") else None)


def recorded_versions() -> dict[str, Version]:
    """Return the records of the modules that are still loaded, by name."""
    return {name: version for name, version in _versions.copy().items() if name in sys.modules}


def edited_versions() -> dict[str, Version]:
    """Return the records of the modules that this process runs although their files have been edited."""
    record_versions(loaded_editable_modules())
    edited = {}
    for name, version in recorded_versions().items():
        stamp = stamp_of(version.file)
        if stamp == version.stamp or version.source is None:
            continue
        source = source_of(sys.modules[name])
        if source == version.source or is_seen_by_autoreload(name, version.file, stamp):
            version.stamp = stamp
            version.source = source
        else:
            edited[name] = version
    return edited


@accesses.unobserved()
def source_of(module: object) -> bytes | None:
    """Return what importing a module again would run, or None if it has no file."""
    spec = namespace_of(module).get("__spec__")
    try:
        return bytes(spec.loader.get_data(spec.origin))  # type: ignore[union-attr]
    except (AttributeError, OSError, TypeError):
        return None


@accesses.unobserved()
def stamp_of(file: str | None) -> FileStamp | None:
    """Return the present stamp of a file, or None if it is missing."""
    try:
        status = os.stat(file or "")  # noqa: PTH116 - twice as fast
    except OSError:
        return None
    return FileStamp(status.st_mtime, status.st_size)


def is_seen_by_autoreload(name: str, file: str | None, stamp: FileStamp | None) -> bool:
    """Return whether ``%autoreload`` takes a module for current. Since IPython 9, it edits it in place."""
    with contextlib.suppress(AttributeError, KeyError):  # there is no shell, or the extension is not loaded
        shell = sys.modules["IPython"].get_ipython()
        reloader = shell.magics_manager.registry["AutoreloadMagics"]._reloader
        is_seen = stamp is not None and reloader.modules_mtimes[name] == stamp.modified_at
        return is_seen and file not in reloader.failed
    return False
