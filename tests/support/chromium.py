"""Find the browser that the tests drive."""

import os
import shutil

NAMES = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable")
SHELL = "chromium-headless-shell"
"""This has the same engine without the browser's own pages and services, so it needs less CPU time."""


def chromium(*, is_complete: bool = False) -> str | None:
    """Return $CHROMIUM, or else a browser on the PATH. Only one that `is_complete` shows notifications."""
    names = NAMES if is_complete else (SHELL, *NAMES)
    return os.environ.get("CHROMIUM") or next(filter(None, map(shutil.which, names)), None)
