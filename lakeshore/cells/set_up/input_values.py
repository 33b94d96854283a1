"""The values that travel with a set-up call. `call_inputs` records them, and `own_state` applies them."""

from __future__ import annotations

from typing import Final

AS_IMPORTED: Final = ...
"""Stands for the value that the import has left in a place. Each process uses its own."""
Inputs = dict[str, dict[str, object]]
"""For each module, the values that its places had before a call, or `AS_IMPORTED`."""
