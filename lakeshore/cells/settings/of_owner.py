"""Keep the credentials that an owner's cell changes out of its results, which the owner may share."""

from __future__ import annotations

from collections.abc import Collection

from lakeshore.cells.settings import of_notebook
from lakeshore.cells.settings.environment import Changes
from lakeshore.planes.owned_job import is_in_owned_job


def still_allowed(sent: Changes, changed: Changes) -> Collection[str]:
    """Return the variables that were sent with a cell, and whose new values its job may store too."""
    if not is_in_owned_job():
        return sent.keys()
    _, private = of_notebook.split(changed)
    return sent.keys() - private.keys()
