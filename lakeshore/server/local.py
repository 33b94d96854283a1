"""`local_page`, which serves the web page of a store from this process, for the current user only."""

from __future__ import annotations

import atexit
import contextlib
import threading
from typing import Final

from lakeshore.planes.http import HttpDispatch
from lakeshore.planes.store.jobs import Store
from lakeshore.server.app import create_app
from lakeshore.server.options import Options
from lakeshore.server.run import background

_clients: Final[dict[Store, HttpDispatch]] = {}
_servers: Final = contextlib.ExitStack()
# The `threading` hook is private, but `atexit` handlers would run only after the server's threads exit.
getattr(threading, "_register_atexit", atexit.register)(_servers.close)


def local_page(store: Store) -> HttpDispatch:
    """Serve a store on a free port of 127.0.0.1 until the process exits, and return an authorized client.

    Later calls return the same client. Its token is never stored. Any Host header is accepted, because
    requests may come through a proxy such as Jupyter's.
    """
    if store not in _clients:
        app = create_app(store, Options(hosts=("*",)))
        url = _servers.enter_context(background(app))
        token = app.context.tokens.lend(ns=store._ns, role="producer")
        _clients[store] = HttpDispatch(url, token=token, namespace=store._ns)
        _servers.callback(_clients[store].close)
    return _clients[store]
