"""Keep the attributes that a table does not list in ``_metadata``, which pandas does not pickle."""

from __future__ import annotations

from typing import Any

from lakeshore.functions.attributes import assigned, picklable
from lakeshore.functions.completions import Sender


def unlisted(table: Any, sender: Sender) -> dict[str, Any]:
    """Return the attributes to add to a table's state. ``_internal_names`` are temporary on purpose."""
    kind = type(table)
    attributes = assigned(table, {*kind._internal_names_set, *kind._metadata, "_attrs"})
    if not attributes or sender.keeps_structures or kind.__getstate__.__qualname__ != "NDFrame.__getstate__":
        return {}
    return picklable(table, attributes, sender)
