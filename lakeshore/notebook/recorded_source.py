"""The source of a cell as recorded with its jobs: limited in size, with URLs in the magic line redacted."""

from __future__ import annotations

import re

MOST_CHARACTERS = 100_000
"""Maximum length of the source recorded with one job."""
SUBMIT_CHARACTERS = 2_000_000
"""Maximum total length for all jobs of one submission. Each job still keeps `FEWEST_CHARACTERS`."""
FEWEST_CHARACTERS = 400
_ADDRESS = re.compile(r"(\w+://)[^\s'\"]+")


def recorded(text: str, n_jobs: int = 1) -> str:
    """Return the source to record with each of `n_jobs` jobs. The first line of `text` is the magic line."""
    header, newline, body = text.partition("\n")
    # A plane URL may contain a password, and a webhook URL is itself a secret.
    text = (_ADDRESS.sub(r"\1…", header) + newline + body).rstrip()
    text = text.encode("utf-8", "backslashreplace").decode()
    limit = min(MOST_CHARACTERS, max(FEWEST_CHARACTERS, SUBMIT_CHARACTERS // max(1, n_jobs)))
    if len(text) <= limit:
        return text
    return f"{text[:limit]}\n# … {len(text) - limit:,} more characters were not recorded"
