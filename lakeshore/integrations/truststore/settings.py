"""Record what is loaded into a context."""

from lakeshore.cells.clients import tls
from lakeshore.cells.settings.base import RECORDERS

RECORDERS.add("truststore", tls.patch)
