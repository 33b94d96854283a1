"""Create a context again. It finds the certificates of each machine by itself."""

from lakeshore.cells.clients import calls, tls
from lakeshore.cells.clients.kinds import CLIENTS, Client

CLIENTS.add(
    "truststore:SSLContext",
    Client(lambda context, pickler: tls.reduction(context, calls.calls_of(context), pickler)),
)
