"""The curves of a running job, and the points that have yet to be written."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final, NamedTuple

from lakeshore.metrics.forms import CHECKED_COUNTS, Forms, alternates
from lakeshore.metrics.layout import Pair
from lakeshore.metrics.numbers import (
    EXACT_POINTS,
    MAX_METRICS,
    MAX_POINTS,
    Group,
    Metric,
    Points,
    as_float,
    is_number,
    thinned,
)
from lakeshore.metrics.reports import OUTLINE_POINTS, Piece, piece

KEPT_POINTS: Final = 3 * EXACT_POINTS
"""The room for the written points of a curve. They are all kept, because a curve may be written again."""
_SAMPLE_POINTS: Final = 2 * MAX_POINTS
"""The density of the points after `EXACT_POINTS`. Each doubling of the curve adds about 1,400."""
_MOST_WAITING: Final = EXACT_POINTS + 16_384
"""The number of unwritten points of a curve at which they are downsampled, to bound the memory."""
_PIECE_POINTS: Final = 16_384
"""The maximum number of points in a piece, which must fit into one frame."""
_MOST_REPEATS: Final = 3
"""A counter that is the same for this many first values is not the axis of their curve."""
_LEAST_LOOP: Final = 2
_MOST_CONCURRENT: Final = 16
_NEW_EPOCH, _NEW_RUN = "epoch", "run"


@dataclass(slots=True)
class _Curve:
    """One curve.

    Attributes
    ----------
    written : Metric
        The points that are no longer in `waiting`, as a reader has them.
    waiting : list of float
        x and y of each new point. It is one list, so that a cancellation cannot leave half of a point.
    groups : mapping of int to Group
        The groups of the waiting points, if those have been downsampled.
    place, value, count
        The latest point, and the number of points so far, including those that downsampling has dropped.
    step, gap, offset : float
        The counter's latest value, its latest increase, and what is added to it to get x. Without an axis,
        the offset is added to the number of points instead.
    is_whole : bool
        Whether the next piece must replace the reader's curve.
    is_exact : bool
        Whether the values come from a call instead of from printed text.
    """

    written: Metric
    waiting: list[float] = field(default_factory=list)
    groups: Mapping[int, Group] = field(default_factory=dict)
    place: float = 0.0
    value: float = 0.0
    count: int = 0
    step: float = 0.0
    gap: float = 1.0
    offset: float = 0.0
    is_whole: bool = True
    is_exact: bool = False

    def __post_init__(self) -> None:
        self.written.limit = KEPT_POINTS

    def put(self, place: float, value: float) -> None:
        self.waiting += (place, value)
        self.place = place
        self.value = value
        self.count += 1
        if len(self.waiting) > 2 * _MOST_WAITING:
            places, values, groups = self.new_points()
            waiting = [each for point in zip(places, values, strict=True) for each in point]
            self.waiting, self.groups = waiting, groups

    def new_points(self) -> Points:
        """Return the waiting points. Those after `EXACT_POINTS` are downsampled."""
        n_written = self.written.index + 1
        n_exact = max(0, EXACT_POINTS - n_written)
        places, points = self.waiting[::2], self.waiting[1::2]
        share = (self.count - n_written - n_exact) / self.count
        most = max(5, round(_SAMPLE_POINTS * share))
        later = thinned(Points(places, points, self.groups).part(n_exact, len(points)), most)
        places[n_exact:] = later.places
        points[n_exact:] = later.values
        return Points(places, points, later.groups_after(n_exact))

    def is_at(self, axis: str, step: float) -> bool:
        return self.step == step and self.written.axis == axis

    def drop_latest(self) -> None:
        """Remove the latest point, before another one is put in its place."""
        self.count -= 1
        if self.waiting:
            del self.waiting[-2:]
        else:
            del self.written.places[-1:], self.written.points[-1:]
            self.written.groups.pop(len(self.written.points), None)
            self.written.index -= 1
            self.is_whole = True

    def is_mixed(self) -> bool:
        """Return whether the values take turns, although they do not each have a step of their own."""
        places = [*self.written.places, *self.waiting[::2]]
        has_own_steps = self.written.axis and all(before != after for before, after in pairwise(places))
        return not has_own_steps and alternates([*self.written.points, *self.waiting[1::2]])

    def next_epoch(self, step: float, period: float) -> None:
        """Continue to the right of the curve, because its counter has gone back to `step` in a new epoch."""
        if period and period >= self.step:  # the last steps of the period may not have been printed
            self.offset += period
        elif step:
            self.offset += self.step
        else:  # step 0 would be on top of the previous point
            self.offset += self.step + self.gap


class _Position(NamedTuple):
    """The fields of a `_Curve` at a checkpoint. They are stored as a list of numbers, in this order."""

    place: float
    value: float
    n_points: float
    step: float
    gap: float
    offset: float
    is_exact: float


class Curves:
    """Gives each new value its x value, and encodes what a reader has yet to see.

    Attributes
    ----------
    is_logged : bool
        Whether the job has called `run.log`.
    has_news : bool
        Whether `take_pieces` would return anything.
    renamed : set of str
        The former keys of curves, which a reader must drop.
    breaks : dict of str to str
        For each curve, whether an epoch or a run has begun since its latest value.
    long_counters : set of str
        The curves whose counter has gone on from one epoch to the next. If it goes back, a run has begun.
    forms : Forms
        Which lines the printed values have come from.
    """

    def __init__(self) -> None:
        self._curves: dict[str, _Curve] = {}
        self.renamed: set[str] = set()
        self.breaks: dict[str, str] = {}
        self.long_counters: set[str] = set()
        self.forms = Forms()
        self.is_logged = self.has_news = False

    def __len__(self) -> int:
        return len(self._curves)

    def __contains__(self, key: str) -> bool:
        return key in self._curves

    @property
    def has_line(self) -> bool:
        """Whether any curve has more than one point."""
        return any(curve.count > 1 for curve in self._curves.values())

    def begin_epoch(self) -> None:
        """Note that the next epoch has begun, in which a counter of steps may start again."""
        self.breaks = dict.fromkeys(self._curves, _NEW_EPOCH) | self.breaks

    def begin_run(self, key: str | None = None) -> None:
        """Note that the next values of one curve, or of all, come from another training."""
        self.breaks |= dict.fromkeys(self._curves.keys() & {key} if key else self._curves, _NEW_RUN)

    def log(self, key: str, value: float, axis: str, step: float) -> None:
        """Add a value of `run.log`, at exactly its step. The first one discards the captured curves."""
        if not self.is_logged:
            self.is_logged = True
            self._curves = {}
        curve = self._curves.get(key)
        if curve is not None and axis and not curve.written.axis:
            curve.written.axis = axis
            curve.is_whole = True
        curve = self._curve(key, axis)
        if curve is None:
            return
        if axis:
            curve.put(step, value)
        elif curve.written.axis:  # a value without a step belongs to the curve's latest step
            curve.put(float(curve.place), value)
        else:
            curve.put(float(curve.count), value)

    def add_exact(self, key: str, value: float, axis: str, step: float) -> None:
        """Add a value that a library computed. It replaces the curve that was read from printed text."""
        curve = self._curves.get(key)
        if curve is None or not curve.is_exact:
            self._curves.pop(key, None)
            curve = self._curve(key, axis)
        if curve is not None:
            curve.is_exact = False  # `add` leaves an exact curve alone
            self.add(key, value, axis, step, may_repeat=True)
            curve.is_exact = True

    def add_line(
        self, pairs: Iterable[Pair], numbers: Sequence[str], axis: str, step: float, period: float, form: str
    ) -> None:
        """Add the values of a line with a counter. This is `add_counted` with a shortcut."""
        curves = self._curves
        breaks = self.breaks
        forms = self.forms.latest
        for key, at, _, _, _ in pairs:
            curve = curves.get(key)
            is_usual = (
                curve is not None and step > curve.step and key not in breaks and forms.get(key) == form
            )
            if curve is None or not is_usual or curve.is_exact or curve.written.axis != axis:
                self.add_counted(key, float(numbers[at]), axis, step, period, form)
            else:
                curve.gap = step - curve.step
                curve.step = step
                self.has_news = True
                curve.put(step + curve.offset, float(numbers[at]))

    def add_counted(self, key: str, value: float, axis: str, step: float, period: float, form: str) -> None:
        """Add a value of a line with a counter."""
        key = self._key_in_form(key, value, axis, step, form)
        if not key:
            return
        curve = self._curves.get(key)
        is_long = curve is not None and curve.count >= _MOST_REPEATS
        if curve is not None and is_long and curve.is_at(axis, step) and self._is_next_epoch(key, axis):
            curve.next_epoch(step, period)  # the previous epoch has printed only this step
        self.add(key, value, axis, step, period=period, may_repeat=not step.is_integer())
        self._check_levels(key)

    def add_shown(self, key: str, value: float, axis: str, step: float) -> None:
        """Add a value of a bar or a display. Bars that all end at the same step give no curve."""
        curve = self._curves.get(key)
        if curve is not None and curve.count == 1 and curve.is_at(axis, step):
            self.clear(key)
        self.add(key, value, axis, step, may_repeat=True)

    def add_uncounted(self, key: str, value: float, axis: str, step: float, form: str = "") -> None:
        """Add a value that has no counter of its own, at the counter that was printed last, if any."""
        key = self._key_in_form(key, value, axis, step, form)
        if not key:
            return
        curve = self._curves.get(key)
        if curve is not None and not curve.is_exact and self.breaks.get(key) == _NEW_RUN:
            if curve.count == 1:  # the results of different runs do not form a curve
                self.clear(key)
            elif not curve.written.axis:
                curve.offset = -curve.count
        self.add(key, value, axis, step)
        self._check_levels(key)

    def _key_in_form(self, key: str, value: float, axis: str, step: float, form: str) -> str:
        """Return the key of the curve for a value in a line of some form, or nothing for a repetition."""
        is_other_form = self.forms.latest.get(key) != form
        if not form or not (axis or is_other_form):
            return key
        curve = self._curves.get(key)
        if curve is not None and axis and curve.written.axis not in ("", axis):
            return self._key_in_form(f"{axis}_{key}", value, axis, step, form)
        if curve is None or curve.is_exact:
            return self.forms.key_of(key, form, is_step_taken=False)
        is_counted = bool(axis and curve.written.axis)
        is_same_step = step == curve.step and key not in self.breaks
        is_step_taken = is_same_step or not is_counted
        if not (is_other_form or is_step_taken):
            return key
        is_repeated = is_step_taken and value == curve.value
        if is_repeated and (is_counted or is_other_form):
            return ""
        own_key = self.forms.key_of(key, form, is_step_taken=is_step_taken)
        rival = self._curves.get(own_key)
        if curve.count == 1 and rival is not None and rival.count >= _LEAST_LOOP:
            del self._curves[key]  # a single value before a loop must not pass for the result
            self.rename(own_key, key)
            self.forms.promote(key, form)
            return key
        return own_key

    def _check_levels(self, key: str) -> None:
        """Keep only the latest value of a curve that has turned out to be a mixture of several."""
        curve = self._curves.get(key)
        if curve is None or curve.is_exact:
            return
        if key in self.forms.mixed or (curve.count in CHECKED_COUNTS and curve.is_mixed()):
            self.forms.mixed.add(key)
            self.forms.latest.pop(key, None)  # so that `add_line` does not take its shortcut
            self.clear(key)
            self._curves[key].put(curve.place, curve.value)

    def add(
        self, key: str, value: float, axis: str, step: float, *, period: float = 0, may_repeat: bool = False
    ) -> None:
        """Add a printed value. If another training has begun, x goes back, which begins a new line.

        Parameters
        ----------
        period : float
            The counter's total, if it is known.
        may_repeat : bool
            Whether to keep an axis whose first values are all the same.
        """
        curve = self._curves.get(key)
        if curve is not None and curve.is_exact:
            return
        if curve is None or curve.written.axis != axis:
            curve = self._curve(key, axis)
        if curve is None:
            return
        self.has_news = True
        key = curve.written.key
        is_next_epoch = self._is_next_epoch(key, axis)
        since = self.breaks.pop(key, "")
        if not axis or (axis == "trial" and _is_overtaken(step, curve)):
            step = curve.step
        is_back = step < curve.step and curve.count > 0
        if is_back and not is_next_epoch and since != _NEW_RUN:
            self.begin_run()
            del self.breaks[key]
        if not curve.written.axis:
            if is_back and not is_next_epoch:
                curve.offset = -curve.count
            curve.step = step
            curve.put(float(curve.count + curve.offset), value)
            return
        if is_back and is_next_epoch:
            curve.next_epoch(step, period)
        elif is_back or (since == _NEW_RUN and step == curve.step):
            curve.offset = 0.0
            if curve.count and step == curve.place and not may_repeat:  # only a lower x begins a new line
                curve.drop_latest()
        elif step > curve.step:
            curve.gap = step - curve.step
            if since == _NEW_EPOCH and not curve.offset:
                self.long_counters.add(key)
        curve.step = step
        curve.put(step + curve.offset, value)
        is_telling = curve.count == _MOST_REPEATS or (curve.count == 2 and since == _NEW_EPOCH)
        if is_telling and not may_repeat and axis != "trial":
            self._renumber_if_stuck(curve)

    def _is_next_epoch(self, key: str, axis: str) -> bool:
        """Return whether an epoch has begun since a curve's latest value, and its counter starts again."""
        return self.breaks.get(key) == _NEW_EPOCH and axis != "epoch" and key not in self.long_counters

    def clear(self, key: str) -> None:
        """Make the next value of a printed curve replace its points."""
        curve = self._curves.get(key)
        if curve is not None and not curve.is_exact:
            self._curves[key] = _Curve(Metric(key, axis=curve.written.axis))

    def rename(self, key: str, new: str) -> None:
        """Give a printed curve another key, if it exists."""
        curve = self._curves.get(key)
        if curve is None or curve.is_exact or new in self._curves:
            return
        self._curves[new] = self._curves.pop(key)
        curve.written.key = new
        curve.is_whole = True
        self.has_news = True
        self.renamed.add(key)
        self.forms.rename(key, new)
        if key in self.breaks:
            self.breaks[new] = self.breaks.pop(key)

    def axis_of(self, key: str) -> str | None:
        """Return the axis of a curve, or None if there is no such curve."""
        curve = self._curves.get(key)
        return None if curve is None else curve.written.axis

    def _curve(self, key: str, axis: str) -> _Curve | None:
        """Return the curve for a new value. Values of one key on two different axes get two curves."""
        curve = self._curves.get(key)
        if curve is None and len(self._curves) < MAX_METRICS:
            curve = self._curves[key] = _Curve(Metric(key, axis=axis))
            self.renamed.discard(key)
        elif curve is not None and axis and curve.written.axis not in ("", axis):
            return self._curve(f"{axis}_{key}", axis)
        self.has_news |= curve is not None
        return curve

    def _renumber_if_stuck(self, curve: _Curve) -> None:
        """Count the values instead if their counter does not move, like an epoch printed for each batch."""
        metric = curve.written
        if len({*metric.places, *curve.waiting[::2]}) == 1:
            values = [*metric.points, *curve.waiting[1::2]]
            curve = self._curves[metric.key] = _Curve(Metric(metric.key), step=curve.step, gap=curve.gap)
            for value in values:
                curve.put(float(curve.count), value)

    def take_pieces(self) -> list[Piece]:
        """Return the new points of each curve, and consider them written."""
        pieces = []
        for key, curve in self._curves.items():
            metric = curve.written
            points = Points((), (), {})
            if curve.waiting:
                points = curve.new_points()
                metric.extend(points)
            metric.index = curve.count - 1
            curve.waiting, curve.groups = [], {}
            if curve.is_whole:
                points = metric.curve
            for start in range(0, len(points.values), _PIECE_POINTS):
                part = points.part(start, start + _PIECE_POINTS)
                pieces.append(piece(key, metric.axis, part, is_whole=curve.is_whole))
                curve.is_whole = False
        self.has_news = False
        return pieces

    def outline(self) -> list[Piece]:
        """Return a coarse piece for each whole curve, as of the last `take_pieces`."""
        pieces = []
        for curve in self._curves.values():
            if curve.count:
                metric = curve.written
                points = thinned(metric.curve, OUTLINE_POINTS)
                pieces.append(piece(metric.key, metric.axis, points, is_whole=True))
        return pieces

    def latest(self) -> list[list[Any]]:
        """Return the key, axis, x and value of each curve's latest point."""
        return [[key, c.written.axis, c.place, c.value] for key, c in self._curves.items() if c.count]

    def positions(self) -> dict[str, list[float]]:
        """Return what `restore` needs to continue each curve from its latest point."""
        return {
            key: list(_Position(c.place, c.value, c.count, c.step, c.gap, c.offset, int(c.is_exact)))
            for key, c in self._curves.items()
        }

    def restore(
        self, metrics: Mapping[str, Metric], positions: Mapping[str, Any], *, is_logged: bool
    ) -> None:
        """Continue the curves of an earlier attempt, without the points that came after `positions`."""
        if self.is_logged and not is_logged:
            return
        restored = {}
        for key, metric in metrics.items():
            stored = positions.get(key)
            if type(stored) is list and len(stored) == len(_Position._fields) and all(map(is_number, stored)):
                restored[key] = _curve_at(key, metric, _Position(*stored))
        if is_logged == self.is_logged:  # keep the curves that this attempt has begun before it resumed
            for key, curve in self._curves.items():
                restored.setdefault(key, curve)
        self._curves = restored
        self.is_logged = is_logged
        self.has_news = True


def _is_overtaken(trial: float, curve: _Curve) -> bool:
    """Return whether a trial has finished late, as concurrent ones do, instead of beginning another study."""
    if trial >= curve.step:
        return False
    firsts = curve.written.places or curve.waiting
    is_first_again = trial == 0 and firsts[:1] == [0]
    is_far_back = 4 * trial < curve.step and curve.step - trial > _MOST_CONCURRENT
    return not (is_first_again or is_far_back)


def _curve_at(key: str, metric: Metric, position: _Position) -> _Curve:
    """Return a curve with the points of `metric` up to a position."""
    points = list(zip(metric.places, metric.points, strict=True))
    n = len(points)
    if (position.place, position.value) in points:  # a later run may have added points with lower places
        n -= points[::-1].index((position.place, position.value))
    while n and metric.places[n - 1] > position.place:
        n -= 1
    kept = Metric(key, points=metric.points[:n], places=metric.places[:n], axis=metric.axis)
    kept.groups.update(metric.curve.part(0, n).groups)
    if not n or kept.places[-1] < position.place:  # downsampling has dropped it
        kept.add(position.value, position.place)
    kept.index = int(position.n_points) - 1
    return _Curve(
        kept,
        place=as_float(position.place),
        value=position.value,
        count=int(position.n_points),
        step=position.step,
        gap=position.gap,
        offset=position.offset,
        is_exact=bool(position.is_exact),
    )
