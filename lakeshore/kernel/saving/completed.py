"""Record how the exit of a saved process has left the files of its writers.

An archive or a shelf completes its file after the last save. The saved object still fits that file, unlike
one that anybody else has changed.
"""

from __future__ import annotations

import contextlib
import marshal
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from lakeshore.base.file_version import FileVersion
from lakeshore.kernel.saving.head import latest

_NAME: Final = "completed"


class _Recorder:
    """Looks at some files when it is dropped. By then, it can only use the functions that it holds."""

    def __init__(self, descriptor: int, key: str, paths: Iterable[str]) -> None:
        self._descriptor = descriptor
        self._key = key
        self._paths = {path: os.path.abspath(path) for path in paths}  # noqa: PTH100 - it keeps links

    def __del__(self, stat: Any = os.stat, write: Any = os.write, dumps: Any = marshal.dumps) -> None:
        found: dict[str, Any] = {}
        for path, absolute in self._paths.items():
            try:
                found[path] = stat(absolute).__reduce__()[1]  # the arguments of `os.stat_result`
            except OSError:
                found[path] = None
        write(self._descriptor, dumps({self._key: found}))


def record_at_exit(saves: Path, paths: Iterable[str]) -> None:
    """Look at some files when this process, which has the state of the newest save, has dropped its objects.

    That is after the `atexit` handlers. CPython clears `sys` after all other modules: see
    ``finalize_modules`` in https://github.com/python/cpython/blob/main/Python/pylifecycle.c
    """
    with contextlib.suppress(OSError):  # the writers then count as outdated
        (saves / _NAME).unlink(missing_ok=True)  # a kept save may share it
        descriptor = os.open(saves / _NAME, os.O_WRONLY | os.O_CREAT, 0o600)
        vars(sys)["lakeshore_recorder"] = _Recorder(descriptor, _key_of(saves), paths)


def write(saves: Path, versions: dict[str, str | None]) -> None:
    """Store the result of `read` beside the copy of a save."""
    (saves / _NAME).write_bytes(marshal.dumps({_key_of(saves): versions}))


def read(saves: Path) -> dict[str, str | None]:
    """Return the versions that belong to the newest save."""
    with contextlib.suppress(OSError, EOFError, ValueError):
        recorded: dict[str, dict[str, Any]] = marshal.loads((saves / _NAME).read_bytes())  # noqa: S302 - ours
        return {
            path: str(FileVersion.of(os.stat_result(*each)).portable) if type(each) is tuple else each
            for path, each in recorded.get(_key_of(saves), {}).items()
        }
    return {}


def _key_of(saves: Path) -> str:
    save = latest(saves)
    return str(save and save.saved_at)
