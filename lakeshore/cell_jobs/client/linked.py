"""Find the variables that a cell can change through a link, although it does not read them.

In pandas 2, ``df["age"] /= 2`` also changes a variable that was assigned ``df["age"]`` earlier.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping
from typing import Any, Final

from lakeshore.analysis.search import Search
from lakeshore.cells.pickling.links import Link, links_of
from lakeshore.cells.pickling.picklers import Probe
from lakeshore.functions.self_checks import counts_references

_MOST_SEARCHED: Final = 200
"""The maximum number of objects per variable that are searched for a linked one."""


def linked_variables(probes: Collection[Probe], variables: Mapping[str, Any]) -> list[str]:
    """Return the variables that are or hold a linked part of one of the objects that probes have read."""
    of_sent = links_of(obj for probe in probes for index, obj in probe.seen.values() if index)
    mutual = (link for link in of_sent if link.is_mutual)
    links = [link for link in mutual if not any(id(link.part) in probe.seen for probe in probes)]
    parts = {id(link.part) for link in links if _is_held_elsewhere(link)}
    if not parts:
        return []
    owners = {id(link.owner) for link in links}
    return [
        name
        for name, value in variables.items()
        if not parts.isdisjoint(map(id, Search(_MOST_SEARCHED, ends=owners).through([value])))
    ]


def _is_held_elsewhere(link: Link) -> bool:
    """Return whether more than its owner refers to a part, which is not so after a mere glance at it."""
    if not counts_references():
        return True
    of_link = 1 + sum(argument is link.part for call in link.calls for argument in call.arguments)
    return sys.getrefcount(link.part) > of_link + 2  # the owner, and the argument of this call
