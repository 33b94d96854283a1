"""How a figure from several rounds is printed."""

from __future__ import annotations

import statistics
from collections.abc import Sequence


def spread(values: Sequence[float], form: str = ".2f") -> str:
    """Return the median of the values, followed by their range, as in ``1.02 (0.98 to 1.10)``."""
    return f"{statistics.median(values):{form}} ({min(values):{form}} to {max(values):{form}})"
