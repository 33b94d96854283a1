"""How a kept process asks its worker for a new one."""

from lakeshore.errors import TransportError


class OutdatedCellProcess(TransportError):
    """Raised before a cell starts, in a process that has imported another version of an editable package."""
