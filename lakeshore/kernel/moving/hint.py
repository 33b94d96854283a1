"""After a change of kernel, say where the notebook's newer variables are."""

from __future__ import annotations

import asyncio
from typing import Final

from lakeshore.base.text import age, size
from lakeshore.errors import LakeshoreError
from lakeshore.kernel.client.identity import Notebook
from lakeshore.kernel.client.records import KernelRecord, all_records
from lakeshore.kernel.client.sites import site_of
from lakeshore.kernel.client.specs import Spec
from lakeshore.kernel.host.visits import Survey

_PATIENCE_SECONDS: Final = 5.0
"""How long the first cell waits for the size. The laptop may be offline."""


def latest_other(notebook: Notebook, own: KernelRecord) -> KernelRecord | None:
    """Return the kernel that has run a notebook last, among those of other kernelspecs."""
    others = [each for each in all_records() if (each.spec, each.host) != (own.spec, own.host)]
    used = [each for each in others if each.sources and not each.is_restarted]
    of_notebook = [each for each in used if notebook.owns(each) or notebook.may_own(each)]
    return max(of_notebook, key=lambda each: each.ran_at, default=None)


async def hint_for(notebook: Notebook, own: KernelRecord) -> str | None:
    """Describe the variables of another kernel if they are newer than those of the notebook's `own`."""
    other = latest_other(notebook, own)
    if other is None or (own.sources and own.ran_at > other.ran_at):
        return None
    spec = Spec(other.spec, other.host)

    def look() -> Survey:
        with site_of(spec) as site:
            return site.surveys(other.id)[0]

    try:
        survey = await asyncio.wait_for(asyncio.to_thread(look), _PATIENCE_SECONDS)
    except (LakeshoreError, OSError):
        amount = "the host has not answered, so their size is unknown"
    else:
        is_behind = survey.n_cells or survey.n_unsaved
        if survey.saved_at is None and not is_behind:
            return None
        amount = size(survey.size_bytes if survey.saved_bytes is None else survey.saved_bytes)
        amount += " saved so far" if is_behind else ""
    return (
        f'lakeshore: this notebook has newer variables in the kernel "{spec.display_name}" on '
        f"{other.host or 'this machine'} ({amount}; last used {age(other.ran_at)}). To bring them here, run "
        f"`%lakeshore kernel restore {other.id}`."
    )
