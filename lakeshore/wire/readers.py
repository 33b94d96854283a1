"""What the process that will unpack a value can read, if it is from an earlier release."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

ACCEPTS: Final = 3
"""The `Envelope.accepts` of this release."""
TENSOR_DETAILS: Final = 3
"""The first `Envelope.accepts` of a submitter that reads the strides and other details of a tensor."""

accepts: Final = ContextVar("lakeshore_accepts", default=ACCEPTS)
"""The `Envelope.accepts` of the submitter for whom a worker is packing a value."""
