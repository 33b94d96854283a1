"""Redirect a job's output, displays and bars to its log, report the metrics of libraries, and reject prompts.

These modules patch the standard library and Jupyter. The patches of users' libraries are in `integrations`,
and `install` decides which apply. No third-party library is imported here: each is patched once other code
has loaded it, and only while a worker is running. Calls from outside a job reach the original.

Stored pickles can refer to `OutputStream` and `_clear` in this module, so both must stay importable from it.
"""

from lakeshore.worker.patches.install import (
    Installed,
    install_for_cells,
    install_for_kernel,
    install_permanently,
    renew,
)
from lakeshore.worker.patches.ipython import _clear
from lakeshore.worker.patches.streams import OutputStream

__all__ = [
    "Installed",
    "OutputStream",
    "_clear",
    "install_for_cells",
    "install_for_kernel",
    "install_permanently",
    "renew",
]
