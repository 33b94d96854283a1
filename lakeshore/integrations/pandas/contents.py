"""Replace the strings in data frames and series."""

from __future__ import annotations

from typing import Any

from lakeshore.analysis.parts import CONTENTS, Contents, Replace


def _replacements(column: Any, replace: Replace) -> list[Any] | None:
    """Return the new items of a column, if any of its first items changes."""
    if column.dtype.kind != "O" or replace(column.iloc[:10]) is None:
        return None
    return replace(column)


def _replace_in_series(series: Any, replace: Replace) -> None:
    if items := _replacements(series, replace):
        series.iloc[:] = items


def _replace_in_frame(frame: Any, replace: Replace) -> None:
    for index, dtype in enumerate(frame.dtypes):
        if dtype.kind == "O" and (items := _replacements(frame.iloc[:, index], replace)):
            frame.iloc[:, index] = items


CONTENTS.add("pandas:Series", Contents(replace=_replace_in_series))
CONTENTS.add("pandas:DataFrame", Contents(replace=_replace_in_frame))
