"""The default plane inside a job with an owner, which is the control plane that the job came from."""

from __future__ import annotations

import os
from typing import Final

_OWNER: Final = "LAKESHORE_JOB_OWNER"
_LOOPBACK: Final = ("http://127.0.0.1:", "http://localhost:", "http://[::1]:")


def variables_for(owner: str, url: str, namespace: str) -> dict[str, str]:
    """Return the environment variables that lead a job and its programs to its server, without a token."""
    variables = {_OWNER: owner, "LAKESHORE_URL": url, "LAKESHORE_NAMESPACE": namespace}
    if url.startswith("http://") and not url.startswith(_LOOPBACK):  # the worker was given --insecure
        variables["LAKESHORE_INSECURE"] = "1"
    return variables


def is_in_owned_job() -> bool:
    """Return whether this process belongs to a control plane's job that has an owner."""
    return _OWNER in os.environ
