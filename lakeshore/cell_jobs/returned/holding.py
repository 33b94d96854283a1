"""Keep the jobs of pending files on their control plane, and tell the user if that is not possible."""

from __future__ import annotations

import sys
from collections.abc import Iterable

from lakeshore.planes.contract import Plane
from lakeshore.shipping.holds import update_holds
from lakeshore.shipping.returned import HostFile


def hold_jobs(plane: Plane, pending: Iterable[HostFile] | None = None) -> None:
    """Call `update_holds`, and show its warnings."""
    for warning in update_holds(plane, pending):
        sys.stderr.write(f"lakeshore: {warning}\n")
