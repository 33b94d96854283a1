"""The file through which a worker on this machine gets the variables that a call does not store.

One file serves all calls that a notebook submits with the same environment, so no job removes it. The
notebook does when it exits, or a later one after a week, once no job or schedule of the plane can need it.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import os
import time
import weakref
from pathlib import Path
from typing import Final, TypedDict

from lakeshore.base import posix
from lakeshore.cells.settings.environment import Changes
from lakeshore.errors import LakeshoreError
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.place import short_id
from lakeshore.states import State

KEPT_SECONDS: Final = 7 * 86400.0
"""How long a file stays after its last use, so that a failed job can be requeued."""
_UNSUCCESSFUL: Final = (State.FAILED, State.CANCELLED)
_UNFINISHED: Final = (State.QUEUED, State.RUNNING)


class Content(TypedDict):
    """The variables that are not stored, the whole environment, and the plane's file if it has one."""

    private: Changes
    all: Changes | None
    store: str | None


def _folder() -> Path:
    return posix.private_folder("calls")


class PrivateFiles:
    """The files that this process writes for one plane."""

    def __init__(self, plane: Plane) -> None:
        found = capabilities(plane)
        self._plane = weakref.ref(plane)
        self._store = None if found.path is None else str(found.path)
        self._prefix = short_id(self._store or repr(plane))
        self._paths: dict[str, Path] = {}
        self._last: tuple[Content, str] | None = None
        self._started_at = time.time()
        with contextlib.suppress(OSError, LakeshoreError):  # the next notebook tries again
            self._remove_old(plane)
        if self._store is not None or found.in_memory:  # an exit must not wait for a network
            atexit.register(self._remove_own, os.getpid())

    def write(self, private: Changes, everything: Changes | None) -> str | None:
        """Return the name of a file with these variables, or None if no worker needs one."""
        if not private and self._store is None:  # only a plane in a file has automatic workers
            return None
        content = Content(private=private, all=everything if self._store else None, store=self._store)
        last = self._last
        if last is None or last[0] != content:
            last = self._last = content, json.dumps(content)
        _, text = last
        with contextlib.suppress(KeyError, FileNotFoundError):
            os.utime(self._paths[text])
            return self._paths[text].name
        path = _folder() / f"{self._prefix}{os.urandom(12).hex()}"
        path.touch(0o600, exist_ok=False)
        path.write_text(text, "ascii")
        self._paths[text] = path
        return path.name

    def _remove_old(self, plane: Plane) -> None:
        of_plane = []
        for path in _folder().iterdir():
            with contextlib.suppress(OSError, ValueError):  # another process has removed it
                if time.time() - path.stat().st_mtime < KEPT_SECONDS:
                    continue
                store = json.loads(path.read_bytes())["store"]
                if path.name.startswith(self._prefix):
                    of_plane.append(path)
                elif store is not None and not Path(store).exists():
                    path.unlink()
        _remove_unneeded(plane, of_plane)

    def _remove_own(self, pid: int) -> None:
        plane = self._plane()
        if os.getpid() != pid:
            return
        with contextlib.suppress(OSError, LakeshoreError):  # the plane may be closed
            if self._store is None or not Path(self._store).exists():
                for path in self._paths.values():
                    path.unlink(missing_ok=True)
            elif plane is not None:
                newest = _newest(plane, _UNSUCCESSFUL)
                if all(row["submitted_at"] < self._started_at for row in newest):
                    _remove_unneeded(plane, list(self._paths.values()))


def _newest(plane: Plane, states: tuple[State, ...]) -> list[JobRow]:
    """Return the newest job in one of these states, if there is any."""
    from lakeshore.operations.find import rows_of  # a worker only reads a file

    return list(rows_of(plane, None, state=states, limit=1))


def _remove_unneeded(plane: Plane, paths: list[Path]) -> None:
    if not paths or _newest(plane, _UNFINISHED):
        return
    schedules = capabilities(plane).schedules()
    for path in paths:
        if not any(path.name.encode() in schedule.envelope for schedule in schedules):
            path.unlink(missing_ok=True)


def read(name: str | None) -> Content:
    """Return the content of a file, which is empty if this user has no such file on this machine."""
    if name is not None and name.isalnum():
        with contextlib.suppress(OSError, ValueError, LakeshoreError):
            path = _folder() / name
            content: Content = json.loads(path.read_bytes())
            os.utime(path)
            return content
    return Content(private={}, all=None, store=None)
