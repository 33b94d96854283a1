"""Tell the workers on this machine which libraries the notebook has, before they get its first job.

See `lakeshore.worker.spares`.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
import weakref
from pathlib import Path
from typing import Any, Final

from IPython.core.getipython import get_ipython

from lakeshore.base import hooks, posix
from lakeshore.base.patching import tolerating
from lakeshore.base.processes.identity import this_process
from lakeshore.errors import LakeshoreError
from lakeshore.functions.project import preloads
from lakeshore.planes.contract import Plane
from lakeshore.planes.store_names import store_of
from lakeshore.worker.spares import plan as plans

_PID: Final = os.getpid()  # a forked process must not remove the files

_planes: Final[weakref.WeakValueDictionary[Path, Plane]] = weakref.WeakValueDictionary()
"""The plane of each file to write."""
_written: Final[dict[Path, bytes]] = {}
_last_state: object = None


def send_to(plane: Plane, queue: str) -> None:
    """Keep the workers of a queue informed after each cell, from this one on."""
    global _last_state
    shell = get_ipython()
    if shell is None:
        return
    with contextlib.suppress(OSError, LakeshoreError, TypeError):  # the first job then imports the libraries
        path = plans.path_of(store_of(plane), queue)
        if _planes.get(path) is not plane:
            _planes[path] = plane
            _last_state = None
        if _after_cell not in shell.events.callbacks["post_run_cell"]:
            shell.events.register("post_run_cell", _after_cell)


def _after_cell(result: Any) -> None:
    global _last_state
    with tolerating("tell the workers about the notebook's libraries"), contextlib.suppress(OSError):
        folder = os.getcwd()  # noqa: PTH109 - this runs after every cell
        state = len(sys.modules), folder, dict(getattr(os.environ, "_data", os.environ))
        # A cell may name a library that another one has already loaded.
        if state == _last_state and "import" not in ((result and result.info.raw_cell) or ""):
            return
        _last_state = state
        for path, plane in list(_planes.items()):
            _write(path, plane, folder)


def _write(path: Path, plane: Plane, folder: str) -> None:
    libraries = list(preloads.of_notebook())
    file = None
    if libraries:
        file = hooks.file_of_variables(plane)
    conditions = plans.Conditions("", file, folder, this_process())
    modules = plans.loaded_modules(list(sys.modules), libraries)
    packed = plans.Plan(conditions, libraries, modules).packed()
    if packed != _written.get(path):
        posix.write_atomically(path, packed, suffix=f".{os.getpid()}")
        _written[path] = packed


@atexit.register
def _remove_files() -> None:
    for path, packed in _written.items():
        with contextlib.suppress(OSError):
            if os.getpid() == _PID and path.read_bytes() == packed:
                path.unlink()
