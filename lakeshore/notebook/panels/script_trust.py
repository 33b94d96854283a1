"""Decide whether Jupyter's renderers may draw a job's displays.

A script in an output can run code in the kernel. The rule is therefore at least as strict as that for loading
pickled variables, and the job must also be the user's own.
"""

from __future__ import annotations

from lakeshore.cells.consent import has_consent
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import LOG_SUFFIX, Plane
from lakeshore.planes.owners import user_of


def why_sanitized(plane: Plane, id: str, owner: str | None, *, adds_outputs: bool = True) -> str:
    """Return a note on why a job's displays are sanitized, or ``""`` if they need not be.

    Call this function after reading the displays. See `BasePlane.is_own`.
    """
    if owner != user_of(plane):
        return "the displays are sanitized because the job is not yours"
    if not capabilities(plane).is_own(id + LOG_SUFFIX) and not has_consent(plane, id):
        return (
            "the displays are sanitized because other users can write to this store or control plane. If you "
            f"trust those users, run `%lakeshore stream {id} --allow-pickled`"
        )
    if not adds_outputs:
        return f"this panel cannot show the displays in full; run `%lakeshore stream {id} --wait`"
    return ""
