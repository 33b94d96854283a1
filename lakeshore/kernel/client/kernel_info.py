"""The reply to ``kernel_info_request``. Front ends give up on a kernel that takes a minute to send it."""

from __future__ import annotations

import functools
import platform
import sys
from typing import Any

from lakeshore.kernel.client.pages.extension import KIND
from lakeshore.kernel.messages import PROTOCOL


@functools.cache
def kernel_info() -> dict[str, Any]:
    """Return what the ipykernel of this environment would answer, without the time that its import takes."""
    from importlib.metadata import version  # the kernel's worker starts sooner without it

    ipython = version("ipython")
    subshells = ["kernel subshells"] if int(version("ipykernel").partition(".")[0]) >= 7 else []
    return {
        "status": "ok",
        "protocol_version": PROTOCOL,
        "implementation": "ipython",
        "implementation_version": ipython,
        "language_info": {
            "name": "python",
            "version": platform.python_version(),
            "mimetype": "text/x-python",
            "codemirror_mode": {"name": "ipython", "version": 3},
            "pygments_lexer": "ipython3",
            "nbconvert_exporter": "python",
            "file_extension": ".py",
        },
        "banner": f"Python {sys.version}\nIPython {ipython}, in a durable kernel of lakeshore\n",
        "help_links": [],
        "supported_features": [*subshells, "debugger", KIND],
    }
