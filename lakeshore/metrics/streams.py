"""What must be remembered about a stream of output to read its next line."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, fields
from functools import lru_cache
from typing import Any, Final, NamedTuple

from lakeshore.metrics.bars import Bar
from lakeshore.metrics.forms import form_of
from lakeshore.metrics.layout import Layout, Pair
from lakeshore.metrics.lines import LONGEST_LINE, Row, is_any_header, read_row
from lakeshore.metrics.names import SETTING
from lakeshore.metrics.pairs import EVENT, FILLER

_MOST_BETWEEN_ROWS: Final = 20
"""A printed table has ended after this many other lines."""
_MOST_TITLES: Final = 8
_LONGEST_TITLE: Final = 200
_MOST_WORDS: Final = 8
_LABEL_WORDS: Final = 3
_MOST_KEYS: Final = 256
_WORD: Final = re.compile(r"(?<![\w.])[^\W\d]\w*")
_ITEM: Final = re.compile(r"\D*?(?<!\w)(\d{1,4})\D*")
_SETTING: Final = re.compile(rf"{SETTING}([-+]?\d[\d.e-]*)", re.IGNORECASE)


class Verdict(NamedTuple):
    """What a value is about.

    Attributes
    ----------
    label : str
        The words that tell its heading from the other headings of its key.
    first_label : str
        The label of the key's earlier values, if this is the first one that shows that they need a label.
    is_new_run : bool
        Whether a setting or the number of a heading has changed since the key's previous value.
    """

    label: str = ""
    first_label: str = ""
    is_new_run: bool = False


@dataclass(slots=True)
class _Seen:
    """The circumstances of the latest value of a key.

    Attributes
    ----------
    n_titles, moves : int
        How many lines of text had been printed, and how often a counter had changed.
    titles : list of str
        The words of each line of text in the latest group of such lines before a value.
    shared : list of str or None
        The words that its headings have in common, once it has had two different ones.
    numbered : list
        The results of `_item_in` for that group of lines.
    """

    n_titles: int = 0
    moves: int = -1
    n_values: int = 0
    titles: list[str] = field(default_factory=list)
    settings: str = ""
    label: str = ""
    shared: list[str] | None = None
    numbered: list[list[Any]] = field(default_factory=list)


class Subjects:
    """The latest lines of text in one stream, such as ``Fitting tree``, and which values followed them."""

    def __init__(self) -> None:
        self._titles: list[str] = []
        self._n_titles = 0
        self._seen: dict[str, _Seen] = {}

    def state(self) -> dict[str, Any]:
        """Return what `restore` needs."""
        seen = {key: asdict(each) for key, each in self._seen.items()}
        titles = [title.encode("utf-8", "replace").decode() for title in self._titles]
        return {"titles": titles, "n_titles": self._n_titles, "seen": seen}

    def restore(self, state: dict[str, Any]) -> None:
        """Continue from the `state` of an earlier attempt."""
        self._titles = state["titles"]
        self._n_titles = state["n_titles"]
        self._seen = {key: _Seen(**each) for key, each in state["seen"].items()}

    def title(self, line: str) -> None:
        """Take a line that has no metrics. It is only read if a value without a counter follows."""
        self._n_titles += 1
        self._titles.append(line[:_LONGEST_TITLE])
        del self._titles[:-_MOST_TITLES]

    def judge(self, key: str, settings: str, moves: int) -> Verdict:
        """Take a value of a key, the settings in its line, and how often a counter has changed so far."""
        seen = self._seen.get(key)
        if seen is None:
            if len(self._seen) >= _MOST_KEYS:
                return Verdict()
            seen = self._seen[key] = _Seen()
        n_new = self._n_titles - seen.n_titles
        is_next_step = moves != seen.moves
        first_label = ""
        is_next_item = False
        if n_new:
            lines = self._titles[-n_new:]
            titles = [title for title in map(_title_of, lines) if title]
            if seen.shared is not None or not is_next_step:
                first_label = _relabel(seen, titles)
            seen.titles = titles or seen.titles
            settings += "".join(map(_settings_in, lines))
            numbered = [item for item in map(_item_in, lines) if item]
            is_next_item = any([title, number - 1] in seen.numbered for title, number in numbered)
            seen.numbered = [list(item) for item in numbered]
        is_other_setting = bool(settings and seen.settings) and settings != seen.settings
        is_new_run = (is_other_setting or is_next_item) and not is_next_step
        seen.settings = settings or seen.settings
        seen.n_titles = self._n_titles
        seen.moves = moves
        seen.n_values += 1
        return Verdict(seen.label, first_label, is_new_run)


def _relabel(seen: _Seen, titles: Sequence[str]) -> str:
    """Change a key's label if it has a new heading. The first time, return the label of the old heading."""
    new = [title.split() for title in titles if title not in seen.titles]
    old = [title.split() for title in seen.titles if title not in titles]
    if not new or not old:
        return ""
    alike = [(a, b) for a in old for b in new if a[0] == b[0] or a[-1] == b[-1]]
    if not alike and seen.shared is None and seen.n_values > 1:  # a remark in the middle of a loop
        return ""
    before, after = alike[-1] if alike else (old[-1], new[-1])
    first_label = ""
    if seen.shared is None:
        seen.shared = [word for word in before if word in after]
        first_label = _label_of(before, seen.shared)
    seen.label = _label_of(after, seen.shared)
    return first_label


def _label_of(words: Sequence[str], shared: Sequence[str]) -> str:
    own = [word for word in words if word not in shared] or words
    return "_".join(own[-_LABEL_WORDS:])


@lru_cache(maxsize=64)
def _title_of(line: str) -> str:
    """Return the words of a line that may be a heading, or an empty string."""
    words = _WORD.findall(line.lower())
    if len(words) > _MOST_WORDS or any(map(EVENT.fullmatch, words)):
        return ""
    return " ".join(word for word in words if word == "a" or not FILLER.fullmatch(word))


@lru_cache(maxsize=64)
def _item_in(line: str) -> tuple[str, int] | None:
    """Return the words and the number of a heading such as ``Classifier 3``, which need not count steps."""
    item = _ITEM.fullmatch(line)
    title = _title_of(line) if item else ""
    return (title, int(item[1])) if item and title else None


@lru_cache(maxsize=64)
def _settings_in(line: str) -> str:
    return "".join(f" {value}" for _, value in _SETTING.findall(line))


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
