"""Pass environment variables to a job without storing credentials with it.

Possible credentials, and the environment that the kernel started with, are written to a file outside the
store that only this user can read. A worker on the same machine reads the file and removes it after the job.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import getpass
import glob
import hashlib
import json
import os
import re
import tempfile
import time
import weakref
from collections.abc import Collection, Iterable, Iterator, Mapping
from fnmatch import fnmatch
from pathlib import Path
from typing import Final, TypedDict

from lakeshore.base import posix
from lakeshore.base.integrations import registry
from lakeshore.errors import LakeshoreError
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.place import short_id
from lakeshore.states import State
from lakeshore.worker.patches.gpus import as_requested

Changes = dict[str, str | None]
"""Values by name; None for a variable that was removed."""
_OF_THE_PROCESS: Final = re.compile(
    r"LAKESHORE_(?!NO_INTERNALS$)|JPY_|PYDEVD_|_$|(?:OLD)?PWD$|MPLBACKEND$|SLURM_(?:JOB_NAME|NTASKS)$"
)
"""Variables that are specific to one process or its plane, and are not passed to the job."""
OF_VARIABLE: Final = "_OF_VARIABLE"
"""In a job's credentials file, the suffix of a key that a plain variable needs, such as a dict of headers."""
_ROUNDS: Final = 100_000
KEPT_SECONDS: Final = 7 * 86400.0
"""How long a file stays after its last use, so that a failed job can be requeued."""
_UNSUCCESSFUL: Final = (State.FAILED, State.CANCELLED)
_UNFINISHED: Final = (State.QUEUED, State.RUNNING)


class _HandedOver(TypedDict):
    """The content of a job's credentials file: the credentials, and the kernel's whole environment."""

    private: Changes
    all: Changes | None


def current() -> dict[str, str]:
    """Return the environment. In a job, it has the notebook's choice of GPUs instead of the worker's."""
    return as_requested()


def changes(before: Mapping[str, str], ignored: Collection[str]) -> Changes:
    """Return how the environment differs from `before`, apart from the `ignored` variables."""
    now = current()
    candidates = {*now, *before}.difference(ignored, incidental())
    names = sorted(name for name in candidates if not _OF_THE_PROCESS.match(name))
    return {name: now.get(name) for name in names if now.get(name) != before.get(name)}


def incidental() -> Iterator[str]:
    """Yield the variables that an editor or a library has set for itself, perhaps before anyone watched."""
    yield "IPYKERNEL_CELL_NAME"  # set for each cell by ``addRunCellHook.py`` in vscode-jupyter
    for package in registry.imported():
        for name, default in registry.facts_of(package).default_paths.items():
            if name in os.environ and fnmatch(os.environ[name], _expanded(default)):
                yield name


def _expanded(pattern: str) -> str:
    user = "*"
    with contextlib.suppress(KeyError, ImportError, OSError):  # a container's user may have no name
        user = re.sub(r"\W", "?", getpass.getuser())  # a library may replace such characters
    # `gettempdir` would raise if no directory is writable. A library that uses it has already called it.
    return pattern.format(temp=glob.escape(str(tempfile.tempdir)), user=user)


def of_services() -> list[str]:
    """Return the variables with the address of a program that ends with this process."""
    return [name for package in registry.imported() for name in registry.facts_of(package).service_variables]


def apply(values: Mapping[str, str | None]) -> None:
    """Set and remove variables."""
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    if "TZ" in values and hasattr(time, "tzset"):  # a new process would have read it at its start
        time.tzset()


@functools.lru_cache(maxsize=256)
def slow_digest(name: str, value: str) -> bytes:
    """Return a digest that detects a changed credential, but is too slow for guessing its value."""
    return hashlib.pbkdf2_hmac("sha256", os.fsencode(value), os.fsencode(name), _ROUNDS, 16)


def _folder() -> Path:
    return posix.private_folder("credentials")


def hand_over(id: str, private: Changes, everything: Changes | None) -> None:
    """Write the credentials file for a job, perhaps with the whole environment for an automatic worker."""
    content = _HandedOver(private=private, all=everything)
    descriptor = os.open(_folder() / id, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with open(descriptor, "w", encoding="ascii") as file:  # noqa: PTH123 - a descriptor
        json.dump(content, file)


def add_private(id: str, private: Mapping[str, str]) -> None:
    """Add to the credentials file of a running job, for its later attempts on this machine."""
    path = _folder() / id
    content = _HandedOver(private={}, all=None)
    with contextlib.suppress(FileNotFoundError):
        content = json.loads(path.read_bytes())
    if not private.items() <= content["private"].items():
        content["private"].update(private)
        with tempfile.NamedTemporaryFile("w", encoding="ascii", dir=path.parent, delete=False) as file:
            json.dump(content, file)
        Path(file.name).replace(path)


def take_over(id: str, *, take_all: bool) -> None:
    """Set the variables in a job's credentials file. `take_all` also sets the rest of its environment."""
    try:
        content: _HandedOver = json.loads((_folder() / id).read_bytes())
    except FileNotFoundError:
        return
    if take_all and content["all"] is not None:
        only_of_the_worker = changes({}, ignored=content["all"])
        apply(dict.fromkeys(only_of_the_worker))
        apply(content["all"])
    apply(content["private"])


def named_in(texts: Iterable[str]) -> Changes:
    """Return the environment variables that these strings name, as in ``os.environ["DATASET"]``."""
    names = set(texts).intersection(os.environ)
    return {name: os.environ[name] for name in sorted(names) if not _OF_THE_PROCESS.match(name)}


def with_earlier(values: Mapping[str, str], ignored: Collection[str] = ()) -> Changes:
    """Return the whole environment, with the `values` that some variables had at an earlier time."""
    kept = {name: value for name, value in values.items() if not _OF_THE_PROCESS.match(name)}
    return {name: value for name, value in (changes({}, ()) | kept).items() if name not in ignored}


def discard(id: str, *, may_be_requeued: bool = False) -> None:
    """Remove a job's credentials file. A job that `may_be_requeued` keeps the keys of its variables."""
    with contextlib.suppress(OSError, LakeshoreError, ValueError):
        path = _folder() / id
        private = json.loads(path.read_bytes())["private"] if may_be_requeued else {}
        path.unlink()
        add_private(id, {name: text for name, text in private.items() if name.endswith(OF_VARIABLE)})


# The file through which a worker on this machine gets the variables that a call does not store. One file
# serves all calls that a notebook submits with the same environment, so no job removes it. The notebook does
# when it exits, or a later one after a week, once no job or schedule of the plane can need it.


class Content(TypedDict):
    """The variables that are not stored, the whole environment, and the plane's file if it has one."""

    private: Changes
    all: Changes | None
    store: str | None


def _private_folder() -> Path:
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
        path = _private_folder() / f"{self._prefix}{os.urandom(12).hex()}"
        path.touch(0o600, exist_ok=False)
        path.write_text(text, "ascii")
        self._paths[text] = path
        return path.name

    def _remove_old(self, plane: Plane) -> None:
        of_plane = []
        for path in _private_folder().iterdir():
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
            path = _private_folder() / name
            content: Content = json.loads(path.read_bytes())
            os.utime(path)
            return content
    return Content(private={}, all=None, store=None)
