"""Refuse the tables that polars cannot pickle, without asking it to."""

from typing import Any

from lakeshore.functions.layouts import LAYOUTS, Layout
from lakeshore.integrations.polars.objects import object_columns


class _Tables(Layout):
    def reduce(self, obj: Any) -> Any:
        for name in object_columns(obj):
            raise TypeError(f"polars cannot pickle the column {name!r}, whose dtype is Object")
        return NotImplemented


LAYOUTS.add("polars:DataFrame", _Tables())
LAYOUTS.add("polars:Series", _Tables())
