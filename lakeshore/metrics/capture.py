"""Reads metrics and progress from what a job prints and displays."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from lakeshore.metrics.advance import Advance
from lakeshore.metrics.bars import Bar, html_bar, html_rows, keras_bar, tqdm_bar
from lakeshore.metrics.curves import Curves
from lakeshore.metrics.labels import Labels
from lakeshore.metrics.lines import LONGEST_LINE, NOTHING, Layout, Pair, read_line
from lakeshore.metrics.names import is_never_metric, key_of, split_in, with_split

_UP: Final = "\x1b[A"
"""tqdm moves the cursor up once for each bar around the one that it has drawn."""
_CONTROL: Final = re.compile(r"\x1b\[[0-9;:?]*[A-Za-z]|[\x00\x08]+")
_LARGEST_COUNT: Final = 2.0**53
_MOST_REMEMBERED: Final = 256
_MOST_DOUBTED: Final = 100
_PLATEAU_STEPS: Final = 2

_Point = tuple[float, str, float]
"""A value, an axis and a step."""


@dataclass(slots=True)
class _Stream:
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


@dataclass(slots=True)
class _Loop:
    """The successive bars of one loop, such as one bar for each epoch.

    Attributes
    ----------
    offset, done : float
        The steps of the earlier bars, and of the current one.
    first_keys : frozenset of str
        The keys of the first postfix, which get a point whenever any value changes. A later key, such as a
        validation loss, is usually set less often, so it gets a point only when it changes itself.
    shown : dict
        The text and the x value of each key's latest value.
    """

    offset: float = 0.0
    done: float = 0.0
    reached: float = 0.0
    has_values: bool = False
    first_keys: frozenset[str] = frozenset()
    shown: dict[str, tuple[str, float]] = field(default_factory=dict)


class Capture:
    """Feeds the output of one job to its curves and its progress.

    Attributes
    ----------
    advance : Advance
        The captured progress.
    """

    def __init__(self, curves: Curves) -> None:
        self._curves, self.advance = curves, Advance()
        self._labels = Labels(curves)
        self._streams: dict[str, _Stream] = {}
        self._loops: dict[tuple[int, float | None, str], _Loop] = {}
        self._doubted: dict[str, list[_Point]] = {}
        self._tables: dict[str | None, tuple[int, set[str]]] = {}  # the last row read, and its keys

    def text(self, name: str, text: str) -> None:
        """Read more of the stream with this name."""
        stream = self._streams.setdefault(name, _Stream())
        text = stream.unfinished + text
        *lines, last = text.replace("\r", "\n").split("\n")
        breaks = text[: len(text) - len(last)][-2:]
        stream.unfinished = (breaks if breaks == "\n\r" else breaks[-1:]) + last[: 2 * LONGEST_LINE]
        for line in lines:
            if line:
                self._line(stream, line)
        # A bar is not followed by a line break until its next update. Reading it twice has no effect.
        may_be_nested = stream.follows_bar and breaks == "\n\r" and _UP not in last
        line = _CONTROL.sub("", last[:LONGEST_LINE]).rstrip()
        if line.endswith("]") and not may_be_nested and (bar := tqdm_bar(line)) is not None:
            self._tqdm(bar, last.count(_UP))

    def finish(self) -> None:
        """Read the last line of each stream, even without a line break."""
        for name in self._streams:
            self.text(name, "\n")

    def _line(self, stream: _Stream, line: str) -> None:
        depth, stream.follows_bar = 0, False
        if not line.isprintable():
            depth, line = line.count(_UP), _CONTROL.sub("", line)
        if "/" in line and len(line) <= LONGEST_LINE:
            if (bar := tqdm_bar(line)) is not None:
                self._tqdm(bar, depth)
                line, stream.follows_bar = bar.rest, True
            elif (bar := keras_bar(line)) is not None:
                self._keras(stream, bar)
                return
        layout, numbers = read_line(line)
        announced, stream.next_line = stream.next_line, layout.next_line
        split, stream.split = stream.split, layout.heading or (stream.split if line[:1].isspace() else "")
        if layout is NOTHING or layout.heading or (announced == "source" and line.startswith(" ")):
            return
        if announced == "best":
            for pair in layout.pairs:
                self._add(pair._replace(key=f"best_{pair.key}"), numbers[pair.at], "", 0.0)
            return
        if split and layout.epoch < 0:
            layout = layout._replace(
                pairs=tuple(p._replace(key=with_split(split, p.key)) for p in layout.pairs)
            )
        if layout.label or self._labels.has_any:
            layout = layout._replace(pairs=self._labels.pairs_of(layout.label, layout.pairs))
        self._counted(stream, layout, numbers)

    def _counted(self, stream: _Stream, layout: Layout, numbers: Sequence[str]) -> None:
        pairs, epoch_at, epochs_at, step_at, steps_at, axis, _, _, _ = layout
        step = total = epoch = None
        if epoch_at >= 0 and (epoch := _count(numbers, epoch_at)) is not None:
            epochs = None if epochs_at < 0 else _count(numbers, epochs_at)
            if epoch.is_integer():
                self.advance.epoch(epoch, epochs, is_finished=bool(pairs) and step_at < 0)
            if epochs and not pairs and step_at < 0:
                stream.epoch, stream.last_of_epoch = epoch, None
        if step_at >= 0 and (step := _count(numbers, step_at)) is not None:
            if steps_at >= 0 and (total := _count(numbers, steps_at)) and step <= total:
                self.advance.bar(Bar(step, total))
        elif epoch is not None:
            axis, step = "epoch", epoch
        if step is None:
            for pair in pairs:
                fits = self._curves.axis_of(pair.key) in (None, stream.axis)
                self._add(pair, numbers[pair.at], stream.axis if fits else "", stream.step)
            return
        stream.axis, stream.step = axis, step
        if not self._curves.is_logged:
            self._curves.add_line(pairs, numbers, axis, step, total or 0.0)

    def _add(self, pair: Pair, text: str, axis: str, step: float, *, may_repeat: bool = False) -> None:
        """Add a value, or hold it back until there is enough evidence that its key is a metric."""
        curves, key, points = self._curves, pair.key, [(float(text), axis, step)]
        if curves.is_logged:
            return
        if key not in curves:
            if key in self._doubted:
                points = self._doubted.pop(key)[-_MOST_DOUBTED:] + points
            is_evidence = not pair.needs_decimals or not text.lstrip("+-").isdecimal()
            if not (is_evidence and (pair.is_sure or repr(points[0][0]) != repr(points[-1][0]))):
                if len(self._doubted) >= _MOST_REMEMBERED:
                    del self._doubted[next(iter(self._doubted))]
                self._doubted[key] = points
                return
        for point in points:
            curves.add(key, *point, may_repeat=may_repeat)

    def _tqdm(self, bar: Bar, depth: int) -> None:
        """Read a bar. Its postfix stays until it is set again, so only a change gives new points."""
        epoch, epochs, is_named_epochs, split, described = _read_description(bar.description)
        counts_epochs = epochs == bar.total if epochs else is_named_epochs
        if epoch is not None and not counts_epochs and not depth:
            self.advance.epoch(epoch, epochs, is_finished=False)
        if not depth:
            self.advance.bar(bar)
        values = described | _texts(*read_line(bar.postfix))
        if len(self._loops) >= _MOST_REMEMBERED:
            self._loops.clear()
        loop = self._loops.setdefault((depth, bar.total, split), _Loop())
        if bar.done < loop.done or (loop.has_values and not values and not bar.done):
            # The last steps of a bar that is erased are never drawn.
            is_complete = bar.total is not None and bar.total <= 2 * loop.reached
            loop.offset, loop.reached = loop.offset + (bar.total or 0 if is_complete else loop.reached), 0.0
        loop.done, loop.has_values = bar.done, bool(values)
        loop.reached = max(loop.reached, bar.done)
        values = {with_split(split, name) if split else name: text for name, text in values.items()}
        loop.first_keys = loop.first_keys or frozenset(values)
        changed = {key for key, text in values.items() if key not in loop.shown or loop.shown[key][0] != text}
        is_end = bar.total is not None and bar.done >= bar.total
        for key, text in values.items() if (changed or is_end) and len(loop.shown) < _MOST_REMEMBERED else ():
            place = loop.shown[key][1] if key in loop.shown else -1.0
            # In a fast loop, tqdm's count lags behind the postfix.
            step = min(max(bar.done, place - loop.offset + 1), max(bar.done, bar.total or _LARGEST_COUNT))
            gap = loop.offset + step - place  # without a change, only a plateau at the bar's end gets a point
            if key in changed or (key in loop.first_keys and gap > (0 if changed else _PLATEAU_STEPS)):
                loop.shown[key], loop.reached = (text, loop.offset + step), max(loop.reached, step)
                axis = "epoch" if counts_epochs else f"{split} step".lstrip()  # validation has its own count
                self._add(Pair(key, -1), text, axis, loop.offset + step, may_repeat=True)

    def _keras(self, stream: _Stream, bar: Bar) -> None:
        self.advance.bar(bar)
        if bar.total is None:
            return
        values, last = _texts(*read_line(bar.postfix)), stream.last_of_epoch
        is_complete = bar.done >= bar.total
        # The last line of an epoch may be drawn again with the validation metrics.
        is_extended = (
            last is not None and last[:2] == bar[:2] and bar.postfix.count(":") > last.postfix.count(":")
        )
        if stream.epoch is None:
            prefix, axis, step = "", "step", bar.done
        elif last is None or is_extended:
            prefix, axis, step = "", "epoch", stream.epoch - 1 + min(1.0, bar.done / bar.total)
            stream.last_of_epoch = bar if is_complete else None
        elif is_complete:  # `evaluate` uses the same names as `fit`
            prefix, axis, step = "eval_", "", 0.0
        else:
            return
        for key, text in values.items():
            if (key, text, step) not in stream.drawn:
                self._add(Pair(prefix + key, -1), text, axis, step, may_repeat=True)
        stream.drawn = {(key, text, step) for key, text in values.items()}

    def html(self, id: str | None, markup: str) -> None:
        """Read a display that has a progress bar, and a table with a row for each step or epoch."""
        if (bar := html_bar(markup)) is not None:
            self.advance.bar(bar)
        elif id not in self._tables:
            return
        if id is None:  # without an id, an update cannot be told from a new table
            return
        start, seen = self._tables.get(id, (0, set()))
        header, rows = html_rows(markup, start)
        axis, *keys = [key_of(name) for name in header] or [""]
        for n, row in enumerate(rows if axis in ("step", "epoch") else ()):
            seen = set() if n else seen  # the last row may get more cells later
            counter, *cells = [_only_number(cell) for cell in row] or [None]
            for key, text in zip(keys, cells, strict=False):
                step = None if counter is None else _count([counter], 0)
                if step is not None and text and key and key not in seen and not is_never_metric(key):
                    seen.add(key)
                    self._add(Pair(key, -1), text, axis, step, may_repeat=True)
        self._tables[id] = start + max(0, len(rows) - 1), seen


@lru_cache(maxsize=64)
def _read_description(text: str) -> tuple[float | None, float | None, bool, str, dict[str, str]]:
    """Return a bar's epoch and their total, whether it is named "epochs", its split, and its values."""
    layout, numbers = read_line(text)
    name, split = key_of(text), split_in(text)
    values = {} if text.startswith("Best trial") else _texts(layout, numbers)  # Optuna also logs that value
    return (
        _count(numbers, layout.epoch),
        _count(numbers, layout.epochs),
        name in ("epoch", "epochs"),
        split,
        values,
    )


def _count(numbers: Sequence[str], at: int) -> float | None:
    """Return the value of a counter, or None if it is absent or implausible."""
    if at < 0:
        return None
    count = float(numbers[at])
    return count if 0 <= count < _LARGEST_COUNT else None


def _texts(layout: Layout, numbers: Sequence[str]) -> dict[str, str]:
    return {pair.key: numbers[pair.at] for pair in layout.pairs}


def _only_number(text: str) -> str | None:
    try:
        float(text)
    except ValueError:
        return None
    return text
