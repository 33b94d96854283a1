"""What the process that will unpack a value can read, if it is from an earlier release."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

ACCEPTS: Final = 4
"""The `Envelope.accepts` of this release."""
TENSOR_DETAILS: Final = 3
"""The first `Envelope.accepts` of a submitter that reads the strides and other details of a tensor."""
VARIABLES: Final = 4
"""The first one of a submitter that loads a value which is pickled like the variable of a cell."""

accepts: Final = ContextVar("lakeshore_accepts", default=ACCEPTS)
"""The `Envelope.accepts` of the submitter for whom a worker is packing a value."""
loads_variables: Final = ContextVar("lakeshore_loads_variables", default=True)
"""Whether the running job's submitter accepts `VARIABLES`. A whole cell pickles its own result."""
