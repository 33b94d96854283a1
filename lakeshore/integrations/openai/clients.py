"""Keep the digest of OpenAI's client the same while it is used. Its HTTP client has the connections."""

from __future__ import annotations

from typing import Any

from lakeshore.cells.clients.kinds import CLIENTS, Client, as_unused
from lakeshore.cells.pickling.reductions import Call, Reduction
from lakeshore.integrations.httpx.clients import reduce_client


def _reduce_own_http(client: Any, pickler: object) -> Reduction:
    """Leave out the cookies, which the provider's load balancer sets and renews."""
    return reduce_client(client, pickler, _cookies=Call(type(client.cookies), ()))


for _package in ("openai", "anthropic"):  # one tool generates both
    CLIENTS.add(f"{_package}:BaseClient", Client(lambda client, _: as_unused(client, _platform=None)))
    CLIENTS.add(f"{_package}:SyncHttpxClientWrapper", Client(_reduce_own_http))
    CLIENTS.add(f"{_package}:AsyncHttpxClientWrapper", Client(_reduce_own_http))
