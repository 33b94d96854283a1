"""Sample data frames and series, and replace their strings."""

from __future__ import annotations

from typing import Any

from lakeshore.analysis.parts import CONTENTS, SAMPLE_ITEMS, Contents, Replace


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


def _sample(table: Any) -> object:
    rows = table.iloc[:: table.size // SAMPLE_ITEMS + 1]
    items = (
        *rows.to_numpy(dtype=object).flat[: 4 * SAMPLE_ITEMS],
        *rows.index,
        *rows.axes[-1][:SAMPLE_ITEMS],
    )
    return table.shape, repr([item for item in items if type(item) in (int, float, bool, str)])


CONTENTS.add("pandas:Series", Contents(replace=_replace_in_series, sample=_sample))
CONTENTS.add("pandas:DataFrame", Contents(replace=_replace_in_frame, sample=_sample))
