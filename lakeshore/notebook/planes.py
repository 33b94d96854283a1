"""The planes that a magic uses: the default one, and those that a `--plane` named, which stay open."""

from __future__ import annotations

import shlex
from dataclasses import replace
from pathlib import Path

from lakeshore import settings
from lakeshore.errors import NotSupported, PlaneUnavailable
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import default_plane, open_plane

LOOK_SECONDS = 3.0
"""How long a list waits for a control plane; a submit waits for half a minute."""
TAB_SECONDS = 1.0
"""How long a completion does."""

_named: dict[str, tuple[str, Plane]] = {}
"""Absolute path or URL -> what the user wrote, and the plane."""


def open_at(where: str) -> Plane:
    """Open the plane in a file, in a directory as LAKESHORE_HOME, or at a URL."""
    environment = settings.read()
    if "://" in where:
        return open_plane(replace(environment, url=where))
    from lakeshore.planes.sqlite import Dispatch

    if where == ":memory:":
        return Dispatch(ns=environment.namespace)
    path = Path(where).expanduser().absolute()
    if path.is_dir():
        path /= environment.database.name
    current = default_plane()
    return current if capabilities(current).path == path else Dispatch(path, ns=environment.namespace)


def plane_at(where: str) -> Plane:
    """Return the plane that a `--plane` names, opened the first time."""
    place = where if ":" in where else str(Path(where).expanduser().absolute())
    if place not in _named:
        plane = open_at(where)
        if plane is default_plane():
            return plane
        _named[place] = where, plane
    return _named[place][1]


def named_planes() -> list[Plane]:
    """Return the planes that a `--plane` named, in that order."""
    return [plane for _, plane in _named.values()]


def flag(plane: Plane) -> str:
    """Return `` --plane WHERE`` for a plane that was named so, or an empty text."""
    return next((f" --plane {shlex.quote(where)}" for where, named in _named.values() if named is plane), "")


def start_worker(plane: Plane, queue: str) -> str:
    """Return the magic that starts a worker for a plane's queue."""
    return f"`%lakeshore worker start {shlex.quote(queue)}{flag(plane)}`"


def forget() -> None:
    """Close the named planes."""
    while _named:
        _named.popitem()[1][1].close()


def impatient(plane: Plane, seconds: float = LOOK_SECONDS) -> Plane:
    """Return a control plane that gives up after `seconds`; a plane on this machine as it is.

    It shares the connections of `plane`; closing one closes both.
    """
    remote = capabilities(plane).remote
    return plane if remote is None or remote.timeout <= seconds else remote.with_timeout(seconds)


def answers(plane: Plane) -> str | None:
    """Return whether a control plane answers: ``"yes"``, or the error; None for a plane on this machine."""
    if capabilities(plane).remote is None:
        return None
    try:
        impatient(plane).queues()
    except NotSupported:  # it answers, and lists no queues
        return "yes"
    except PlaneUnavailable as error:
        return f"no: {error}"
    return "yes"
