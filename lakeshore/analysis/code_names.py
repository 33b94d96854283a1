"""Tell from the names of compiled code what kind of code it is."""

from __future__ import annotations

from types import CodeType


def is_top_level(code: CodeType) -> bool:
    """Return whether code is that of a module or a cell. Colab's IPython 7.34 changes a cell's `co_name`."""
    return code.co_qualname == "<module>"
