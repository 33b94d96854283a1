"""Render many jobs as a table with the curves of one metric: live, as a static record, and as text."""

from __future__ import annotations

import math
import re
import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from html import escape
from itertools import zip_longest
from typing import Any, Final, NamedTuple

from lakeshore.charts.numbers import LEFT, column_texts, number
from lakeshore.charts.plot import COLOURS, DASHES, Curve, goal, main_key, plot_html
from lakeshore.metrics.numbers import as_float, is_number
from lakeshore.notebook.render.panel import PANEL, STYLE, counts_html, notes_html, state_html
from lakeshore.notebook.render.text import TEXT_BYTES, counts_text, fitted
from lakeshore.notebook.render.values import clip
from lakeshore.queues.sweep import SweepJob, columns
from lakeshore.states import TERMINAL, State
from lakeshore.text import one_line, precise_duration, timestamp
from lakeshore.wire.envelope import short_text

PAGE = 20
"""The number of rows on one page."""
COLUMNS_SHOWN = 24
"""Maximum number of argument columns, and of metric columns."""
CELL_TEXT, NOTE_TEXT = 40, 120
"""Maximum length of a table cell, and of an error message."""
METRIC = "metric "
"""Prefix of a metric column's key, since an argument may have the same name as a metric."""
RECORD_BYTES = 22_000
"""Maximum size of the static record. A larger record shows fewer rows."""
_DECIMAL: Final = re.compile(r"(?<![^(\[ -])\d+\.\d+(e[+-]\d+)?(?=[,)\]])")
_URGENCY: Final = (State.FAILED, State.RUNNING, State.SUCCEEDED, State.CANCELLED, State.QUEUED)


@dataclass(frozen=True, slots=True)
class Column:
    """A column of the table.

    Attributes
    ----------
    key : str
        The unique identifier of the column.
    title : str
        The column heading.
    value : callable
        Returns a job's value in this column, which is used for sorting.
    is_text : bool
        Whether the cells are left-aligned.
    """

    key: str
    title: str
    value: Callable[[SweepJob], Any]
    is_text: bool = False


@dataclass(slots=True)
class SweepState:
    """The displayed state of a sweep.

    Attributes
    ----------
    jobs : list of SweepJob
        The jobs that still exist, in submission order.
    notes : list of str
        Warnings, for example that the queue has no worker.
    sort : str
        The `key` of the sort column, or ``""`` if the table is unsorted.
    is_descending : bool
        Whether the highest value comes first.
    page : int
        The current page, starting at 0.
    """

    name: str | None = None
    jobs: list[SweepJob] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    sort: str = ""
    is_descending: bool = False
    page: int = 0

    def sort_by(self, key: str) -> None:
        """Sort by a column, or reverse the order if already sorted by it. Scores start out descending."""
        if key == self.sort:
            self.is_descending = not self.is_descending
        else:
            self.sort, self.is_descending = key, key.startswith(METRIC) and goal(key.removeprefix(METRIC)) > 0
        self.page = 0

    def turn(self, pages: int) -> None:
        """Move forward by this many pages, or backward if `pages` is negative."""
        self.page = max(0, min(self.page + pages, (len(self.jobs) - 1) // PAGE))


class Parts(NamedTuple):
    """The live panel, as the attributes of `lakeshore_widgets.SweepView`."""

    head: str
    plot: str
    columns: list[tuple[str, str, bool]]
    sort: tuple[str, bool]
    rows: str
    page: tuple[int, int, int]
    has_failed: bool


def live_parts(state: SweepState, now: float) -> Parts:
    """Return the live panel for the current page, without the stylesheet."""
    view, first = View(state, now), state.page * PAGE
    jobs = view.jobs[first : first + PAGE]
    # With aria-live on, a screen reader would announce an update every second.
    start, plot = f'<div class="{PANEL} lk-live"', _plot(view, jobs)
    return Parts(
        f'{start} role="status" aria-live="off">{_head(view)}</div>',
        f"{start}>{plot}</div>" if plot else "",
        [(column.key, column.title, column.is_text) for column in view.columns],
        (state.sort, state.is_descending),
        f"{start}>{_table(view, jobs, now, roles=True)}</div>",
        (first + 1, first + len(jobs), len(view.jobs)),
        view.counts[State.FAILED] > 0,
    )


def sweep_record(state: SweepState, now: float) -> str:
    """Return the static record: stylesheet, counts, curves and the table, sorted as in the panel."""
    view = View(replace(state, notes=_record_notes(state, now)), now)

    def record(share: float) -> str:
        jobs = view.jobs[: max(5, round(PAGE * share))]
        more = len(view.jobs) - len(jobs)
        rest = f"<div>and {more} more; get all with <code>%lakeshore table</code></div>" if more else ""
        return (
            f'<style>{STYLE}</style><div class="{PANEL} lk-record" role="status">{_head(view)}'
            f'{_plot(view, jobs)}<div class="lk-scroll" tabindex="0">'
            f"{_table(view, jobs, now, roles=False)}</div>{rest}</div>"
        )

    return fitted(record, RECORD_BYTES)


def sweep_text(state: SweepState, now: float) -> str:
    """Return the sweep as plain text: counts, notes, and the table."""
    view = View(replace(state, notes=_record_notes(state, now)), now)

    def text(share: float) -> str:
        jobs = view.jobs[: max(5, round(PAGE * share))]
        rows = [[clip(column.title, 40) for column in view.columns], *_texts(view, jobs, now)]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        sides = [str.ljust if column.is_text else str.rjust for column in view.columns]
        name = clip(state.name, 80) if state.name else "jobs"
        lines = [f"{name} · {counts_text(view.counts)}", *view.facts, *view.state.notes]
        for row in rows:
            cells = [side(cell, width) for side, cell, width in zip(sides, row, widths, strict=True)]
            lines.append("  ".join(["", *cells]).rstrip())
        if len(jobs) < len(view.jobs):
            lines.append(f"  and {len(view.jobs) - len(jobs)} more")
        return "\n".join(lines)

    return fitted(text, TEXT_BYTES)


class View:
    """The data needed to draw a sweep, computed once for all parts.

    Attributes
    ----------
    columns : list of Column
        The state, the arguments that differ between jobs, the metrics, the time, the id and notes.
    jobs : list of SweepJob
        The jobs in display order. Without a sort column, a single page is in submission order. With several
        pages, each page mixes failed, running and succeeded jobs (best first), and queued jobs come last.
    metric : str
        The metric that is plotted and that determines the `best` job: the sort column if that is a metric,
        otherwise the `main_key`.
    """

    def __init__(self, state: SweepState, now: float) -> None:
        self.state = state
        self.places = {job.id: place for place, job in enumerate(state.jobs)}
        counter = Counter(job.state for job in state.jobs)
        self.counts = {str(each): counter[each] for each in State}
        arguments, metrics = columns(state.jobs)
        alike = _alike(state.jobs, arguments)
        differing = {name: _argument_of(state.jobs, name) for name in arguments if name not in alike}
        names = {job.name for job in state.jobs}
        self.columns = [
            Column("state", "state", _urgency, is_text=True),
            *([Column("function", "function", lambda job: job.name, is_text=True)] if len(names) > 1 else []),
            *[_column(state.jobs, "argument ", name, value) for name, value in differing.items()][
                :COLUMNS_SHOWN
            ],
            *[_column(state.jobs, METRIC, key, _metric) for key in metrics][:COLUMNS_SHOWN],
            Column("time", "time", lambda job: job.seconds(now)),
            Column("id", "id", lambda job: job.id, is_text=True),
            Column("notes", "notes", _fraction, is_text=True),  # last, since its width changes
        ]
        self.metric, scores = self._scores(metrics)
        best = max(scores, key=scores.__getitem__) if len(scores) > 1 else None
        self.best = None if best is None else state.jobs[self.places[best]]
        self.jobs = self._sorted(scores)
        self.facts: list[str] = []
        if shared := [f"{name}={value}" for name, value in alike.items() if value]:
            self.facts.append(clip(f"all with {', '.join(shared)}", 300))
        if self.best is not None:
            call = ", ".join(f"{name}={_cell(value(name, self.best))}" for name, value in differing.items())
            newest = number(_metric(self.metric, self.best))
            self.facts.append(clip(f"best {self.metric} {newest}{' with ' if call else ''}{call}", 300))
        if errors := Counter(_error(job) for job in state.jobs if job.state == State.FAILED):
            [(error, n)] = errors.most_common(1)  # the notes column may be scrolled out of view
            self.facts.append(f"{n} failed with {error}")

    def _sorted(self, scores: dict[str, float]) -> list[SweepJob]:
        jobs = self.state.jobs
        column = next((column for column in self.columns if column.key == self.state.sort), None)
        if column is not None:
            values = [(column.value(job), job) for job in jobs]
            known = [pair for pair in values if pair[0] is not None and pair[0] == pair[0]]  # no nan
            known.sort(key=lambda pair: (isinstance(pair[0], str), pair[0]), reverse=self.state.is_descending)
            found = {job.id for _, job in known}
            return [*(job for _, job in known), *(job for job in jobs if job.id not in found)]
        if len(jobs) <= PAGE:
            return jobs
        ranked = sorted(jobs, key=lambda job: -scores.get(job.id, -math.inf) if job.state in TERMINAL else 0)
        *begun, queued = [[job for job in ranked if job.state == each] for each in _URGENCY]
        mixed = [*(job for turn in zip_longest(*begun) for job in turn if job is not None), *queued]
        pages = [mixed[start : start + PAGE] for start in range(0, len(mixed), PAGE)]
        return [job for page in pages for job in sorted(page, key=_urgency)]

    def _scores(self, metrics: list[str]) -> tuple[str, dict[str, float]]:
        """Return the main metric, and its value for each job id, signed so that higher is better."""
        sort, sign = self.state.sort.removeprefix(METRIC), 0
        if self.state.sort.startswith(METRIC) and sort in metrics:
            key, sign = sort, goal(sort) or (1 if self.state.is_descending else -1)
        else:
            key = main_key(metrics)
            sign = goal(key)
        values = {job.id: _metric(key, job) for job in self.state.jobs if sign and job.state != State.FAILED}
        return key, {id: sign * as_float(n) for id, n in values.items() if is_number(n) and math.isfinite(n)}


def _urgency(job: SweepJob) -> int:
    return _URGENCY.index(State(job.state))


def _column(
    jobs: Sequence[SweepJob], kind: str, name: str, value_of: Callable[[str, SweepJob], Any]
) -> Column:
    value = partial(value_of, name)
    return Column(f"{kind}{name}", name, value, is_text=any(isinstance(value(job), str) for job in jobs))


def _argument(name: str, job: SweepJob) -> Any:
    value = job.arguments.get(name)
    return value if value is None or is_number(value) else short_text(value)


def _argument_of(jobs: Sequence[SweepJob], name: str) -> Callable[[str, SweepJob], Any]:
    """Return `_argument`, or a variant that omits the common words if shortened values would look alike."""
    texts = {value for job in jobs if isinstance(value := _argument(name, job), str)}
    if len(set(map(_cell, texts))) == len(texts):
        return _argument
    begin = next(iter(texts))[: _shared(texts)]
    start = max(map(begin.rfind, " (,")) + 1
    rests = [text[start:] for text in texts]
    end = rests[0][len(rests[0]) - _shared([text[::-1] for text in rests]) :]
    end = end[min((at for at in map(end.find, " ),") if at >= 0), default=len(end)) :]

    def value_of(name: str, job: SweepJob) -> Any:
        value = _argument(name, job)
        return f"\u2026{value[start:].removesuffix(end)}\u2026" if isinstance(value, str) else value

    return value_of


def _shared(texts: Iterable[str]) -> int:
    """Return the length of the common prefix of the strings."""
    low, high = min(texts), max(texts)  # a prefix of both extremes is a prefix of all
    return next((n for n, (a, b) in enumerate(zip(low, high, strict=False)) if a != b), len(low))


def _metric(key: str, job: SweepJob) -> Any:
    metric = job.metrics.get(key)
    return None if metric is None else metric.value


def _fraction(job: SweepJob) -> float | None:
    return job.progress.fraction if job.progress else None


def _alike(jobs: Sequence[SweepJob], names: Iterable[str]) -> dict[str, str]:
    """Return the arguments that are the same in all jobs, as text."""
    if len(jobs) < 2:
        return {}
    found = {name: {_argument(name, job) for job in jobs} for name in names}
    return {name: _cell(next(iter(values))) for name, values in found.items() if len(values) == 1}


def _cell(value: Any) -> str:
    """Return an argument as text."""
    if value is None:
        return ""
    if type(value) is float:
        return f"{value:.4g}"
    text = one_line(short_text(value))
    if len(text) > CELL_TEXT and text.startswith(("(", "[")):  # round the numbers instead of truncating
        text = _DECIMAL.sub(lambda match: f"{float(match[0]):.4g}", text)
    # In long strings such as paths, both ends are more informative than the middle.
    return text if len(text) <= CELL_TEXT else f"{text[: CELL_TEXT // 2]}\u2026{text[1 - CELL_TEXT // 2 :]}"


def _head(view: View) -> str:
    state, counts = view.state, view.counts
    total, ended = len(state.jobs), sum(n for name, n in counts.items() if name in TERMINAL)
    head = [f'<b class="lk-name">{escape(clip(state.name, 80))}</b>'] if state.name else []
    head += [f'<span class="lk-mute">{ended} of {total} finished</span>', *counts_html(counts)]
    bar = ""
    if ended < total:
        percent = 100 * ended / total
        bar = (
            '<div class="lk-bar" role="progressbar" aria-label="finished jobs" aria-valuemin="0" '
            f'aria-valuemax="100" aria-valuenow="{percent:.0f}"><i style="width:{percent:.1f}%"></i></div>'
        )
    facts = "".join(f'<div class="lk-mute">{escape(fact)}</div>' for fact in view.facts)
    return f'<div class="lk-head">{" · ".join(head)}</div>{bar}{facts}{notes_html(state.notes)}'


def _plot(view: View, jobs: Sequence[SweepJob]) -> str:
    curves = [
        Curve(job.metrics[view.metric], *_style(view, job), is_strong=job is view.best)
        for job in jobs
        if _has_curve(view, job)
    ]
    return plot_html(view.metric, curves)


def _has_curve(view: View, job: SweepJob) -> bool:
    return view.metric in job.metrics and len(job.metrics[view.metric].points) > 1


def _style(view: View, job: SweepJob) -> tuple[str, str]:
    """Return the colour and the dash style of a job's curve."""
    place = view.places[job.id]
    return COLOURS[place % len(COLOURS)], DASHES[place // len(COLOURS) % len(DASHES)]


def _table(view: View, jobs: Sequence[SweepJob], now: float, *, roles: bool) -> str:
    """Return the table. `roles` adds ARIA roles, which are needed if a CSS grid overrides the layout."""
    table, group, row, cell, head = (
        f" role={name}" if roles else "" for name in ("table", "rowgroup", "row", "cell", "columnheader")
    )
    sides = [LEFT if column.is_text else "" for column in view.columns]
    heads = "".join(
        f"<th{head}{side}>{escape(clip(column.title, 40))}"
        for column, side in zip(view.columns, sides, strict=True)
    )
    lines, with_curves = [], any(_has_curve(view, job) for job in jobs)
    for job, texts in zip(jobs, _texts(view, jobs, now), strict=True):
        cells = [escape(text, quote=False) for text in texts]
        cells[0] = state_html(job.state)
        if with_curves:
            colour, dash = _style(view, job)
            line = f' style="border-top:3px {dash} {colour}"' if _has_curve(view, job) else ""
            cells[0] = f'<i class="lk-key"{line}></i>{cells[0]}'
        if job is view.best:
            what = f"best {escape(clip(view.metric, 40))}"
            cells[0] += f' <span role="img" aria-label="{what}" title="{what}">\u2605</span>'
        if (fraction := _fraction(job)) is not None:
            cells[-1] = f'<span class="lk-bar"><i style="width:{100 * fraction:.0f}%"></i></span>{cells[-1]}'
        cells[-2] = f'<code class="lk-id">{cells[-2]}</code>'
        row_cells = "".join(f"<td{cell}{side}>{text}" for side, text in zip(sides, cells, strict=True))
        lines.append(f"<tr{row}{' class=lk-best' if job is view.best else ''}>{row_cells}")
    return (
        f'<table{table} class="lk-jobs"><thead{group} align="right"><tr{row}>{heads}'
        f'<tbody{group} align="right">{"".join(lines)}</table>'
    )


def _texts(view: View, jobs: Sequence[SweepJob], now: float) -> list[list[str]]:
    """Return the cells of each row as text."""
    by_column = []
    for column in view.columns:
        if column.key == "state":
            texts = [job.state for job in jobs]
        elif column.key == "time":
            seconds = [job.seconds(now) for job in jobs]
            texts = ["" if each is None else precise_duration(each) for each in seconds]
        elif column.key == "notes":
            texts = [_note(job) for job in jobs]
        elif column.key.startswith(METRIC) and not column.is_text:
            texts, _ = column_texts([column.value(job) for job in jobs])
        else:
            texts = [_cell(column.value(job)) for job in jobs]
        by_column.append(texts)
    return [list(row) for row in zip(*by_column, strict=True)]


def _error(job: SweepJob) -> str:
    return one_line(((job.row or {}).get("error") or "").partition("\n")[0], NOTE_TEXT)


def _note(job: SweepJob) -> str:
    """Return a job's error or progress."""
    row = job.row or {}
    words = [f"attempt {row['attempt']}"] if row.get("attempt", 0) > 1 else []
    if job.state == State.FAILED:
        words.append(_error(job))
    elif job.progress is not None:
        fraction = job.progress.fraction
        words.append(number(job.progress.done) if fraction is None else f"{fraction:.0%}")
        words.append(one_line(job.progress.note or "", CELL_TEXT))
    return " · ".join(filter(None, words))


def _record_notes(state: SweepState, now: float) -> list[str]:
    """Return the notes, plus the commands for following the jobs if any job is unfinished."""
    row = next((job.row for job in state.jobs if job.row and job.state not in TERMINAL), None)
    if row is None:
        return state.notes
    commands = (
        f"list the jobs with `%lakeshore ls {shlex.quote(row['queue'])}`, "
        f"or follow one with `%lakeshore stream {row['id']}`"
    )
    return [*state.notes, f"as of {timestamp(now, utc=True)}; {commands}"]
