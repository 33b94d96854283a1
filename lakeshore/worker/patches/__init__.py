"""Redirect a job's output, displays and bars to its log, report the metrics of libraries, and reject prompts.

These modules patch the standard library and Jupyter. The patches of users' libraries are in `integrations`,
and `install` decides which apply. No third-party library is imported here: each is patched once other code
has loaded it, and only while a worker is running. Calls from outside a job reach the original.
"""

from lakeshore.worker.patches.install import (
    Installed,
    install_for_cells,
    install_for_kernel,
    install_permanently,
    renew,
)

__all__ = [
    "Installed",
    "install_for_cells",
    "install_for_kernel",
    "install_permanently",
    "renew",
]
