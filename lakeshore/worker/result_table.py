"""Display the start of a returned table that a panel cannot read, because the table is large or pickled."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from lakeshore import wire
from lakeshore.analysis.primitives import PLAIN_TYPES
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.worker.display import DISPLAY_LIMIT, bounded

DISPLAY_ID = "lakeshore-result"
"""The id of the display that takes the place of the result in a panel."""


def show(
    job: wire.Envelope, value: Any, packed: bytes, display: Callable[[dict[str, Any], str], None]
) -> None:
    """Display the first rows of a table, unless a panel can unpack the table from `packed`.

    Only the jobs of ``%%lakeshore submit`` do so. They have a panel, and their origin records variables.
    """
    if "origin" not in job.cfg or type(value) in PLAIN_TYPES:
        return
    with suppress(Exception):  # formatting runs the user's code, and the result matters more
        if (
            "variables" in job.cfg["origin"]
            and registry.has_role(type(value), Role.TABLE)
            and (len(packed) > DISPLAY_LIMIT or not hasattr(wire.unpack(packed), "columns"))
        ):
            head = value.head(10)
            caption = f"result: {len(head)} of {len(value):,} rows"
            html = f"<p>{caption}</p>{head._repr_html_()}"
            display(bounded({"text/plain": f"{caption}\n{head!r}", "text/html": html}), DISPLAY_ID)
