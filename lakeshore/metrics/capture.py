"""Reads metrics and progress from what a job prints and displays."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import lru_cache
from itertools import pairwise
from typing import Any, Final, NamedTuple, NotRequired, TypedDict

from lakeshore.base.caching import remember
from lakeshore.metrics.advance import Advance, Loop
from lakeshore.metrics.bars import Bar, epoch_bar, html_bar, html_rows, loop_bar
from lakeshore.metrics.curves import Curves
from lakeshore.metrics.layout import FIRST_NUMBER, NOTHING, Layout, Pair
from lakeshore.metrics.lines import LONGEST_LINE, read_line
from lakeshore.metrics.names import (
    REPEATS,
    is_never_metric,
    is_score,
    is_setting,
    key_of,
    split_in,
    with_split,
)
from lakeshore.metrics.numbers import AXES, LONGEST_KEY
from lakeshore.metrics.reports import Unplotted
from lakeshore.metrics.streams import Stream, in_table

_UP: Final = "\x1b[A"
"""tqdm moves the cursor up once for each bar around the one that it has drawn."""
_CONTROL: Final = re.compile(r"\x1b\[[0-9;:?]*[A-Za-z]|[\x00\x08]+")
_LARGEST_COUNT: Final = 2.0**53
_MOST_REMEMBERED: Final = 256
"""The limit on loops, on keys of a loop and on doubted keys, since a job may print anything."""
_MOST_DOUBTED: Final = 100
"""The number of values that are held back for a key that may not be a metric."""
_LEAST_UNNAMED: Final = 3
"""The number of lines in which an unnamed number must rise before it counts as their counter."""
_EPOCH_SUMMARY: Final = re.compile(r" - \d+s - ")
"""Matches the line for each epoch that Keras 2 prints instead of a bar."""
_Point = tuple[float, str, float]
"""A value, an axis and a step."""
_MOST_LABELS: Final = 8
_MOST_KEYS: Final = 1024
_Pairs = tuple[Pair, ...]
_MOST_RUN_LABELS: Final = 64
_MOST_RUN_KEYS: Final = 256
_MOST_BARS: Final = 4


class _Description(NamedTuple):
    """What the description of a tqdm bar says.

    Attributes
    ----------
    epoch, epochs : float or None
        The numbers in a text such as ``Epoch 3/10``.
    step : float or None
        The number in a text such as ``Round 3``.
    is_named_epochs : bool
        Whether the whole description is "epoch" or "epochs".
    values : dict
        The text of each metric, by key.
    """

    epoch: float | None
    epochs: float | None
    step: float | None
    is_named_epochs: bool
    split: str
    values: dict[str, str]


class CaptureState(TypedDict):
    """The attributes of a `Capture` as plain values. A loop is listed after the three parts of its key."""

    advance: dict[str, Any]
    labels: dict[str, list[str]] | None
    streams: dict[str, dict[str, Any]]
    loops: list[list[Any]]
    doubted: dict[str, list[list[Any]]]
    tables: dict[str, list[Any]]
    runs: NotRequired[dict[str, Any]]


class Capture:
    """Feeds the output of one job to its curves and its progress.

    Attributes
    ----------
    advance : Advance
        The captured progress.
    unplotted : Unplotted
        Why there may be no curve.
    """

    def __init__(self, curves: Curves) -> None:
        self._curves = curves
        self.advance = Advance()
        self.unplotted = Unplotted()
        self._labels = Labels(curves, self._rename)
        self._runs = Runs(curves)
        self._streams: dict[str, Stream] = {}
        self._loops: dict[tuple[int, float | None, str], Loop] = {}
        self._doubted: dict[str, list[_Point]] = {}
        self._tables: dict[str, tuple[int, set[str]]] = {}  # the last row read, and its keys

    def state(self) -> CaptureState:
        """Return what `restore` needs."""
        return CaptureState(
            advance=self.advance.state(),
            labels=self._labels.state(),
            streams={name: stream.to_stored() for name, stream in self._streams.items()},
            loops=[[*key, loop.to_stored()] for key, loop in self._loops.items()],
            doubted={key: [list(point) for point in points] for key, points in self._doubted.items()},
            tables={id: [start, list(seen)] for id, (start, seen) in self._tables.items()},
            runs=self._runs.state(),
        )

    def restore(self, state: CaptureState) -> None:
        """Continue to read the output of an earlier attempt, from where its `state` was taken."""
        self.advance.restore(state["advance"])
        self._labels.restore(state["labels"])
        self._streams = {name: Stream.from_stored(stored) for name, stored in state["streams"].items()}
        for depth, total, split, stored in state["loops"]:
            self._loops[depth, total, split] = Loop.from_stored(stored)
        for key, points in state["doubted"].items():
            self._doubted[key] = [(value, axis, step) for value, axis, step in points]
        self._tables = {id: (start, set(seen)) for id, (start, seen) in state["tables"].items()}
        if "runs" in state:  # earlier releases did not store it
            self._runs.restore(state["runs"])

    def text(self, name: str, text: str) -> None:
        """Read more of the stream with this name."""
        stream = self._streams.setdefault(name, Stream())
        text = stream.unfinished + text
        *lines, last = text.replace("\r", "\n").split("\n")
        breaks = text[: len(text) - len(last)][-2:]
        if breaks != "\n\r":  # with these two, tqdm moves down to a nested bar
            breaks = breaks[-1:]
        stream.unfinished = breaks + last[: 2 * LONGEST_LINE]
        for line in lines:
            if line:
                self._line(name, stream, line)
        # A bar is not followed by a line break until its next update. Reading it twice has no effect.
        may_be_nested = stream.follows_bar and breaks == "\n\r" and _UP not in last
        line = _CONTROL.sub("", last[:LONGEST_LINE]).rstrip()
        if line.endswith("]") and not may_be_nested:
            bar = loop_bar(line)
            if bar is not None:
                self._loop_bar(bar, last.count(_UP))

    def finish(self) -> None:
        """Read the last line of each stream, even without a line break."""
        for name in self._streams:
            self.text(name, "\n")

    def _line(self, name: str, stream: Stream, line: str) -> None:
        depth = 0
        stream.follows_bar = False
        if not line.isprintable():
            depth = line.count(_UP)
            line = _CONTROL.sub("", line)
        if "/" in line and len(line) <= LONGEST_LINE:  # every bar has a slash, and most other lines do not
            if (bar := loop_bar(line)) is not None:
                self._loop_bar(bar, depth)
                line = bar.rest
                stream.follows_bar = True
            elif (bar := epoch_bar(line)) is not None:
                self._epoch_bar(stream, bar)
                return

        if stream.epoch is not None and not stream.has_summaries and _EPOCH_SUMMARY.match(line):
            stream.has_summaries = True
            for key, _, _ in stream.drawn:
                self._curves.clear(key)

        layout, numbers = read_line(line)
        if stream.headers or layout.headers:
            layout, numbers = in_table(stream, line, layout, numbers)
        if self.unplotted.is_watching:
            self.unplotted.take(line, has_scores=any(is_score(pair.key) for pair in layout.pairs))
        announced = stream.next_line
        stream.next_line = layout.next_line
        split = stream.split
        if layout.heading:
            stream.split = layout.heading
            return
        if split and not line[:1].isspace():  # a heading applies to further lines only if they are indented
            stream.split = ""
        if layout is NOTHING:
            stream.subjects.title(line)
            return
        if layout.headers or (announced == "source" and line.startswith(" ")):
            return
        if announced == "best":
            for pair in layout.pairs:
                self._add(f"best_{pair.key}", numbers[pair.at], "", 0.0)
            return
        if split and layout.epoch < 0:  # a line with an epoch is about the training again
            pairs = tuple(pair._replace(key=with_split(split, pair.key)) for pair in layout.pairs)
            layout = layout._replace(pairs=pairs)
        if layout.epoch >= 0 or layout.step >= 0:
            self._counted(name, stream, layout, numbers)
        else:
            self._uncounted(stream, layout, numbers)
            if all(is_setting(pair.key) for pair in layout.pairs):
                stream.subjects.title(line)

    def _counted(self, name: str, stream: Stream, layout: Layout, numbers: Sequence[str]) -> None:
        """Take the counters of a line as progress, and add its values at the finest counter."""
        pairs, epoch_at, epochs_at, step_at, steps_at, axis = layout[:6]  # faster than its attributes
        step = total = epoch = None
        if epoch_at >= 0:
            epoch = _count(numbers, epoch_at)
        if epoch is not None:
            epochs = None if epochs_at < 0 else _count(numbers, epochs_at)
            if epoch.is_integer():  # Transformers prints fractions of an epoch, and has its own bar
                self.advance.epoch(epoch, epochs, is_finished=bool(pairs) and step_at < 0)
            if epochs and not pairs and step_at < 0:  # a heading, as Keras prints above its bar
                stream.epoch = epoch
                stream.last_of_epoch = None
            self._epoch(name, epoch)
        if step_at >= 0 and "." not in numbers[step_at]:  # as in "loss of the batch 0.5"
            step = _count(numbers, step_at)
        if step is not None:
            if steps_at >= 0:
                total = _count(numbers, steps_at)
            if total and step <= total:
                self.advance.bar(Bar(step, total))
            if pairs and epoch is not None:
                self._runs.epoch_of_step(name, epoch)
        elif epoch is not None:
            axis = "epoch"
            step = epoch
        else:
            self._uncounted(stream, layout, numbers)
            return
        if axis != FIRST_NUMBER:
            stream.moves += step != stream.step or axis != stream.axis
            stream.axis = axis
            stream.step = step
        if self._curves.is_logged:
            return
        label = layout.label
        if layout.settings and not label:
            label = self._runs.label(settings_label(layout.settings, numbers), epoch or 0.0, step)
        pairs = self._labels.pairs_of(label, pairs)
        if not layout.is_doubtful:
            self._curves.add_line(pairs, numbers, axis, step, total or 0.0, layout.form)
            return
        for pair in pairs:
            for point in self._evident(pair, numbers[pair.at], axis, step):
                self._curves.add_counted(pair.key, *point, total or 0.0, layout.form)

    def _epoch(self, source: str, epoch: float) -> None:
        """Take the epoch that a stream or a bar shows."""
        change = self._runs.epoch(source, epoch)
        if change in (Change.FIRST, Change.RESTART):  # what preceded a training, such as its settings
            self._doubted = {key: points for key, points in self._doubted.items() if len(points) > 1}
        if change is Change.RESTART:
            self._loops.clear()

    def _uncounted(self, stream: Stream, layout: Layout, numbers: Sequence[str]) -> None:
        """Add the values of a line without a counter, at the latest counter unless they have another axis."""
        if self._curves.is_logged:
            return
        settings = " ".join(numbers[pair.at] for pair in layout.settings)
        # The scores of "fold 1" and "fold 2" do not belong with the mean score that follows them.
        label = layout.label or "_".join(pair.key for pair in layout.settings)
        for pair in layout.pairs:
            if not (pair.is_sure or stream.axis) and is_setting(pair.key):
                continue  # a learning rate is a metric only within a training
            verdict = stream.subjects.judge(f"{label} {pair.context} {pair.key}", settings, stream.moves)
            if verdict.first_label and not label:
                self._labels.name_first(pair.key, verdict.first_label)
            for labelled in self._labels.pairs_of(label or verdict.label, (pair,)):
                if verdict.is_new_run:
                    self._curves.begin_run(labelled.key)
                    self._doubted.pop(labelled.key, None)
                fits = self._curves.axis_of(labelled.key) in (None, stream.axis)
                for point in self._evident(
                    labelled, numbers[pair.at], stream.axis if fits else "", stream.step
                ):
                    self._curves.add_uncounted(labelled.key, *point, layout.form)

    def _rename(self, key: str, new: str) -> None:
        self._curves.rename(key, new)
        if key in self._doubted:
            self._doubted[new] = self._doubted.pop(key)

    def _add(self, key: str, text: str, axis: str, step: float) -> None:
        """Add a value that is known to be a metric, such as one in a bar."""
        if self._curves.is_logged:
            return
        if axis:
            self._curves.add_shown(key, float(text), axis, step)
        else:
            self._curves.add_uncounted(key, float(text), axis, step)

    def _evident(self, pair: Pair, text: str, axis: str, step: float) -> list[_Point]:
        """Return the points to add. Values are held back until they show that their key is a metric."""
        key = pair.key
        points = [(float(text), axis, step)]
        if key in self._curves:
            return points
        if key in self._doubted:
            points = self._doubted.pop(key)[-_MOST_DOUBTED:] + points
        if _is_evidence(pair, text, points):
            return points
        if len(self._doubted) >= _MOST_REMEMBERED:
            del self._doubted[next(iter(self._doubted))]  # the key that was printed longest ago
        self._doubted[key] = points
        return []

    def _loop_bar(self, bar: Bar, depth: int) -> None:
        """Read a tqdm bar. `depth` is the number of bars around it."""
        described = _read_description(bar.description)
        split = described.split
        # In a bar "Epoch 3/10", the steps are either those ten epochs or the batches of the third one.
        counts_epochs = described.epochs == bar.total if described.epochs else described.is_named_epochs
        if not depth:
            if described.epoch is not None and not counts_epochs:
                self.advance.epoch(described.epoch, described.epochs, is_finished=False)
            self.advance.bar(bar)

        values = described.values | _texts(*read_line(bar.postfix))
        if split:
            values = {with_split(split, key): text for key, text in values.items()}
        if described.epoch is not None and not counts_epochs:
            self._epoch(f"bar {split}", described.epoch)
        if len(self._loops) >= _MOST_REMEMBERED:
            self._loops.clear()
        loop = self._loops.setdefault((depth, bar.total, split), Loop())
        if counts_epochs and bar.done < loop.done:  # another training
            loop = self._loops[depth, bar.total, split] = Loop()
        loop.advance_to(
            bar,
            has_values=bool(values),
            number=described.step if described.epoch is None else described.epoch,
        )
        axis = "epoch" if counts_epochs else f"{split} step".lstrip()  # validation has its own count
        for key, point in loop.new_points(bar, values).items():
            self._add(self._runs.key_in_bar(key, f"{depth} {bar.total}", axis), point.text, axis, point.place)

    def _epoch_bar(self, stream: Stream, bar: Bar) -> None:
        self.advance.bar(bar)
        if bar.total is None or stream.has_summaries:
            return
        is_complete = bar.done >= bar.total
        prefix = ""
        if stream.epoch is None:  # a `fit` of one epoch prints no heading
            axis = "step"
            step = bar.done
        elif stream.last_of_epoch is None or _is_extended(stream.last_of_epoch, bar):
            axis = "epoch"
            step = stream.epoch - 1 + min(1.0, bar.done / bar.total)
            stream.last_of_epoch = bar if is_complete else None
        elif is_complete:  # a bar after an epoch has ended is from `evaluate`, which uses the same names
            prefix = "eval_"
            axis = ""
            step = 0.0
        else:
            return
        values = _texts(*read_line(bar.postfix))
        for key, text in values.items():
            if (key, text, step) not in stream.drawn:
                self._add(prefix + key, text, axis, step)
        stream.drawn = {(key, text, step) for key, text in values.items()}

    def html(self, id: str | None, markup: str) -> None:
        """Read a display that has a progress bar, and a table with a row for each step or epoch."""
        bar = html_bar(markup)
        if bar is not None:
            self.advance.bar(bar)
        elif id not in self._tables:  # any other table is data, such as a DataFrame
            return
        if id is None:  # without an id, an update cannot be told from a new table
            return
        start, seen = self._tables.get(id, (0, set()))
        header, rows = html_rows(markup, start)
        axis, *keys = [key_of(name) for name in header] or [""]
        if axis in AXES:
            for n, row in enumerate(rows):
                if n:  # the first row was the last one of the previous update, and may have new cells
                    seen = set()
                self._table_row(axis, keys, row, seen)
        self._tables[id] = start + max(0, len(rows) - 1), seen

    def _table_row(self, axis: str, keys: list[str], row: list[str], seen: set[str]) -> None:
        """Add the numbers of a row that starts with a counter, except for the keys in `seen`."""
        if not row or not _is_number(row[0]):
            return
        step = _count(row, 0)
        if step is None:
            return
        for key, text in zip(keys, row[1:], strict=False):
            if key and key not in seen and _is_number(text) and not is_never_metric(key):
                seen.add(key)
                self._add(key, text, axis, step)


def _is_evidence(pair: Pair, text: str, points: list[_Point]) -> bool:
    """Return whether the values of a key, the last of which is `text`, show that the key is a metric."""
    if pair.needs_decimals and text.lstrip("+-").isdecimal():
        return False
    if pair.is_sure:
        return True
    first, axis, _ = points[0]
    if axis == FIRST_NUMBER:
        is_rising = all(before[2] < after[2] and after[2].is_integer() for before, after in pairwise(points))
        if len(points) < _LEAST_UNNAMED or not is_rising:
            return False
    last, _, _ = points[-1]
    return repr(first) != repr(last)  # as text, because nan differs from itself


def _is_extended(last: Bar, bar: Bar) -> bool:
    """Return whether Keras has drawn the last bar of an epoch again, with the validation metrics."""
    is_same_step = last.done == bar.done and last.total == bar.total
    return is_same_step and bar.postfix.count(":") > last.postfix.count(":")


@lru_cache(maxsize=64)
def _read_description(text: str) -> _Description:
    layout, numbers = read_line(text)
    return _Description(
        epoch=_count(numbers, layout.epoch),
        epochs=_count(numbers, layout.epochs),
        step=_count(numbers, layout.step),
        is_named_epochs=key_of(text) in ("epoch", "epochs"),
        split=split_in(text),
        values={} if text.startswith("Best trial") else _texts(layout, numbers),  # Optuna also logs it
    )


def _count(numbers: Sequence[str], at: int) -> float | None:
    """Return the value of a counter, or None if it is absent or implausible."""
    if at < 0:
        return None
    count = float(numbers[at])
    return count if 0 <= count < _LARGEST_COUNT else None


def _texts(layout: Layout, numbers: Sequence[str]) -> dict[str, str]:
    return {pair.key: numbers[pair.at] for pair in layout.pairs}


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True


class Labels:
    """The labels that each key has had. A label becomes a part of a key only once there is a second one.

    A label is either words, which give a key such as ``cnn_loss``, or settings, which give ``loss (lr=0.1)``.
    """

    def __init__(self, curves: Curves, rename: Callable[[str, str], None]) -> None:
        self._curves = curves
        self._rename = rename
        self._labels: dict[str, list[str]] = {}
        self._known: dict[tuple[str, _Pairs], _Pairs] = {}  # results of `pairs_of` that are still valid

    def state(self) -> dict[str, list[str]]:
        """Return the labels of each key."""
        return {key: list(labels) for key, labels in self._labels.items()}

    def restore(self, state: dict[str, list[str]] | None) -> None:
        """Continue from the `state` of an earlier attempt. Earlier releases stored None for no labels."""
        self._labels = state or {}

    def pairs_of(self, label: str, pairs: _Pairs) -> _Pairs:
        """Return the pairs of a line with their final keys. A key that has too many labels is left out."""
        known = self._known.get((label, pairs))
        if known is not None:
            return known
        labelled = []
        for pair in pairs:
            key = self._key_of("_".join(filter(None, (label, pair.context))), pair.key)
            if key == pair.key:  # the usual case, which needs no copy
                labelled.append(pair)
            elif key:
                labelled.append(pair._replace(key=key))
        return remember(self._known, (label, pairs), tuple(labelled), most=_MOST_KEYS)

    def name_first(self, key: str, label: str) -> None:
        """Give a label to the values of a key that has had none so far."""
        if self._labels.get(key, [""]) == [""]:
            self._labels[key] = [label]
            self._known.clear()

    def _key_of(self, label: str, key: str) -> str:
        labels = self._labels.get(key)
        if labels is None:
            if len(self._labels) >= _MOST_KEYS:
                return key
            # A curve may be from lines without a label, or from the attempt that saved a checkpoint.
            is_known = key in self._curves or (label and _joined(label, key) in self._curves)
            labels = self._labels[key] = [""] if is_known else [label]
        if label not in labels:
            if len(labels) >= _MOST_LABELS:
                return ""
            if len(labels) == 1:  # the curve of the first label has had the plain key until now
                self._rename(key, _joined(labels[0], key))
            labels.append(label)
            self._known.clear()
        return key if len(labels) == 1 else _joined(label, key)


def settings_label(settings: Sequence[Pair], numbers: Sequence[str]) -> str:
    """Return a label such as ``lr=0.1``. Repeats such as folds get none, so they share their keys."""
    return ", ".join(f"{pair.key}={numbers[pair.at]}" for pair in settings if pair.key not in REPEATS)


def _joined(label: str, key: str) -> str:
    label = label[: LONGEST_KEY // 2]
    if "=" in label:
        return f"{key[: LONGEST_KEY // 2 - 3]} ({label})"
    return f"{label}_{key}"[:LONGEST_KEY] if label else key


class Change(Enum):
    """Whether an epoch begins the first training, a later one, or neither."""

    FIRST = auto()
    OTHER = auto()
    RESTART = auto()


class Runs:
    """Passes the changes of the epoch to the curves, and decides which settings name a run."""

    def __init__(self, curves: Curves) -> None:
        self._curves = curves
        self._epochs: dict[str, list[float]] = {}  # the lowest and the latest of each source
        self._trained = 0.0  # the epoch of the latest line that also had a step and values
        self._labels: list[str] = []
        self._place = [0.0, 0.0]  # the epoch and the step of the latest line with settings
        self._is_scheduled = False
        self._bars: dict[str, list[str]] = {}  # the kinds of bar that have shown each key

    def state(self) -> dict[str, Any]:
        """Return what `restore` needs."""
        return {
            "epochs": dict(self._epochs),
            "trained": self._trained,
            "labels": list(self._labels),
            "place": self._place,
            "is_scheduled": self._is_scheduled,
            "bars": {key: list(kinds) for key, kinds in self._bars.items()},
            "breaks": dict(self._curves.breaks),
            "long_counters": sorted(self._curves.long_counters),
            "forms": self._curves.forms.state(),
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Continue from the `state` of an earlier attempt."""
        self._epochs = state["epochs"]
        self._trained = state["trained"]
        self._labels = state["labels"]
        self._place = state["place"]
        self._is_scheduled = state["is_scheduled"]
        self._bars = state["bars"]
        self._curves.breaks = state["breaks"]
        self._curves.long_counters = set(state["long_counters"])
        self._curves.forms.restore(state["forms"])

    def epoch(self, source: str, epoch: float) -> Change:
        """Take an epoch. Streams and bars are separate sources, because they may count differently."""
        known = self._epochs.get(source)
        if known is not None and epoch == known[1]:
            return Change.OTHER
        lowest = epoch if known is None else min(epoch, known[0])
        self._epochs[source] = [lowest, epoch]
        if known is not None and epoch == lowest:  # other earlier epochs are mentioned in passing
            self._curves.begin_run()
            return Change.RESTART
        self._curves.begin_epoch()
        return Change.FIRST if known is None else Change.OTHER

    def epoch_of_step(self, source: str, epoch: float) -> None:
        """Take the epoch of a line with a step and values. If it goes back, it is not said in passing."""
        if epoch < self._trained and epoch != self._epochs[source][0]:  # `epoch` handles the lowest one
            self._curves.begin_run()
        self._trained = epoch

    def key_in_bar(self, key: str, kind: str, axis: str) -> str:
        """Return the key of a bar's value. Bars of different lengths may be about different data."""
        if len(self._bars) >= _MOST_RUN_KEYS:
            return key
        kinds = self._bars.setdefault(f"{axis} {key}", [])
        if kind not in kinds and len(kinds) < _MOST_BARS:
            kinds.append(kind)
        number = kinds.index(kind) + 1 if kind in kinds else _MOST_BARS
        return key if number == 1 else f"{key} (bar={number})"

    def label(self, settings: str, epoch: float, step: float) -> str:
        """Return the settings of a line if they name its run. Those that change during a run do not."""
        place = [epoch, step]
        if settings not in self._labels and len(self._labels) < _MOST_RUN_LABELS:
            self._is_scheduled |= len(self._labels) == 1 and place > self._place
            self._labels.append(settings)
        self._place = place
        return self._labels[0] if self._is_scheduled else settings
