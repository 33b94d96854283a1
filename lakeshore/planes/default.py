"""The default plane of this process, as configured by environment variables."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from lakeshore import settings
from lakeshore.base.install import requiring
from lakeshore.base.locks import Lock
from lakeshore.errors import NotSupported, PlaneUnavailable
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane

if TYPE_CHECKING:
    from lakeshore.planes.store.jobs import Store

_lock = Lock()
_default: Plane | None = None
_blocked: str | None = None
_is_set = False


def default_plane() -> Plane:
    """Return the default plane: the plane at LAKESHORE_URL if that is set, and the local file otherwise.

    The token is taken from LAKESHORE_CLIENT_TOKEN, or else from the file that a local control plane wrote to
    LAKESHORE_HOME for the same user. The local file is ``$LAKESHORE_HOME/dispatch.sqlite``.

    Raises
    ------
    PlaneUnavailable
        If the file cannot be opened, or the last `lakeshore.connect` failed.
    DispatchError
        If LAKESHORE_URL or the token is invalid.
    """
    global _default
    with _lock:
        if _blocked is not None:
            raise PlaneUnavailable(_blocked)
        if _default is None:
            _default = open_plane(settings.read())
        return _default


def open_plane(environment: settings.Settings) -> Plane:
    """Open a new plane for these settings."""
    if environment.url and is_postgres(environment.url):
        return open_postgres(environment.url, environment.namespace)
    if environment.url and is_ssh(environment.url):
        from lakeshore.planes.ssh.own_host import plane_at  # other planes do not need it

        return plane_at(environment.url, environment.namespace)
    if settings.kernel_host() and environment.url and environment.url.startswith("unix://"):
        from lakeshore.planes.ssh.own_host import OwnHost

        return OwnHost(environment.namespace)
    if environment.url:
        # Imported lazily, because a worker on a SQLite file does not need the HTTP client.
        from lakeshore.planes.http import HttpDispatch
        from lakeshore.planes.http.access import stored_token

        file = environment.token_file
        if file is not None and not file.is_file():  # a pipe, which cannot be read again
            file = None
        token = file or environment.token or stored_token(environment.home, environment.url)
        return HttpDispatch(
            environment.url,
            token=token,
            namespace=environment.namespace,
            insecure=environment.insecure,
        )
    # Imported lazily, because the SQLite driver enables the GIL in a free-threaded Python.
    from lakeshore.planes.sqlite import Dispatch
    from lakeshore.planes.sqlite.files import make_home

    make_home(environment.home)
    return Dispatch(str(environment.database), ns=environment.namespace)


def open_postgres(dsn: str, ns: str) -> Store:
    """Open a new plane on a PostgreSQL database.

    Raises
    ------
    NotSupported
        If the ``postgres`` extra is not installed.
    """
    with requiring("postgres", "a postgresql:// store"):
        from lakeshore.planes.postgres import PostgresDispatch  # its driver is an optional package
    return PostgresDispatch(dsn, ns=ns)


def is_postgres(text: str) -> bool:
    """Return whether a string is a PostgreSQL URL."""
    return text.startswith(("postgresql://", "postgres://"))


def is_ssh(text: str) -> bool:
    """Return whether a string is the address of an agent on another machine."""
    return text.startswith("ssh://")


def agent_url(plane: Plane | str | None) -> str | None:
    """Return the address of an agent's plane, or None for any other plane or address."""
    if plane is not None and not isinstance(plane, str):
        remote = capabilities(plane).remote
        plane = None if remote is None else remote.url
    return plane if plane is not None and is_ssh(plane) else None


def require_own_workers(plane: Plane | str | None) -> None:
    """Raise `NotSupported` for the plane or address of an agent, whose jobs must run on its host."""
    url = agent_url(plane)
    if url is not None:
        from lakeshore.planes.ssh.own_host import OwnHost

        if isinstance(plane, OwnHost):
            return
        raise NotSupported(
            f"the agent at {url} starts its own workers, so you do not need to start a worker. To run jobs "
            "on this machine instead, disconnect first."
        )


def fetch_key(full: str, path: Path) -> bool:
    """Download the file of a key from the default control plane to `path`. Return False if not found.

    Parameters
    ----------
    full : str
        The path of the key, relative to its root.
    """
    from lakeshore.planes import files  # most jobs do not need it

    remote = capabilities(default_plane()).remote
    return remote is not None and remote.keeps_files and files.fetch(remote, files.FILES, full, path)


def set_default_plane(plane: Plane | None) -> None:
    """Make `plane` the default of this process. With None, the next use reads the environment again."""
    global _default, _blocked, _is_set
    with _lock:
        _default, _blocked = plane, None
        _is_set = plane is not None


def block_default_plane(reason: str) -> None:
    """Make `default_plane` raise `PlaneUnavailable` with this message until `set_default_plane` is called."""
    global _default, _blocked
    with _lock:
        _default, _blocked = None, reason


def is_overridden() -> bool:
    """Return whether the default plane was set or blocked, so that the environment does not decide it."""
    return _is_set or _blocked is not None


def chosen_plane() -> Plane | None:
    """Return the default plane if it is open, without opening one."""
    return _default
