"""The planes that the magics use: the default plane, and those opened with `--plane`, which stay open."""

from __future__ import annotations

import argparse
import contextlib
import shlex
from pathlib import Path

from lakeshore import settings
from lakeshore.errors import DispatchError, LakeshoreError, NotSupported, PlaneUnavailable
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import block_default_plane, default_plane, open_plane, set_default_plane

LOOK_SECONDS = 3.0
"""How long a listing waits for a control plane. A submission waits for 30 seconds."""
TAB_SECONDS = 1.0
"""How long tab completion waits for a control plane."""

_named: dict[str, tuple[str, Plane]] = {}
"""Maps an absolute path or URL to the text that the user wrote and the open plane."""


def open_at(where: str) -> Plane:
    """Open the plane in a file, in a directory (treated like LAKESHORE_HOME), or at a URL."""
    if "://" in where:
        return open_plane(settings.read_for(where))
    from lakeshore.planes.sqlite import Dispatch

    environment = settings.read()
    if where == ":memory:":
        return Dispatch(ns=environment.namespace)
    path = Path(where).expanduser().absolute()
    if path.is_dir():
        path /= environment.database.name
    with contextlib.suppress(PlaneUnavailable):  # there is no default plane after a failed switch
        if capabilities(current := default_plane()).path == path:
            return current
    return Dispatch(path, ns=environment.namespace)


def switch_to(where: str) -> None:
    """Make a plane the default. If a URL cannot be opened, cells fail instead of using the previous plane."""
    try:
        set_default_plane(None if where == "default" else open_at(where))
    except (LakeshoreError, ValueError) as error:
        if "://" in where:
            block_default_plane(
                "no store or control plane is selected, because the last `%lakeshore plane` failed: "
                f"{str(error).rstrip('.')}. Fix the problem and run that command again, or run "
                "`%lakeshore plane default`."
            )
        raise


def plane_of(options: argparse.Namespace) -> Plane:
    """Return the plane that a magic's ``--plane`` names, which is opened on first use, or the default one."""
    where = options.plane
    if where is None:
        return default_plane()
    place = where if ":" in where else str(Path(where).expanduser().absolute())
    if place not in _named:
        plane = open_at(where)
        with contextlib.suppress(PlaneUnavailable):
            if plane is default_plane():
                return plane
        _named[place] = where, plane
    return _named[place][1]


def named_planes() -> list[Plane]:
    """Return the planes opened with `--plane`, in the order of their first use."""
    return [plane for _, plane in _named.values()]


def flag(plane: Plane) -> str:
    """Return `` --plane WHERE`` for a plane opened with that flag, otherwise an empty string."""
    return next((f" --plane {shlex.quote(where)}" for where, named in _named.values() if named is plane), "")


def impatient(plane: Plane, seconds: float = LOOK_SECONDS) -> Plane:
    """Return a control plane client that times out after `seconds`. Other planes are returned unchanged.

    The client shares its connections with `plane`, so closing either one closes both.
    """
    remote = capabilities(plane).remote
    return plane if remote is None or remote.timeout <= seconds else remote.with_timeout(seconds)


def answers(plane: Plane) -> str | None:
    """Return ``"yes"`` if a control plane responds, ``"no: ERROR"`` if not, and None for other planes."""
    if (remote := capabilities(plane).remote) is None:
        return None
    try:
        impatient(plane).queues()
    except NotSupported:  # the server responds, but cannot list queues
        return "yes"
    except PlaneUnavailable as error:
        return f"no: {error}"
    except DispatchError as error:
        if "{pass_token}" not in error.fix:
            raise
        from lakeshore.planes.http.access import token_file  # a local plane does not need the HTTP client

        file = token_file(settings.read().home, remote.url)
        raise DispatchError(
            error._problem,
            fix=f"Save a token for this server in the file {file} with mode 600, or set LAKESHORE_URL to "
            f"this server and LAKESHORE_CLIENT_TOKEN to its token. Then run `%lakeshore plane {remote.url}` "
            "again.",
        ) from None
    return "yes"
