"""The clients of the standard library. Those of other libraries are in `lakeshore.integrations`."""

from __future__ import annotations

import contextlib
import socket
import threading
from contextvars import ContextVar
from typing import Any, Final

from lakeshore.analysis.modules import is_users_definition
from lakeshore.base.patching import Assigned
from lakeshore.cells.clients import cursors, idle, search, sqlite, tls
from lakeshore.cells.clients.kinds import CLIENTS, Client, as_unused, remember
from lakeshore.cells.pickling.reducers import REDUCERS
from lakeshore.cells.pickling.reductions import NEW_OBJECT, Call
from lakeshore.cells.resume.obstacles import Obstacle

PATCHES: Final = {"sqlite3": sqlite.patch, "ssl": tls.patch}
"""They record the calls that create their resources."""

_is_in_module: Final = ContextVar("lakeshore_clients_of_module", default=False)


def leaving_clients() -> contextlib.AbstractContextManager[None]:
    """Refuse the clients of one of the user's modules, which creates them with each machine's own keys."""
    return Assigned(_is_in_module, True)


def reduce_client(obj: object, pickler: Any) -> Any:
    """Return the reduction of a client of any library, or None for another object."""
    client = CLIENTS.for_class(type(obj))
    if client is None or _pickles_itself(type(obj)):
        return None
    if _is_in_module.get() and not client.has_own_pickle:
        is_saved = pickler.table.reduce_live is not None and not search.credentials_in([obj])
        if not is_saved:
            raise Obstacle("it is a client of a module")
    reduced = client.reduce(obj, pickler)
    if reduced is not None:
        remember(obj)
    return reduced


def _pickles_itself(kind: type) -> bool:
    """Return whether the user has given a subclass its own way of pickling."""
    own = (vars(base) for base in kind.__mro__[:-1] if is_users_definition(base))
    return any(name in each for each in own for name in ("__reduce__", "__reduce_ex__", "__getstate__"))


def _reduce_http(connection: Any, _: object) -> tuple[Any, ...]:
    """Reduce a connection without its socket, which it opens again for its next request."""
    response = connection._HTTPConnection__response
    is_idle = connection._HTTPConnection__state == "Idle" and (response is None or response.isclosed())
    if connection.sock is not None and not is_idle:
        raise Obstacle("its connection has a response that was not read yet. Read it first")
    timeout = connection.timeout
    if type(timeout) is object:
        timeout = Call(getattr, (socket, "_GLOBAL_DEFAULT_TIMEOUT"))
    return as_unused(connection, sock=None, timeout=timeout, _method=None, _HTTPConnection__response=None)


def _reduce_cookies(obj: Any, _: object) -> tuple[Any, ...] | None:
    """Leave out the time of the last request, and the lock, which another thread may hold."""
    if _pickles_itself(type(obj)):
        return None
    state = dict(vars(obj))
    state.pop("_now", None)
    if state.pop("_cookies_lock", None):
        state["_cookies_lock"] = Call(threading.RLock, ())
    return NEW_OBJECT, (type(obj),), state


REDUCERS.add("asyncio:Lock", idle.reduce_limit)
REDUCERS.add("asyncio:Semaphore", idle.reduce_limit)
REDUCERS.add("concurrent.futures:Executor", idle.reduce_executor)
REDUCERS.add("http.cookiejar:CookieJar", _reduce_cookies)
REDUCERS.add("http.cookiejar:DefaultCookiePolicy", _reduce_cookies)
CLIENTS.add("http.client:HTTPConnection", Client(_reduce_http, has_own_pickle=True))
CLIENTS.add("sqlite3:Connection", sqlite.CONNECTION)
CLIENTS.add("sqlite3:Cursor", Client(cursors.reduce))
CLIENTS.add("ssl:SSLContext", tls.CONTEXT)
