"""Pass environment variables to a job without storing credentials with it.

Possible credentials, and the environment that the kernel started with, are written to a file outside the
store that only this user can read. A worker on the same machine reads the file and removes it after the job.
"""

from __future__ import annotations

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
from collections.abc import Collection, Iterable, Iterator, Mapping
from fnmatch import fnmatch
from pathlib import Path
from typing import Final, TypedDict

from lakeshore.base import posix
from lakeshore.base.integrations import registry
from lakeshore.errors import LakeshoreError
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
