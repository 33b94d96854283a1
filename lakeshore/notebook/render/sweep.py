"""Render many jobs as a table with their curves: live, as a static record, and as text."""

from __future__ import annotations

import math
import shlex
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from html import escape
from itertools import islice, zip_longest
from typing import Any, Final, NamedTuple

from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import one_line, precise_duration, shared_length, size, zoned_timestamp
from lakeshore.charts.numbers import CELL_TEXT, cell_text, column_texts, number
from lakeshore.charts.picture import STYLES, Curve, key_html
from lakeshore.charts.plot import FEWEST_POINTS, plot_html
from lakeshore.metrics.names import Goal, quantity
from lakeshore.metrics.numbers import is_number
from lakeshore.notebook.render.panel import LEFT, PANEL, STYLE, counts_html, notes_html, state_html
from lakeshore.notebook.render.text import TEXT_BYTES, counts_text, fitted
from lakeshore.notebook.render.values import clip
from lakeshore.operations.code_changes import CodeChange, Line, code_changes
from lakeshore.operations.continuations import continuation_notes
from lakeshore.operations.interrupts import is_interrupted
from lakeshore.operations.ranked_effects import Effects
from lakeshore.operations.ranking import Column, Ranking, sorted_rows
from lakeshore.operations.saving import is_cell, may_have_snapshots
from lakeshore.operations.scores import Extremes
from lakeshore.operations.summary import run_time_text
from lakeshore.operations.sweep import SweepJob
from lakeshore.states import TERMINAL, State
from lakeshore.wire.envelope import short_text

PAGE = STYLES
"""The number of rows on one page, each of which has its own line style."""
COLUMNS_SHOWN = 24
"""Maximum number of argument columns, and of metric columns."""
NOTE_TEXT = 160
"""Maximum length of an error message."""
PLOTS = 2
RECORD_BYTES = 32_000
"""Maximum size of the static record. A larger record shows fewer rows."""
_GROUP_BYTES: Final = 9000
"""Further room for the local means of downsampled curves, which must not displace rows."""
_AGAINST: Final = "\x1f"
"""Separates the metric from the argument in the key of a plot."""
_OFFERED_METRICS: Final = 8
_OFFERED_AXES: Final = 6
_URGENCY: Final = (State.FAILED, State.RUNNING, State.SUCCEEDED, State.CANCELLED, State.QUEUED)
_BACKGROUNDS: Final = {"added": "rgba(46,160,67,.2)", "removed": "rgba(248,81,73,.2)"}
"""Translucent, so that they suit light and dark themes."""


class PanelColumn(NamedTuple):
    """A column of the panel's table.

    Attributes
    ----------
    key : str
        The unique identifier of the column.
    title : str
        The column heading.
    values : list
        The value of each job in submission order, which is used for sorting.
    is_text : bool
        Whether the cells are left-aligned.
    """

    key: str
    title: str
    values: list[Any]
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
    against : str
        The argument that the user chose to plot that metric against, or ``""``.
    rank : str or None
        Unless a column is sorted, put the best job first by its ``"last"`` or its ``"best"`` value.
    extremes : mapping
        The curves that have the best values. They are read only while those rank the jobs.
    """

    name: str | None = None
    jobs: list[SweepJob] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    sort: str = ""
    is_descending: bool = False
    page: int = 0
    chosen: str = ""
    rank: str | None = None
    extremes: Extremes = field(default_factory=dict)
    against: str = ""

    def ranking(self) -> Ranking:
        """Return the ranking that the user has chosen."""
        return Ranking(self.jobs, self.chosen, self.extremes if self.rank == "best" else None)

    def choose(self, key: str) -> None:
        """Show a plot, given its key in `Parts.choices`."""
        self.chosen, _, self.against = key.partition(_AGAINST)

    def switch_rank(self) -> None:
        """Rank by the best values instead of the last ones, or the other way round."""
        self.rank = "last" if self.rank == "best" else "best"
        self.sort = ""
        self.page = 0

    def sort_by(self, key: str) -> None:
        """Sort by a column, or reverse the order if already sorted by it. A metric starts with its best."""
        ranking = self.ranking()
        metric = next((column.title for column in ranking.metrics.values() if column.key == key), "")
        if key.startswith("best:"):
            metric = ranking.metric
        if key == self.sort:
            self.is_descending = not self.is_descending
        else:
            self.is_descending = ranking.goal_of(metric) == Goal.HIGHER
        self.sort = key
        self.chosen = metric or self.chosen
        self.page = 0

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
    loads: list[tuple[str, bool]]
    stops: list[tuple[str, bool]]
    rows: str
    page: tuple[int, int, int]
    has_failed: bool
    rank: str
    code: str


def live_parts(state: SweepState, now: float) -> Parts:
    """Return the live panel for the current page, without the stylesheet."""
    view = View(state, now)
    first = state.page * PAGE
    jobs = view.jobs[first : first + PAGE]
    plot = _plot(view, jobs, PLOTS)
    start = f'<div class="{PANEL} lk-live"'
    code = changes_html(view.changes, view.names)
    return Parts(
        # With aria-live on, a screen reader would announce an update every second.
        head=f'{start} role="status" aria-live="off">{_head(view)}</div>',
        plot=f"{start}>{plot}</div>" if plot else "",
        choices=_choices(view),
        columns=[(column.key, column.title, column.is_text) for column in view.columns],
        sort=(state.sort, state.is_descending),
        loads=_loads(state, jobs),
        stops=_stops(jobs, now),
        rows=f"{start}>{_table(view, jobs, roles=True)}</div>",
        page=(first + 1, first + len(jobs), len(view.jobs)),
        has_failed=view.counts[State.FAILED] > 0,
        rank=view.rank,
        code=f"{start}>{code}</div>" if code else "",
    )


def _choices(view: View) -> tuple[list[tuple[str, str]], str]:
    """Return the label and the key of each plot, and the key of the first one that is shown."""
    options = {key: clip(key, 60) for key in view.curves}
    metrics = view.ranking.with_numbers()
    for metric in dict.fromkeys([*metrics[:_OFFERED_METRICS], view.ranking.metric]):
        for by in view.effects.axes[:_OFFERED_AXES] if metric in metrics else ():
            options[metric + _AGAINST + by] = f"{clip(metric, 40)} against {clip(by, 40)}"
    if len(options) < 2:
        return [], ""
    effect = view.ranking.metric + _AGAINST + view.against
    is_effect = effect in options and (view.is_effect_first or not view.plotted)
    key = effect if is_effect else next(iter([*view.plotted, *options]))
    return [(label, key) for key, label in options.items()], key


def _stops(shown: Sequence[SweepJob], now: float) -> list[tuple[str, bool]]:
    """Return each shown job with whether it has an "Interrupt" button. That of a short job would flicker."""
    return [(job.id, job.state == State.RUNNING and (job.seconds(now) or 0.0) >= 2) for job in shown]


def _loads(state: SweepState, shown: Sequence[SweepJob]) -> list[tuple[str, bool]]:
    """Return each shown job with whether it may have variables, or nothing if no job runs a cell."""
    if not any(is_cell(job.row or {}) for job in state.jobs):
        return []
    return [(job.id, may_have_snapshots(job.row or {})) for job in shown]


def sweep_record(state: SweepState, now: float) -> str:
    """Return the static record: stylesheet, counts, one plot and the table, sorted as in the panel."""
    view = View(replace(state, notes=_record_notes(state, now)), now)

    def record(share: float) -> str:
        jobs = view.jobs[: max(5, round(PAGE * share))]
        more = len(view.jobs) - len(jobs)
        rest = f"<div>and {more} more; get all with <code>%lakeshore table</code></div>" if more else ""
        rest += changes_html(view.latest_changes(share), view.names)
        return (
            f'<style>{STYLE}</style><div class="{PANEL} lk-record" role="status">{_head(view)}'
            f'{_plot(view, jobs, 1)}<div class="lk-scroll" tabindex="0">'
            f"{_table(view, jobs, roles=False)}</div>{rest}</div>"
        )

    plotted = (job.metrics[key] for job in view.jobs[:PAGE] for key in view.plotted[:1] if key in job.metrics)
    has_groups = any(len(metric.points) > FEWEST_POINTS or metric.groups for metric in plotted)
    return fitted(record, RECORD_BYTES + (_GROUP_BYTES if has_groups else 0))


def sweep_text(state: SweepState, now: float) -> str:
    """Return the sweep as plain text: counts, notes, and the table."""
    view = View(replace(state, notes=_record_notes(state, now)), now)

    def text(share: float) -> str:
        jobs = view.jobs[: max(5, round(PAGE * share))]
        rows = [
            [clip(column.title, 40) for column in view.columns],
            *([*cells, shorten_ids(id)] for *cells, id in _texts(view, jobs)),
        ]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        sides = [str.ljust if column.is_text else str.rjust for column in view.columns]
        name = clip(state.name, 80) if state.name else "jobs"
        lines = [f"{name} · {counts_text(view.counts)}", *view.facts, *map(shorten_ids, view.state.notes)]
        for row in rows:
            cells = [side(cell, width) for side, cell, width in zip(sides, row, widths, strict=True)]
            lines.append("  ".join(["", *cells]).rstrip())
        if len(jobs) < len(view.jobs):
            lines.append(f"  and {len(view.jobs) - len(jobs)} more")
        lines += changes_text(view.latest_changes(share), view.names)
        return "\n".join(lines)

    return fitted(text, TEXT_BYTES)


class View:
    """The data needed to draw a sweep, computed once for all parts.

    Attributes
    ----------
    ranking : Ranking
        Decides the columns of arguments and metrics, and the `best` job.
    columns : list of PanelColumn
        The state, the columns of the ranking, the time, the memory, notes and the id.
    jobs : list of SweepJob
        The jobs in display order. Without a sort column, a single page is in submission order, so that its
        rows stay in place while the jobs run. With several pages, each page mixes failed, running and
        succeeded jobs (best first), and queued jobs come last.
    places : dict of str to int
        The index of each job in submission order, by id.
    curves, plotted : list of str
        The metrics that have curves, and those of them that are plotted, starting with the main metric.
    against : str
        The argument that the main metric is plotted against, or ``""`` if no argument is a number.
    is_effect_first : bool
        Whether the user has chosen that plot. Otherwise it is shown if the curves leave room.
    names : list of str
        The name of each job in submission order, or its id if another job has the same name.
    changes : list of CodeChange
        What changed in the code of the jobs' cells.
    """

    def __init__(self, state: SweepState, now: float) -> None:
        self.state = state
        self.places = {job.id: place for place, job in enumerate(state.jobs)}
        counter = Counter(job.state for job in state.jobs)
        self.counts = {str(each): counter[each] for each in State}
        self.ranking = ranking = state.ranking()
        self.best = None if ranking.best is None else state.jobs[ranking.best]
        self._arguments = list(islice(ranking.arguments.values(), COLUMNS_SHOWN))
        self._omitted = {column.key: _common_words(column.values) for column in self._arguments}
        self.columns = self._columns(now)
        self.jobs = [state.jobs[place] for place in self._order()]
        self.curves = ranking.with_curves()
        self.plotted = _plotted(self.curves, ranking.metric)
        self.effects = Effects(ranking)
        self.is_effect_first = state.against in self.effects.axes
        self.against = state.against if self.is_effect_first else next(iter(self.effects.axes), "")
        n_named = Counter(job.title for job in state.jobs)
        self.names = [
            clip(job.title, 60) if n_named[job.title] == 1 else shorten_ids(job.id) for job in state.jobs
        ]
        self.changes = code_changes(state.jobs, with_files=True)
        self.facts = self._facts()

    @property
    def rank(self) -> str:
        """Which values rank the jobs, ``"last"`` or ``"best"``, or ``""`` if there is no such choice."""
        if self.ranking.is_by_best:
            return "best"
        return "last" if self.ranking.goal and self.ranking.metric in self.curves else ""

    @cached_property
    def effect_html(self) -> str:
        """The plot of the main metric against an argument, or ``""`` until two jobs have succeeded."""
        metric = self.ranking.metric
        if not self.against or metric not in self.ranking.with_numbers():
            return ""
        curves = self.effects.curves(metric, self.against)
        return plot_html(metric, curves, legend=len(curves) > 1, better=self.ranking.goal)

    def latest_changes(self, share: float) -> list[CodeChange]:
        """Return the newest of the changes, for a record that has room for a `share` of them."""
        return self.changes[len(self.changes) - int(len(self.changes) * share) :]

    def label(self, job: SweepJob) -> str:
        """Return the text that identifies a job's curve."""
        name = self.names[self.places[job.id]]
        call = self.call(job, is_brief=True)
        return f"{name}: {call}" if call and name != shorten_ids(job.id) else call or name

    def call(self, job: SweepJob, *, is_brief: bool = False) -> str:
        """Return the arguments that distinguish a job. `is_brief` shortens ``config.lr`` to ``lr``."""
        place = self.places[job.id]
        texts = {column.title: self.text_of(column.key, column.values[place]) for column in self._arguments}
        brief = {name.rpartition(".")[2]: text for name, text in texts.items()}
        if is_brief and len(brief) == len(texts):
            texts = brief
        return ", ".join(f"{name}={text}" for name, text in texts.items() if text)

    def text_of(self, key: str, value: Any) -> str:
        """Return the cell of a value in the column with this key."""
        omitted = self._omitted.get(key)
        if omitted is None or value is None or is_number(value):
            return cell_text(value)
        start, end = omitted
        return cell_text(f"\u2026{short_text(value).removeprefix(start).removesuffix(end)}\u2026")

    def _columns(self, now: float) -> list[PanelColumn]:
        jobs = self.state.jobs
        columns = [PanelColumn("state", "state", [_urgency(job) for job in jobs], is_text=True)]
        names = [job.title for job in jobs]
        if len(set(names)) > 1:
            columns.append(PanelColumn("name", "name", names, is_text=True))
        columns += map(_panel_column, self._arguments)
        columns += map(_panel_column, islice(self.ranking.result_columns(), COLUMNS_SHOWN))
        columns.append(PanelColumn("time", "time", [job.seconds(now) for job in jobs]))
        peaks = [_peak(job) for job in jobs]
        if any(peaks):
            columns.append(PanelColumn("memory", "peak memory", peaks))
        columns.append(PanelColumn("notes", "notes", [_fraction(job) for job in jobs], is_text=True))
        columns.append(PanelColumn("id", "id", [job.id for job in jobs], is_text=True))
        return columns

    def _order(self) -> list[int]:
        """Return the places of the jobs in display order."""
        jobs = self.state.jobs
        for column in self.columns:
            if column.key == self.state.sort:
                return sorted_rows(column.values, is_descending=self.state.is_descending)
        if self.state.rank is not None:
            return self.ranking.best_first()
        if len(jobs) <= PAGE:
            return list(range(len(jobs)))

        by_state: dict[str, list[int]] = {each: [] for each in _URGENCY}
        for place in self.ranking.best_first():
            by_state[jobs[place].state].append(place)
        by_state[State.RUNNING].sort()  # their values keep changing, which would move them between pages
        queued = sorted(by_state.pop(State.QUEUED))
        # Taking one job of each state in turn puts some of each on the first page.
        mixed = [place for turn in zip_longest(*by_state.values()) for place in turn if place is not None]
        mixed += queued
        order = []
        for start in range(0, len(mixed), PAGE):
            order += sorted(mixed[start : start + PAGE], key=lambda place: _urgency(jobs[place]))
        return order

    def _facts(self) -> list[str]:
        """Return the lines above the table, such as the shared arguments and the best job."""
        facts = []
        texts = {name: cell_text(value) for name, value in self.ranking.shared.items()}
        shared = [f"{name}={text}" for name, text in texts.items() if text]
        if shared:
            facts.append(clip(f"all with {', '.join(shared)}", 300))
        if self.best is not None and self.ranking.deciding is not None:
            value = self.ranking.deciding.values[self.places[self.best.id]]
            fact = f"best {self.ranking.metric} {number(value)}"
            if self.ranking.is_by_best:
                fact += " at any step"
            call = self.call(self.best)
            if call:
                fact += f" with {call}"
            facts.append(clip(fact, 300))
        facts += continuation_notes(self.state.jobs, self.names)
        n_unread = sum(job.id not in self.state.extremes for job in self.state.jobs)
        if self.ranking.is_by_best and n_unread:
            facts.append(f"the ranking lacks {n_unread} jobs whose curves have not been read yet")
        errors = Counter(_error(job) for job in self.state.jobs if job.state == State.FAILED)
        for error, n in errors.most_common(1):  # the notes column may be scrolled out of view
            facts.append(f"{n} failed with {error}")
        return facts


def _urgency(job: SweepJob) -> int:
    return _URGENCY.index(State(job.state))


def _panel_column(column: Column) -> PanelColumn:
    is_text = any(value is not None and not is_number(value) for value in column.values)
    return PanelColumn(column.key, column.title, column.values, is_text)


def _common_words(values: Sequence[Any]) -> tuple[str, str] | None:
    """Return the words that all texts start and end with, if the cells would otherwise look alike."""
    texts = {short_text(value) for value in values if value is not None and not is_number(value)}
    if len(set(map(cell_text, texts))) == len(texts):
        return None
    start = min(texts)[: shared_length(*texts)]
    start = start[: max(map(start.rfind, " (,")) + 1]  # back to the last whole word
    backwards = [text.removeprefix(start)[::-1] for text in texts]
    end = backwards[0][: shared_length(*backwards)][::-1]
    word_ends = [at for at in map(end.find, " ),") if at >= 0]
    return start, end[min(word_ends, default=len(end)) :]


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


def _plot(view: View, jobs: Sequence[SweepJob], most: int) -> str:
    styles = _styles(view, jobs)
    labels = {job.id: view.label(job) for job in jobs if job.id in styles}
    plots = []
    for key in view.plotted[:most]:
        curves = [
            Curve(job.metrics[key], labels[job.id], styles[job.id], is_strong=job is view.best)
            for job in jobs
            if view.ranking.has_curve(job, key)
        ]
        plots.append(plot_html(key, curves, legend=False, better=view.ranking.goal_of(key)))
    if view.is_effect_first:
        plots.insert(0, view.effect_html)
    elif len(plots) < most:
        plots.append(view.effect_html)
    shown = "".join(islice(filter(None, plots), most))
    return f'<div class="lk-plots">{shown}</div>' if shown else ""


def _styles(view: View, jobs: Sequence[SweepJob]) -> dict[str, int]:
    """Return a distinct line style for each job with a curve. Sorting a single page does not change them."""
    styles: dict[str, int] = {}
    for job in sorted(jobs, key=lambda job: view.places[job.id]):
        if any(view.ranking.has_curve(job, key) for key in view.plotted):
            preferred = (n % STYLES for n in range(view.places[job.id], view.places[job.id] + STYLES))
            styles[job.id] = next(style for style in preferred if style not in styles.values())
    return styles


def _table(view: View, jobs: Sequence[SweepJob], *, roles: bool) -> str:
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
    for job, texts in zip(jobs, _texts(view, jobs), strict=True):
        cells = [escape(text, quote=False) for text in texts]
        cells[0] = state_html(job.state)
        if styles:
            key = key_html(styles[job.id]) if job.id in styles else ""
            cells[0] = f'<span class="lk-key">{key}</span>{cells[0]}'
        if job is view.best:
            what = f"best {escape(clip(view.ranking.metric, 40))}"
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


def _texts(view: View, jobs: Sequence[SweepJob]) -> list[list[str]]:
    """Return the cells of each row as text."""
    by_column = []
    for column in view.columns:
        values = [column.values[view.places[job.id]] for job in jobs]
        if column.key == "state":
            texts = [job.state for job in jobs]
        elif column.key == "time":
            texts = [run_time_text(seconds) for seconds in values]
        elif column.key == "memory":
            texts = ["" if peak is None else size(peak) for peak in values]
        elif column.key == "notes":
            texts = [_note(job) for job in jobs]
        elif column.key.startswith(("metric:", "best:")) and not column.is_text:
            texts, _ = column_texts(values)
        else:
            texts = [view.text_of(column.key, value) for value in values]
        by_column.append(texts)
    return [list(row) for row in zip(*by_column, strict=True)]


def _error(job: SweepJob) -> str:
    return one_line(((job.row or {}).get("error") or "").partition("\n")[0], NOTE_TEXT)


def _note(job: SweepJob) -> str:
    """Return a job's error, or its progress and load."""
    row = job.row or {}
    words = [f"attempt {row['attempt']}"] if row.get("attempt", 0) > 1 else []
    if is_interrupted(row):  # its numbers are those of a shorter run
        words.append("interrupted")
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
        f"or follow one with `%lakeshore stream {shorten_ids(row['id'])}`"
    )
    return [*state.notes, f"as of {zoned_timestamp(now)}, the sweep was running; {commands}"]


def changes_html(changes: Sequence[CodeChange], names: Sequence[str]) -> str:
    """Return the changes as differences. `names` has the name of each job."""
    return "".join(
        f'<div class="lk-change" style="margin-top:8px"><span class="lk-mute">{escape(_heading(each, names))}'
        f"</span><pre>{''.join(map(_line_html, each.lines))}</pre></div>"
        for each in changes
    )


def changes_text(changes: Sequence[CodeChange], names: Sequence[str]) -> list[str]:
    """Return the lines of `changes_html` as plain text."""
    lines = []
    for each in changes:
        lines.append(_heading(each, names))
        lines += [f"  {line.marked}" for line in each.lines]
    return lines


def _heading(change: CodeChange, names: Sequence[str]) -> str:
    return f"code changed from {names[change.before]} to {names[change.after]}"


def _line_html(line: Line) -> str:
    style = f"background:{_BACKGROUNDS[line.kind]}" if line.kind in _BACKGROUNDS else "opacity:.72"
    return f'<span style="display:block;padding:0 4px;{style}">{escape(line.marked)}</span>'
