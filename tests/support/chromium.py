"""Find the browser that the tests drive."""

import os
import shutil

NAMES = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome", "google-chrome-stable")
"""The headless shell has the same engine as the others, without the browser's own pages and services."""


def chromium() -> str | None:
    """Return $CHROMIUM, or else the first of `NAMES` on the PATH."""
    return os.environ.get("CHROMIUM") or next(filter(None, map(shutil.which, NAMES)), None)
