"""Pickle the clients of HTTPX without their connections, which they open again when they need them."""

from __future__ import annotations

from typing import Any, Final

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.clients.kinds import CLIENTS, Client, as_unused
from lakeshore.cells.clients.search import basic_login
from lakeshore.cells.pickling.reducers import REDUCERS
from lakeshore.cells.pickling.reductions import Call, Reduction
from lakeshore.cells.resume.obstacles import require

_OF_USE: Final = ("_connections", "_requests", "_optional_thread_lock")


def reduce_client(client: Any, _: object, **initial: Any) -> Reduction:
    """Reduce a client, which remains closed if it is."""
    state = client._state
    return as_unused(client, _state=state if client.is_closed else type(state).UNOPENED, **initial)


def _reduce_pool(pool: Any, _: object) -> Reduction:
    require(type(pool).__module__.partition(".")[0], Needs("send a client", attributes=_OF_USE), pool)
    return as_unused(pool, **{name: Call(type(getattr(pool, name)), ()) for name in _OF_USE})


def _reduce_login(auth: Any, _: object) -> Reduction | None:
    """Undo the encoding, so that a password from the environment can be recognized."""
    login = basic_login(vars(auth).get("_auth_header", ""))
    return (type(auth), login) if login and type(auth).__name__ == "BasicAuth" else None


_POOL: Final = Client(_reduce_pool)
for _client, _core in (("httpx", "httpcore"), ("httpx2", "httpcore2")):
    CLIENTS.add(f"{_client}:BaseClient", Client(reduce_client))
    CLIENTS.add(f"{_core}:ConnectionPool", _POOL)
    CLIENTS.add(f"{_core}:AsyncConnectionPool", _POOL)
    CLIENTS.add(f"{_core}:AutoBackend", Client(lambda backend, _: as_unused(backend, "_backend")))
    REDUCERS.add(f"{_client}:BasicAuth", _reduce_login)
