"""Add the script for the controls of plots to the outputs that need it."""

from __future__ import annotations

import math
import time
from typing import Any, Final

from lakeshore.charts.plot import has_controls, script

REPEAT_SECONDS: Final = 20.0
"""The interval at which a display repeats the script, for a page that was opened after it was sent."""


class PlotScript:
    """Decides which versions of one display carry the script.

    A page needs the script only once, and it is larger than most updates. The last version always has it,
    because that one is saved with the notebook.
    """

    def __init__(self) -> None:
        self._sent_at = -math.inf

    def added(self, bundle: dict[str, Any], *, last: bool = False) -> dict[str, Any]:
        """Return a MIME bundle with the script, if it has plots and the script is due."""
        html = bundle.get("text/html", "")
        is_due = last or time.monotonic() - self._sent_at >= REPEAT_SECONDS
        if not is_due or not has_controls(html):
            return bundle
        self._sent_at = time.monotonic()
        return {**bundle, "text/html": f"{html}<script>{script()}</script>"}
