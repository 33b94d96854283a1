"""Create a client again from its recorded calls."""

from __future__ import annotations

import importlib
from typing import Any

from lakeshore.cells.clients import calls
from lakeshore.cells.clients.calls import Recorded
from lakeshore.cells.clients.kinds import CLIENTS, Client, remember_loaded
from lakeshore.cells.pickling.reductions import Reduction


def _reduce(client: Any, _: object) -> Reduction:
    if not calls.calls_of(client):
        raise calls.unrecorded("client")
    return new_client, (*calls.calls_of(client), calls.calls_of(client.meta.events))


def new_client(of_session: Recorded, of_client: Recorded, handlers: tuple[Recorded, ...]) -> Any:
    """Return a client that has not connected yet."""
    client = of_client.repeat(of_session.repeat(importlib.import_module("boto3")))
    for call in handlers:
        call.repeat(client.meta.events)
    calls.adopt(client, (of_session, of_client))
    calls.adopt(client.meta.events, handlers)
    return remember_loaded(client)


CLIENTS.add("botocore:BaseClient", Client(_reduce))
CLIENTS.add("botocore:Credentials", Client(lambda keys, _: keys.__reduce_ex__(5), has_own_pickle=True))
