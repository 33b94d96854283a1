"""The setting LAKESHORE_CA_FILE.

It is not in `settings`, because the HTTP client is imported late, possibly by a process that has loaded the
`settings` of an earlier release.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

CA_FILE: Final = "LAKESHORE_CA_FILE"


def ca_file() -> Path | None:
    """Return LAKESHORE_CA_FILE as an absolute path, or None if it is unset."""
    text = os.environ.get(CA_FILE, "").strip().strip("'\"")
    if not text:
        return None
    expanded = os.path.expanduser(os.path.expandvars(text))  # noqa: PTH111 - pathlib raises for an unknown user
    return Path(expanded).absolute()
