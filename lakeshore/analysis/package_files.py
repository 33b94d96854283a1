"""Lists the code of a package, and tells a project from a library by it."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

LIBRARY_BYTES: Final = 1024 * 1024
"""Following the code and the state of a package with more source would add seconds or minutes to a cell."""
_SUFFIXES: Final = (".py", ".so", ".pyd")


def code_files_in(root: str) -> Iterator[str]:
    """Yield the source files and extension modules in a package's directory, or a single module's file."""
    if Path(root).is_file():
        yield root
    for here, folders, names in os.walk(root):
        files = [f"{here}{os.sep}{name}" for name in names if name.endswith(_SUFFIXES)]
        yield from files
        is_data = here != root and not files  # it may be huge
        folders[:] = [] if is_data else [name for name in folders if _may_be_package(name)]


def _may_be_package(name: str) -> bool:
    return name.isidentifier() and name not in ("__pycache__", "tests")


@functools.cache
def is_library(folder: str) -> bool:
    """Return whether a package has extension modules, or more source than `LIBRARY_BYTES`."""
    total_bytes = 0
    for file in code_files_in(folder):
        with contextlib.suppress(OSError):  # a broken link
            total_bytes += Path(file).stat().st_size
        if total_bytes > LIBRARY_BYTES or not file.endswith(".py"):
            return True
    return False
