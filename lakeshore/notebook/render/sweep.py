"""Render many jobs as a table with their curves: live, as a static record, and as text."""

from __future__ import annotations

import math
import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from html import escape
from itertools import zip_longest
from typing import Any, Final, NamedTuple

from lakeshore.charts.columns import argument_columns, differing
from lakeshore.charts.lines import STYLES, Curve
from lakeshore.charts.names import goal, main_key, quantity, ranked
from lakeshore.charts.numbers import CELL_TEXT, cell_text, column_texts, number
from lakeshore.charts.picture import key_html
from lakeshore.charts.plot import has_curve, plot_html
from lakeshore.metrics.numbers import as_float, is_number
from lakeshore.notebook.render.fields import LEFT
from lakeshore.notebook.render.panel import PANEL, STYLE, counts_html, notes_html, state_html
from lakeshore.notebook.render.text import TEXT_BYTES, counts_text, fitted
from lakeshore.notebook.render.values import clip
from lakeshore.operations.sweep import SweepJob, columns
from lakeshore.states import TERMINAL, State
from lakeshore.text import one_line, precise_duration, size, timestamp
from lakeshore.wire.envelope import short_text

PAGE = STYLES
"""The number of rows on one page, each of which has its own line style."""
COLUMNS_SHOWN = 24
"""Maximum number of argument columns, and of metric columns."""
NOTE_TEXT = 160
"""Maximum length of an error message."""
PLOTS = 2
METRIC = "metric "
"""Prefix of a metric column's key, since an argument may have the same name as a metric."""
RECORD_BYTES = 32_000
"""Maximum size of the static record. A larger record shows fewer rows."""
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
    chosen : str
        The metric that the user last chose or sorted by, or ``""``.
    """

    name: str | None = None
    jobs: list[SweepJob] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    sort: str = ""
    is_descending: bool = False
    page: int = 0
    chosen: str = ""
    _arguments: dict[str, dict[str, Any]] = field(default_factory=dict)

    def arguments_of(self, job: SweepJob) -> dict[str, Any]:
        """Return a job's arguments by column, as numbers and strings. They are computed only once."""
        if job.id not in self._arguments:
            self._arguments[job.id] = {
                name: value if value is None or is_number(value) else short_text(value)
                for name, value in argument_columns(job.arguments).items()
            }
        return self._arguments[job.id]

    def sort_by(self, key: str) -> None:
        """Sort by a column, or reverse the order if already sorted by it. Scores start out descending."""
        if key == self.sort:
            self.is_descending = not self.is_descending
        else:
            self.sort, self.is_descending = key, key.startswith(METRIC) and goal(key.removeprefix(METRIC)) > 0
        self.page = 0
        if key.startswith(METRIC):
            self.chosen = key.removeprefix(METRIC)

    def turn(self, pages: int) -> None:
        """Move forward by this many pages, or backward if `pages` is negative."""
        self.page = max(0, min(self.page + pages, (len(self.jobs) - 1) // PAGE))


class Parts(NamedTuple):
    """The live panel, as the attributes of `lakeshore_widgets.SweepView`."""

    head: str
    plot: str
    choices: tuple[list[tuple[str, str]], str]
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
    start, plot = f'<div class="{PANEL} lk-live"', _plot(view, jobs, view.plotted)
    return Parts(
        f'{start} role="status" aria-live="off">{_head(view)}</div>',
        f"{start}>{plot}</div>" if plot else "",
        ([(clip(key, 60), key) for key in view.curves], view.plotted[0])
        if len(view.curves) > 1
        else ([], ""),
        [(column.key, column.title, column.is_text) for column in view.columns],
        (state.sort, state.is_descending),
        f"{start}>{_table(view, jobs, now, roles=True)}</div>",
        (first + 1, first + len(jobs), len(view.jobs)),
        view.counts[State.FAILED] > 0,
    )


def sweep_record(state: SweepState, now: float) -> str:
    """Return the static record: stylesheet, counts, one plot and the table, sorted as in the panel."""
    view = View(replace(state, notes=_record_notes(state, now)), now)

    def record(share: float) -> str:
        jobs = view.jobs[: max(5, round(PAGE * share))]
        more = len(view.jobs) - len(jobs)
        rest = f"<div>and {more} more; get all with <code>%lakeshore table</code></div>" if more else ""
        return (
            f'<style>{STYLE}</style><div class="{PANEL} lk-record" role="status">{_head(view)}'
            f'{_plot(view, jobs, view.plotted[:1])}<div class="lk-scroll" tabindex="0">'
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
        The state, the arguments that differ between jobs, the metrics, the time, the memory, notes and the
        id.
    jobs : list of SweepJob
        The jobs in display order. Without a sort column, a single page is in submission order. With several
        pages, each page mixes failed, running and succeeded jobs (best first), and queued jobs come last.
    metric : str
        The metric that determines the `best` job: the chosen one, or otherwise the `main_key`.
    curves, plotted : list of str
        The metrics that have curves, and those of them that are plotted, starting with `metric`.
    """

    def __init__(self, state: SweepState, now: float) -> None:
        self.state = state
        self.places = {job.id: place for place, job in enumerate(state.jobs)}
        counter = Counter(job.state for job in state.jobs)
        self.counts = {str(each): counter[each] for each in State}
        _, metrics = columns(state.jobs)
        arguments, alike = differing([state.arguments_of(job) for job in state.jobs])
        self._arguments = {name: _argument_of(state, name) for name in arguments[:COLUMNS_SHOWN]}
        names = {job.name for job in state.jobs}
        self.columns = [
            Column("state", "state", _urgency, is_text=True),
            *([Column("function", "function", lambda job: job.name, is_text=True)] if len(names) > 1 else []),
            *[_column(state.jobs, "argument ", name, value) for name, value in self._arguments.items()],
            *[_column(state.jobs, METRIC, key, _metric) for key in metrics[:COLUMNS_SHOWN]],
            Column("time", "time", lambda job: job.seconds(now)),
            *([Column("memory", "peak memory", _peak)] if any(map(_peak, state.jobs)) else []),
            Column("notes", "notes", _fraction, is_text=True),
            Column("id", "id", lambda job: job.id, is_text=True),
        ]
        self.metric, scores = self._scores(metrics)
        best = max(scores, key=scores.__getitem__) if len(scores) > 1 else None
        self.best = None if best is None else state.jobs[self.places[best]]
        self.jobs = self._sorted(scores)
        self.curves = [key for key in ranked(metrics) if any(_has_curve(key, job) for job in state.jobs)]
        self.plotted = _plotted(self.curves, self.metric)
        self.facts: list[str] = []
        if shared := [f"{name}={text}" for name, value in alike.items() if (text := cell_text(value))]:
            self.facts.append(clip(f"all with {', '.join(shared)}", 300))
        if self.best is not None:
            call = self.call(self.best)
            newest = number(_metric(self.metric, self.best))
            self.facts.append(clip(f"best {self.metric} {newest}{' with ' if call else ''}{call}", 300))
        if errors := Counter(_error(job) for job in state.jobs if job.state == State.FAILED):
            [(error, n)] = errors.most_common(1)  # the notes column may be scrolled out of view
            self.facts.append(f"{n} failed with {error}")

    def call(self, job: SweepJob, *, is_brief: bool = False) -> str:
        """Return the arguments that distinguish a job. `is_brief` shortens ``config.lr`` to ``lr``."""
        texts = {name: cell_text(value(name, job)) for name, value in self._arguments.items()}
        brief = {name.rpartition(".")[2]: text for name, text in texts.items()}
        texts = brief if is_brief and len(brief) == len(texts) else texts
        return ", ".join(f"{name}={text}" for name, text in texts.items() if text)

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
        by_score = sorted(
            jobs, key=lambda job: -scores.get(job.id, -math.inf) if job.state in TERMINAL else 0
        )
        *begun, queued = [[job for job in by_score if job.state == each] for each in _URGENCY]
        mixed = [*(job for turn in zip_longest(*begun) for job in turn if job is not None), *queued]
        pages = [mixed[start : start + PAGE] for start in range(0, len(mixed), PAGE)]
        return [job for page in pages for job in sorted(page, key=_urgency)]

    def _scores(self, metrics: list[str]) -> tuple[str, dict[str, float]]:
        """Return the main metric, and its value for each job id, signed so that higher is better."""
        key = self.state.chosen if self.state.chosen in metrics else main_key(metrics)
        sign = goal(key)
        if not sign and self.state.sort == METRIC + key:
            sign = 1 if self.state.is_descending else -1
        values = {job.id: _metric(key, job) for job in self.state.jobs if sign and job.state != State.FAILED}
        return key, {id: sign * as_float(n) for id, n in values.items() if is_number(n) and math.isfinite(n)}


def _urgency(job: SweepJob) -> int:
    return _URGENCY.index(State(job.state))


def _column(
    jobs: Sequence[SweepJob], kind: str, name: str, value_of: Callable[[str, SweepJob], Any]
) -> Column:
    value = partial(value_of, name)
    return Column(f"{kind}{name}", name, value, is_text=any(isinstance(value(job), str) for job in jobs))


def _argument_of(state: SweepState, name: str) -> Callable[[str, SweepJob], Any]:
    """Return the getter of an argument. It omits the common words if shortened values would look alike."""

    def whole(name: str, job: SweepJob) -> Any:
        return state.arguments_of(job).get(name)

    texts = {value for job in state.jobs if isinstance(value := whole(name, job), str)}
    if len(set(map(cell_text, texts))) == len(texts):
        return whole
    begin = next(iter(texts))[: _shared(texts)]
    start = max(map(begin.rfind, " (,")) + 1
    rests = [text[start:] for text in texts]
    end = rests[0][len(rests[0]) - _shared([text[::-1] for text in rests]) :]
    end = end[min((at for at in map(end.find, " ),") if at >= 0), default=len(end)) :]

    def value_of(name: str, job: SweepJob) -> Any:
        value = whole(name, job)
        return f"\u2026{value[start:].removesuffix(end)}\u2026" if isinstance(value, str) else value

    return value_of


def _shared(texts: Iterable[str]) -> int:
    """Return the length of the common prefix of the strings."""
    low, high = min(texts), max(texts)  # a prefix of both extremes is a prefix of all
    return next((n for n, (a, b) in enumerate(zip(low, high, strict=False)) if a != b), len(low))


def _metric(key: str, job: SweepJob) -> Any:
    metric = job.metrics.get(key)
    return None if metric is None else metric.value


def _peak(job: SweepJob) -> int | None:
    """Return the peak memory of a job, unless it shares its process with others."""
    return None if job.usage is None or job.usage.is_shared else job.usage.peak_memory_bytes


def _fraction(job: SweepJob) -> float | None:
    return job.progress.fraction if job.progress else None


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


def _plotted(curves: Sequence[str], first: str) -> list[str]:
    """Return the metrics to plot: `first` if it has curves, and preferably another quantity beside it."""
    keys = sorted(curves, key=lambda key: key != first)
    return keys[:1] + sorted(keys[1:], key=lambda key: quantity(key) == quantity(keys[0]))[: PLOTS - 1]


def _plot(view: View, jobs: Sequence[SweepJob], keys: Sequence[str]) -> str:
    styles = _styles(view, jobs)
    labels = {job.id: view.call(job, is_brief=True) or job.id for job in jobs if job.id in styles}
    plots = ""
    for key in keys:
        curves = [
            Curve(job.metrics[key], labels[job.id], styles[job.id], is_strong=job is view.best)
            for job in jobs
            if _has_curve(key, job)
        ]
        plots += plot_html(key, curves, legend=False)
    return f'<div class="lk-plots">{plots}</div>' if plots else ""


def _has_curve(key: str, job: SweepJob) -> bool:
    return key in job.metrics and has_curve(job.metrics[key])


def _styles(view: View, jobs: Sequence[SweepJob]) -> dict[str, int]:
    """Return a distinct line style for each job with a curve. Sorting a single page does not change them."""
    styles: dict[str, int] = {}
    for job in sorted(jobs, key=lambda job: view.places[job.id]):
        if any(_has_curve(key, job) for key in view.plotted):
            preferred = (n % STYLES for n in range(view.places[job.id], view.places[job.id] + STYLES))
            styles[job.id] = next(style for style in preferred if style not in styles.values())
    return styles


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
    lines, styles = [], _styles(view, jobs)
    for job, texts in zip(jobs, _texts(view, jobs, now), strict=True):
        cells = [escape(text, quote=False) for text in texts]
        cells[0] = state_html(job.state)
        if styles:
            key = key_html(styles[job.id]) if job.id in styles else ""
            cells[0] = f'<span class="lk-key">{key}</span>{cells[0]}'
        if job is view.best:
            what = f"best {escape(clip(view.metric, 40))}"
            cells[0] += f' <span role="img" aria-label="{what}" title="{what}">\u2605</span>'
        if (fraction := _fraction(job)) is not None:
            cells[-2] = f'<span class="lk-bar"><i style="width:{100 * fraction:.0f}%"></i></span>{cells[-2]}'
        cells[-1] = f'<code class="lk-id" title="{escape(job.id)}">{cells[-1]}</code>'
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
        elif column.key == "memory":
            texts = ["" if peak is None else size(peak) for peak in map(_peak, jobs)]
        elif column.key == "notes":
            texts = [_note(job) for job in jobs]
        elif column.key.startswith(METRIC) and not column.is_text:
            texts, _ = column_texts([column.value(job) for job in jobs])
        else:
            texts = [cell_text(column.value(job)) for job in jobs]
        by_column.append(texts)
    return [list(row) for row in zip(*by_column, strict=True)]


def _error(job: SweepJob) -> str:
    return one_line(((job.row or {}).get("error") or "").partition("\n")[0], NOTE_TEXT)


def _note(job: SweepJob) -> str:
    """Return a job's error, or its progress and load."""
    row = job.row or {}
    words = [f"attempt {row['attempt']}"] if row.get("attempt", 0) > 1 else []
    if job.state == State.FAILED:
        words.append(_error(job))
    elif job.progress is not None:
        fraction = job.progress.fraction
        words.append(number(job.progress.done) if fraction is None else f"{fraction:.0%}")
        if job.progress.left:
            words.append(f"{precise_duration(math.ceil(job.progress.left))} left")
        words.append(one_line(job.progress.note or "", CELL_TEXT))
    if job.state == State.RUNNING and (usage := job.usage) is not None and not usage.is_shared:
        words.append(f"CPU {usage.cpu:.0f}%" if usage.gpu is None else f"GPU {usage.gpu:.0f}%")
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
