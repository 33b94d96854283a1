"""The text of a cell as its jobs record it: of bounded size, and without addresses in the magic's line."""

from __future__ import annotations

import re

MOST_CHARACTERS = 100_000
"""Of the source in one job."""
SUBMIT_CHARACTERS = 2_000_000
"""Of the source in all jobs of one submit, as long as each keeps `FEWEST_CHARACTERS`."""
FEWEST_CHARACTERS = 400
_ADDRESS = re.compile(r"(\w+://)[^\s'\"]+")


def recorded(text: str, n_jobs: int = 1) -> str:
    """Return what each of `n_jobs` jobs records of a cell, whose first line is the magic's."""
    header, newline, body = text.partition("\n")
    # The address of a plane may hold a password, and that of a webhook is a secret itself.
    text = (_ADDRESS.sub(r"\1…", header) + newline + body).rstrip()
    text = text.encode("utf-8", "backslashreplace").decode()
    limit = min(MOST_CHARACTERS, max(FEWEST_CHARACTERS, SUBMIT_CHARACTERS // max(1, n_jobs)))
    if len(text) <= limit:
        return text
    return f"{text[:limit]}\n# … {len(text) - limit:,} more characters were not recorded"
