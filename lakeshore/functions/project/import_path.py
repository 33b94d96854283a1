"""The part of `sys.path` in which the user's modules can be. Each submit asks, so answers are cached."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from itertools import takewhile

from lakeshore.analysis import modules
from lakeshore.base.file_version import FileVersion


def stamp_of(path: str) -> FileVersion | None:
    """Return the version of a file or a directory, or None if it does not exist."""
    try:
        status = os.stat(path)  # noqa: PTH116 - twice as fast
    except (OSError, ValueError):
        return None
    return FileVersion.of(status)


def own_path(*, is_first: bool = False) -> tuple[str, ...]:
    """Return the absolute entries of the import path, without installed packages, which a worker has itself.

    With `is_first`, return only the entries that come before those packages.
    """
    entries = tuple(entry for entry in sys.path if type(entry) is str)
    if is_first:
        entries = tuple(takewhile(lambda entry: not entry.endswith("-packages"), entries))
    with contextlib.suppress(OSError):  # the working directory was deleted
        return _own_among(entries, os.getcwd())  # noqa: PTH109 - several times as fast
    return _own_among(entries, os.sep)


@functools.lru_cache(maxsize=8)
def _own_among(entries: tuple[str, ...], folder: str) -> tuple[str, ...]:
    library = os.path.dirname(os.__file__)  # noqa: PTH120 - all of these are strings
    of_python = (library, library.replace("python3.", "python3"), os.path.join(sys.base_prefix, "DLLs"))  # noqa: PTH118 - as above
    paths = (os.path.normpath(os.path.join(folder, entry)) for entry in entries)  # noqa: PTH118 - as above
    return tuple(
        path
        for path in dict.fromkeys(paths)
        if modules.PACKAGE_FOLDERS.isdisjoint(path.split(os.sep))  # noqa: PTH206 - as above
        and not path.startswith(of_python)
        and not (os.path.isdir(path) and modules._holds_packages(path))  # noqa: PTH112 - it raises no error
    )


def has_entry(top: str) -> bool:
    """Return whether a top-level name may be one of the user's modules. This is a quick first test."""
    module = sys.modules.get(top)
    if modules.namespace_of(module).get("__spec__") is not None:
        return modules.is_own(module)
    if modules.is_standard_or_ours(top) or not top.isidentifier():
        return False
    candidates = (f"{entry}{os.sep}{top}{suffix}" for entry in own_path() for suffix in ("", ".py"))
    return any(os.access(path, os.F_OK) for path in candidates) or modules._has_editable_finder(top)
