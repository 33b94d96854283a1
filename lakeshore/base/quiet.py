"""`Quiet`: decide when a display that only shows the passing of time stops its updates.

Jupyter Server counts each message of a kernel as activity (``record_activity`` in its ``kernelmanager.py``),
so a display that ticks while it waits would keep a JupyterHub from ever stopping an idle server.
"""

from __future__ import annotations

import re
import time
from typing import Final

QUIET_SECONDS = 45.0
"""How long updates continue after a change. Displays that are updated at a limited rate catch up by then."""
_DURATION: Final = re.compile(r"(\b\d[\d.]* (s|min|h|d)\b ?)+")


class Quiet:
    """The time of the last change to what one display reports."""

    def __init__(self) -> None:
        self._news = ""
        self._changed_at = time.monotonic()

    def has_begun(self, *news: object, is_active: bool = False) -> bool:
        """Return whether `news`, apart from its durations, has stayed the same for long enough.

        `is_active` counts as a change.
        """
        text = _DURATION.sub("", repr(news))
        if is_active or text != self._news:
            self._news = text
            self._changed_at = time.monotonic()
        return time.monotonic() - self._changed_at > QUIET_SECONDS
