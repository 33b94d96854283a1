"""What must be remembered about a stream of output to read its next line."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Final

from lakeshore.metrics.bars import Bar
from lakeshore.metrics.forms import form_of
from lakeshore.metrics.layout import Layout, Pair
from lakeshore.metrics.lines import LONGEST_LINE
from lakeshore.metrics.subjects import Subjects
from lakeshore.metrics.tables import Row, is_any_header, read_row

_MOST_BETWEEN_ROWS: Final = 20
"""A printed table has ended after this many other lines."""


@dataclass(slots=True)
class Stream:
    """What one stream has printed. Streams are separate, because the order between them is not reliable.

    Attributes
    ----------
    unfinished : str
        The last line break, and the text after it.
    follows_bar : bool
        Whether the line before that text was a tqdm bar.
    next_line : str
        See `Layout.next_line`.
    split : str
        The `Layout.heading` of the line before, or of the line above the indented ones.
    axis, step
        The latest counter, which also applies to the following lines that have none.
    epoch : float or None
        The number in the latest heading such as ``Epoch 3/10``.
    last_of_epoch : Bar or None
        The Keras bar that completed that epoch.
    drawn : set
        The keys, values and steps in the latest Keras bar, which may be drawn again.
    has_summaries : bool
        Whether Keras prints a line for each epoch. Its bars are then about the validation data.
    moves : int
        How often the counter has changed.
    headers, n_since_row
        The `Layout.headers` of the current table, and the number of other lines since its latest row.
    """

    unfinished: str = ""
    follows_bar: bool = False
    next_line: str = ""
    split: str = ""
    axis: str = ""
    step: float = 0.0
    epoch: float | None = None
    last_of_epoch: Bar | None = None
    drawn: set[tuple[str, str, float]] = field(default_factory=set)
    has_summaries: bool = False
    moves: int = 0
    headers: Sequence[Sequence[str]] = ()
    n_since_row: int = 0
    subjects: Subjects = field(default_factory=Subjects)

    def to_stored(self) -> dict[str, Any]:
        """Return the fields as plain values."""
        stored = {each.name: getattr(self, each.name) for each in fields(self)}
        stored["headers"] = [list(keys) for keys in self.headers]
        stored["subjects"] = self.subjects.state()
        stored["last_of_epoch"] = None if self.last_of_epoch is None else list(self.last_of_epoch)
        stored["drawn"] = [list(each) for each in self.drawn]
        return stored

    @classmethod
    def from_stored(cls, stored: dict[str, Any]) -> Stream:
        """Reverse `to_stored`."""
        stream = cls(**{name: value for name, value in stored.items() if name != "subjects"})
        if "subjects" in stored:  # earlier releases did not store it
            stream.subjects.restore(stored["subjects"])
        if stored["last_of_epoch"] is not None:
            stream.last_of_epoch = Bar(*stored["last_of_epoch"])
        stream.drawn = {(key, text, step) for key, text, step in stored["drawn"]}
        return stream


def in_table(
    stream: Stream, line: str, layout: Layout, numbers: Sequence[str]
) -> tuple[Layout, Sequence[str]]:
    """Return the layout and the numbers of a line, which may be a header or a row of a stream's table."""
    if len(line) > LONGEST_LINE:
        return layout, numbers
    row = read_row(stream.headers, line)
    stream.n_since_row = 0 if row or layout.headers else stream.n_since_row + 1
    if layout.headers or stream.n_since_row > _MOST_BETWEEN_ROWS or (row is None and is_any_header(line)):
        stream.headers = layout.headers
    return (layout, numbers) if row is None else _row_layout(row)


def _row_layout(row: Row) -> tuple[Layout, Sequence[str]]:
    numbers = list(row.values.values())
    layout = Layout(tuple(Pair(key, at) for at, key in enumerate(row.values)), label=row.label)
    for axis, (count, total) in row.counters.items():
        at = len(numbers)
        total_at = at + 1 if total else -1
        numbers += (count, total)
        if axis == "epoch":
            layout = layout._replace(epoch=at, epochs=total_at)
        else:
            layout = layout._replace(step=at, steps=total_at, axis=axis)
    return layout._replace(form=form_of(layout, layout.pairs)), numbers
