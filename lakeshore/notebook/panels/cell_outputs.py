"""The outputs below a panel, in which Jupyter's own renderers draw a job's displays.

A kernel cannot remove one output of a cell. An output that is no longer needed therefore becomes blank, and
the next display takes its place.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from lakeshore.notebook.panels.displays import Display
from lakeshore.notebook.render.panel import BLANK
from lakeshore.worker.display import Formatted, plain, size_of

REPLACE_SECONDS: Final = 0.5
"""The pause for each output that has been replaced. A browser draws a chart again from the start."""
BYTES_PER_SECOND: Final = 1_000_000
"""The limit for replaced outputs."""
_NOTHING: Final = Formatted(BLANK, {})


class CellOutputs:
    """Keeps the outputs of a cell equal to a list of bundles. `make` returns a new display in that cell."""

    def __init__(self, make: Callable[[], Display]) -> None:
        self._make = make
        self._displays: list[Display] = []
        self._shown: list[Formatted] = []
        self._due_at = 0.0

    def show(self, outputs: Sequence[Formatted], *, last: bool = False) -> int:
        """Send the outputs that have changed, and return their number. `last` marks the final state."""
        wanted = [*outputs, *[_NOTHING] * (len(self._shown) - len(outputs))]
        changed = [n for n, shown in enumerate(self._shown) if wanted[n] is not shown and wanted[n] != shown]
        if changed and not last and time.monotonic() < self._due_at:
            return 0
        for n in changed:
            self._displays[n].replace(plain(wanted[n].data), plain(wanted[n].metadata), last=last)
        if changed:
            n_bytes = sum(size_of(wanted[n].data) for n in changed)
            self._due_at = time.monotonic() + REPLACE_SECONDS * len(changed) + n_bytes / BYTES_PER_SECOND
        added = wanted[len(self._shown) :]
        for output in added:
            display = self._make()
            display.show(plain(output.data), plain(output.metadata))
            self._displays.append(display)
        self._shown = wanted
        return len(changed) + len(added)
