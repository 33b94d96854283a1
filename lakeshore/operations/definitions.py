"""The code outside a cell that the cell's job uses, as text to compare. Nothing is unpickled or parsed."""

from __future__ import annotations

import re
import sys
from functools import lru_cache
from typing import Any, Final

from lakeshore import wire
from lakeshore.wire.values import load_small

_DEFINITION: Final = re.compile(r"^(?:@|def |async def |class ).*(?:\n(?:[ \t)].*|$))*", re.MULTILINE)
"""A decorator, a function or a class at the top level. Other statements may contain credentials."""
_SEARCHED_CHARACTERS: Final = 100_000


def definitions_in(envelope: wire.Envelope) -> str | None:
    """Return the definitions in the other cells that a job needs, and the versions of the user's modules.

    Return None if they are unknown, because the job is not that of a ``%%lakeshore run`` cell.
    """
    try:
        cell: Any = load_small(bytes(envelope.kwargs))["cell"]
        texts = [text for file, (_, text) in cell["sources"].items() if file != cell["file"]]
        modules = cell["identity"].get("used_modules", {})
        versions = [f"import {name}  # version {digest.hex()[:8]}" for name, digest in modules.items()]
        # Their order in the notebook is not known, and running a cell again gives it another number.
        parts = [*sorted(versions), *sorted(map(_definitions, texts))]
    except Exception:  # noqa: BLE001 - an outline, or bytes that another program wrote
        return None
    return sys.intern("\n".join(parts))


@lru_cache(maxsize=64)  # the jobs of a sweep have the same cells
def _definitions(text: str) -> str:
    return "\n".join(map(str.rstrip, _DEFINITION.findall(text[:_SEARCHED_CHARACTERS])))
