"""The origin of a job (notebook, cell and directory), which the magics record in the job's envelope."""

from __future__ import annotations

import functools
import re
from typing import Any

from lakeshore.base.text import encodable
from lakeshore.planes.place import environment_id, machine_id, working_folder
from lakeshore.planes.workers import traceable_id
from lakeshore.worker.notebook_names import notebook_in

MOST_CHARACTERS = 100_000
"""Maximum length of the source recorded with one job."""
SUBMIT_CHARACTERS = 2_000_000
"""Maximum total length for all jobs of one submission. Each job still keeps `FEWEST_CHARACTERS`."""
FEWEST_CHARACTERS = 400
_ADDRESS = re.compile(r"(\w+://)[^\s'\"]+")
kernel_id = functools.cache(traceable_id)


def notebook_path(shell: Any) -> str | None:
    """Return the path of this kernel's notebook, or None if the front end does not provide it."""
    return notebook_in(shell.user_ns)


def origin(shell: Any, *, number: str, source: str, n_jobs: int = 1) -> dict[str, Any]:
    """Return the ``origin`` option of the `n_jobs` jobs that a cell submits.

    Parameters
    ----------
    number : str
        The cell's execution count.
    source : str
        The cell as written, including the magic line.
    """
    return {
        "notebook": notebook_path(shell),
        "cell": number,
        "source": recorded(source, n_jobs),
        "folder": working_folder(),
        "machine": machine_id(),
        "kernel": kernel_id(),
        "environment": environment_id(),
    }


def recorded(text: str, n_jobs: int = 1) -> str:
    """Return the source to record with each of `n_jobs` jobs. The first line of `text` is the magic line."""
    header, newline, body = text.partition("\n")
    # A plane URL may contain a password, and a webhook URL is itself a secret.
    text = (_ADDRESS.sub(r"\1…", header) + newline + body).rstrip()
    text = encodable(text)
    limit = min(MOST_CHARACTERS, max(FEWEST_CHARACTERS, SUBMIT_CHARACTERS // max(1, n_jobs)))
    if len(text) <= limit:
        return text
    return f"{text[:limit]}\n# … {len(text) - limit:,} more characters were not recorded"
