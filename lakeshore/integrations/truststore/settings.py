"""A TLS context does not reveal what was loaded into it, so record those calls for its copies."""

from lakeshore.cells.clients import tls
from lakeshore.cells.settings.base import RECORDERS

RECORDERS.add("truststore", tls.patch)
