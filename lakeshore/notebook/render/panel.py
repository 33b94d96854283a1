"""Render a job's panel as HTML: the live panel, and the static record that is saved with the notebook.

These are pure functions that read neither a clock nor a plane, and they escape all text that comes from a
job. JupyterLab strips ``<style>`` from untrusted notebooks, and GitHub strips every class and style. The
elements, spaces and separators must therefore carry the meaning, and the stylesheet is only cosmetic.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from html import escape
from itertools import groupby
from typing import Any, Final, NamedTuple

from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import one_line, zoned_timestamp
from lakeshore.charts import picture as chart_style
from lakeshore.charts.numbers import column_texts, number
from lakeshore.charts.picture import sparkline
from lakeshore.charts.plot import grouped, groups_html, has_curve
from lakeshore.metrics.numbers import Metric
from lakeshore.notebook.render.images import Figure, Series, series_html, slide_html
from lakeshore.notebook.render.state import PanelState
from lakeshore.notebook.render.terminal import line_html
from lakeshore.notebook.render.text import (
    METRICS_SHOWN,
    RECORD_LINES,
    RECORD_ROWS,
    TEXT_BUDGET,
    details,
    facts,
    fitted,
    is_displayed,
    is_line,
    newest_lines,
    progress_text,
    record_notes,
    shortened,
    tail_caption,
    traceback_lines,
    usage_text,
)
from lakeshore.notebook.render.values import Shown, clip
from lakeshore.states import State

PANEL: Final = "lakeshore-panel mathjax_ignore tex2jax_ignore"
"""The CSS classes of every panel. They stop the front end from treating a job's ``$`` as math."""
LIVE_ROWS, LIVE_LINES = 12, 10
LIVE_PLOTS = 2
_PLOT_PIXELS, _FIGURE_PIXELS = 246, 480
"""The least width that a plot with its gap, or a figure, needs next to the values of a record."""
HTML_BYTES = 16_000
"""Maximum size of a panel or record, excluding figures and plots. A larger panel shows less of each part."""
_STACK_BYTES: Final = 4000
"""The most HTML that a stack may take. The outermost calls are left out first."""
COLUMNS_SHOWN = 10
LEFT = " align=left style=text-align:left"
"""Left-aligns a cell. JupyterLab's stylesheet overrides the attribute, and GitHub removes the style."""
NO_BREAK: Final = "\u00a0"
SEPARATOR: Final = '<span class="lk-sep"> · </span>'
"""Separates numbers if there is no stylesheet to add a gap."""
RECORD_PLOTS, PLOT_BYTES = 3, 32_000
"""Maximum number and total size of the plots in a record."""


def panel_html(state: PanelState, now: float) -> str:
    """Return the live panel without its stylesheet and figure. `now` is the plane's current time."""
    numbers = unplotted(state.metrics, _live_groups(state))

    def render(share: float) -> str:
        outcome = _error(state, share) + _result(state, share, live=True)
        values = _newest_values(state, LIVE_ROWS, share)
        is_table = bool(values) and all(shown.fields is not None for shown in values)
        layout = " lk-with-table" if is_table and not outcome else ""
        if state.state == State.QUEUED and not (values or state.log or state.metrics or state.figures):
            layout = " lk-unstarted"
        # With aria-live on, a screen reader would announce ten updates per second.
        return (
            f'<div class="{PANEL} lk-live{layout}" role="status" aria-live="off" {_data(state)}>'
            f'<div class="lk-top">{_head(state, now, state.state)}{_bar(state, now, live=True)}'
            f"{_numbers(numbers, share)}{notes_html(state.notes)}</div>"
            f"{outcome}{_body(state, values, LIVE_LINES, share)}</div>"
        )

    return fitted(render, HTML_BYTES)


def details_html(state: PanelState) -> str:
    """Return the details that a panel folds away, except for the id."""
    return f'<span class="lk-mute">{escape(" · ".join(details(state)))}</span>{more_details_html(state)}'


def fold_html(id: str, content: str = "") -> str:
    """Return the element that unfolds a job's full id, followed by the HTML `content`."""
    return (
        f'<details class="{PANEL} lk-details"><summary>Details</summary><span class="lk-mute">job</span> '
        f'<code class="lk-id">{escape(id)}</code> {content}</details>'
    )


def figure_html(state: PanelState) -> str:
    """Return the displays next to the live panel."""
    return _live(_figures(state, state.displays))


def slides(state: PanelState) -> list[tuple[int, int, int, str]]:
    """Return the key, the length, the chosen position and the HTML of each series that has a live slider."""
    return [
        (
            each.key,
            each.n,
            each.current.position,
            _live(f'<div class="lk-fig">{slide_html(each, each.current)}</div>'),
        )
        for each in state.series
    ]


def plots_html(state: PanelState) -> str:
    """Return the plots next to the live panel."""
    return _live(groups_html(_live_groups(state)))


def plot_choices(state: PanelState, *, live: bool) -> tuple[list[tuple[str, str]], str]:
    """Return the plots that a user can choose and the leading one, or nothing if all are shown anyway."""
    options = choices(state.metrics)
    if len(options) <= 1 or not (live or record_plots(state.metrics, state.chosen).n_hidden):
        return [], ""
    return options, grouped(state.metrics, state.chosen)[0][0].key


def _live(html: str) -> str:
    return f'<div class="{PANEL} lk-live">{html}</div>' if html else ""


def _live_groups(state: PanelState) -> list[list[Metric]]:
    return grouped(state.metrics, state.chosen)[: 1 if state.displays or state.series else LIVE_PLOTS]


def record_html(state: PanelState, now: float, *, with_series: bool = True) -> str:
    """Return the static record: stylesheet, final state, last values, figures and id in one element."""
    notes = notes_html(record_notes(state, now))
    plots = record_plots(state.metrics, state.chosen)
    figures = _figures(state, [figure for figure in state.displays if figure != state.result])
    if with_series:
        figures += "".join(_series(state, series) for series in state.series)
    pictures = plots.html + figures
    width = max(plots.n_shown * _PLOT_PIXELS, _FIGURE_PIXELS if figures else 0)
    rows, lines = _record_lengths(state, has_plots=bool(plots.html))

    def render(share: float) -> str:
        body = _body(state, _newest_values(state, rows, share), lines, share)
        return (
            f'<style>{STYLE}</style><div class="{PANEL} lk-record" role="status" {_data(state)}>'
            f"{_head(state, now, state.recorded)}{_bar(state, now, live=False)}"
            f"{_result(state, share, live=False)}{_error(state, share)}"
            f"{_numbers(plots.rest, share)}{notes}{_side_by_side(body, pictures, width)}"
            f"{fold_html(state.id, details_html(state))}</div>"
        )

    rich = pictures + (state.result.html if isinstance(state.result, Figure) else "")
    return fitted(render, HTML_BYTES + len(rich.encode()))


def _record_lengths(state: PanelState, *, has_plots: bool) -> tuple[int, int]:
    """Return how many values and log lines a record shows. Next to plots, they share the height of those."""
    if not has_plots:
        return RECORD_ROWS, RECORD_LINES
    if state.tail and state.log:
        return LIVE_ROWS // 2, LIVE_LINES // 2
    return LIVE_ROWS, LIVE_LINES


def _side_by_side(body: str, pictures: str, width: int) -> str:
    """Put the values and the log to the left of the pictures, if those still get `width` pixels.

    In a narrower panel, or without the stylesheet, the pictures come first.
    """
    if not (body and pictures):
        return pictures + body
    side = f'<div class="lk-side" style="flex-basis:{width}px">{pictures}</div>'
    return f'<div class="lk-columns">{side}{body}</div>'


def cell_html(state: PanelState, now: float) -> str:
    """Return the progress and the plots above the output of a ``%%lakeshore run`` cell, or ``""``."""
    plots = record_plots(state.metrics)
    shown = _bar(state, now, live=False, usage=usage_text(state)) + plots.html
    if plots.n_hidden:  # a number without a curve is in the cell's output already
        shown += _numbers(filter(has_curve, plots.rest), 1)
        if state.id:  # a cell of a durable kernel is no job
            hint = f"choose other plots with `%lakeshore stream {state.id}`"
            shown += f'<div class="lk-mute">{code_spans(hint)}</div>'
    return f'<style>{STYLE}</style><div class="{PANEL}">{shown}</div>' if shown else ""


def opening_html(state: PanelState, now: float) -> str:
    """Return the line that replaces a live panel if the front end cannot show widgets."""
    return (
        f'<div class="{PANEL}" {_data(state)}><b>{escape(clip(state.name or "job", 80))}</b> · '
        f"{escape(state.recorded)} at {zoned_timestamp(now)}; "
        f"{code_spans(f'follow it with `%lakeshore stream {state.id}`')}</div>"
    )


def state_html(state: str, label: str = "") -> str:
    """Return a state as a coloured dot followed by `label`, or else by its name."""
    dot = f'<span aria-hidden="true" style="color:{STATE_COLOURS.get(state, DIM)}">\u25cf</span>'
    return f'<span class="lk-state">{dot}{NO_BREAK}<b>{escape(label or state)}</b></span>'


def counts_html(counts: dict[str, int]) -> list[str]:
    """Return each state that has any jobs, with its count."""
    return [f"{state_html(state)}\u00a0{n}" for state, n in counts.items() if n]


def _data(state: PanelState) -> str:
    return f'data-id="{escape(state.id)}" data-state="{escape(state.state)}"'


def _head(state: PanelState, now: float, label: str) -> str:
    parts = [state_html(state.state, label)]
    if state.name:
        parts.append(f'<b class="lk-name">{escape(one_line(state.name, 80))}</b>')
    if words := " · ".join(escape(fact) for fact in facts(state, now)):
        parts.append(f'<span class="lk-mute">{words}</span>')
    return f'<div class="lk-head">{" · ".join(parts)}</div>'


def _bar(state: PanelState, now: float, *, live: bool, usage: str = "") -> str:
    """Return the progress of a running job, with the text `usage` beside it."""
    if state.state != State.RUNNING:
        return ""
    texts = [f"<span>{escape(text)}</span>" for text in (progress_text(state, now), usage) if text]
    words = f'<div class="lk-mute lk-health">{SEPARATOR.join(texts)}</div>' if texts else ""
    fraction = state.progress.fraction if state.progress else None
    if fraction is not None:
        inner = f'<i style="width:{fraction * 100:.1f}%"></i>'
        value = f' aria-valuemin="0" aria-valuemax="100" aria-valuenow="{fraction * 100:.0f}"'
    elif live:
        # Each update recreates the element, so a negative delay keeps the animation continuous.
        inner, value = f'<i class="lk-any" style="animation-delay:-{now % 2:.1f}s"></i>', ""
    else:
        return words
    return f'<div class="lk-bar" role="progressbar" aria-label="progress"{value}>{inner}</div>{words}'


def _numbers(metrics: Iterable[Metric], share: float) -> str:
    return numbers_html(metrics, round(METRICS_SHOWN * min(1.0, 2 * share)))


def _result(state: PanelState, share: float, *, live: bool) -> str:
    result = state.result
    if result is None or is_displayed(state):
        return ""
    caption = caption_html("result")
    if isinstance(result, Figure):
        # Figures are too large to resend with every update of a live panel.
        body = f"<pre>{escape(result.text, quote=False)}</pre>" if live else result.html
        return f'<div class="lk-fig">{caption}{body}</div>'
    if result.fields is not None and share == 1:
        return f'<div class="lk-res">{caption}{fields_table([result.fields])}</div>'
    text = escape(shortened(result.text, share), quote=False)
    if is_line(result.text):
        return f'<div class="lk-res"><span class="lk-mute">result</span> <b>{text}</b></div>'
    return f'<div class="lk-res">{caption}<pre>{text}</pre></div>'


def _figures(state: PanelState, figures: Iterable[Figure]) -> str:
    shown = "".join(f'<div class="lk-fig">{figure.html}</div>' for figure in figures)
    return _muted(state.earlier_displays) + shown + _muted(state.sanitized)


def _series(state: PanelState, series: Series) -> str:
    if series.n == 1 and series.current.figure == state.result:
        return ""
    if state.following == "live":  # this record is sent again and again
        return series_html(series, is_final=False)
    return series_html(series, is_final=True) + _muted(state.unsaved_images(series))


def _muted(note: str) -> str:
    return f'<div class="lk-mute">{code_spans(note)}</div>' if note else ""


def caption_html(text: str) -> str:
    """Return the small heading for a section of a panel."""
    return f'<div class="lk-cap" style="font-size:11px;opacity:.72">{escape(text)}</div>'


def notes_html(notes: Iterable[str]) -> str:
    """Return notes as HTML. Text in backticks is formatted as code."""
    style = "border-left:3px solid #94700a;padding-left:10px;margin-top:6px"
    return "".join(f'<div style="{style}">{code_spans(note)}</div>' for note in notes)


def report_html(lines: Iterable[str]) -> str:
    """Return the outcome of a button click as HTML. Text in backticks is formatted as code."""
    shown = "".join(f"<div>{code_spans(line, 1000)}</div>" for line in lines)
    return f'<div class="{PANEL} lk-report" role="status">{shown}</div>'


def code_spans(note: str, most: int = 300) -> str:
    """Return up to `most` characters of a note as HTML, with the text in backticks as code."""
    parts = escape(clip(shorten_ids(note), most)).split("`")
    return "".join(f"<code>{part}</code>" if i % 2 else part for i, part in enumerate(parts))


def _body(state: PanelState, values: list[Shown], lines: int, share: float) -> str:
    parts = []
    if values:
        runs = groupby(values, lambda shown: shown.fields is None)
        tail = "".join(_values_html(list(run)) for _, run in runs)
        parts.append(f"<div>{caption_html(tail_caption(state))}{tail}</div>")
    if log := newest_lines(state.log, lines, share):
        text = "\n".join(line_html(line) for line in log)
        parts.append(f"<div>{caption_html('log')}<pre>{text}</pre></div>")
    return f'<div class="lk-body" style="margin-top:6px">{"".join(parts)}</div>' if parts else ""


def _newest_values(state: PanelState, rows: int, share: float) -> list[Shown]:
    """Return up to `rows` of the newest values, as many as fit the given share of the budget."""
    budget = round(TEXT_BUDGET * share)
    fitting: list[Shown] = []
    for shown in reversed(state.tail[-rows:]):
        budget -= len(_values_html([shown]))
        if budget < 0:
            if shown.is_running:
                fitting.insert(0, shown.shortened(max(120, round(TEXT_BUDGET * share) // 3)))
            elif not fitting:
                fitting = [shown.shortened(120 if budget < -TEXT_BUDGET else 400)]
            break
        fitting.insert(0, shown)
    return fitting


def _values_html(values: list[Shown]) -> str:
    """Render values that are either all text or all flat dicts."""
    rows = [shown.fields for shown in values if shown.fields is not None]
    return fields_table(rows) if rows else f"<pre>{_lines_html(shown.text for shown in values)}</pre>"


def _lines_html(lines: Iterable[str]) -> str:
    return escape("\n".join(lines), quote=False)


def _error(state: PanelState, share: float) -> str:
    if not state.error:
        return ""
    traceback = _lines_html(traceback_lines(state, share))
    body = f"<pre>{traceback}</pre>" if traceback else ""
    message = escape(clip(state.error, 100 + round(900 * share)))
    style = "border-left:3px solid #d13a40;padding-left:10px;margin-top:6px"
    return f'<div style="{style}"><b>{message}</b>{body}</div>'


# The stylesheet. Text inherits its colour, and other colours are readable on both white and black. Whatever
# covers other content uses ``--lk-fg`` on ``--lk-bg``. These prefer VS Code's variables, because it defines
# ``--jp-*`` with light values in every theme. No information depends only on colour or on the stylesheet.
#
# In all of our stylesheets, a selector that continues after ``:has()`` must end in a class. Chromium merges
# these selectors, so a single ``*`` makes each update of a panel restyle all outputs of its cell.

DIM: Final = "#767676"
BLANK: Final = {"text/html": '<div class="lk-blank"></div>', "text/plain": ""}
"""The content of a display that has nothing to show, since outputs cannot be removed.

nbconvert warns about an output without data. An image would not do either: if a display changes between an
image and HTML, VS Code replaces all outputs of the cell with an outdated copy.
"""
STATE_COLOURS: Final = {
    "queued": "#94700a",
    "running": "#3b74d8",
    "succeeded": "#23863a",
    "failed": "#d13a40",
    "cancelled": DIM,
}
"""The colour of the dot before each state. It is set inline, since the stylesheet may be stripped."""

_RULES: Final = """
.lakeshore-panel,.lakeshore-view{--lk-fg:var(--vscode-foreground,var(--jp-content-font-color1,CanvasText));
--lk-bg:var(--vscode-editor-background,var(--jp-layout-color0,Canvas))}
.lakeshore-panel{--lk-line:rgba(128,128,128,.28);--lk-accent:#3b74d8;text-align:left;
font:13px/1.5 var(--jp-ui-font-family,system-ui,sans-serif);font-variant-numeric:tabular-nums;
box-sizing:border-box;max-width:100%;overflow-wrap:anywhere;contain:content}
.lakeshore-panel *{box-sizing:border-box}
.lk-record{border:1px solid var(--lk-line);border-radius:6px;padding:8px 12px;margin:2px 0}
.lk-live{contain:none}
.lk-live .lk-top{position:sticky;top:0;color:var(--lk-fg);background:var(--lk-bg);z-index:1;
padding-bottom:6px}
.lk-live .lk-top:not(:last-child){border-bottom:1px solid var(--lk-line)}
.lk-live .lk-body{border-top:0;margin-top:0}
.lk-state{white-space:nowrap}
.lk-state b,.lk-name,.lk-res b{font-weight:600}
.lk-head>:is(.lk-state,.lk-name),.lk-res b{font-size:15px}
.lk-mute{opacity:.72}
.lk-id,.lakeshore-panel pre,.lakeshore-panel code{
font-family:var(--jp-code-font-family,ui-monospace,monospace);font-size:12px}
.lakeshore-panel code{color:inherit;background:rgba(128,128,128,.14)!important;
padding:1px 4px!important;border-radius:3px}
.lakeshore-panel .lk-id{user-select:all;opacity:.72;background:none!important;padding:0!important;border:0;
color:inherit;white-space:normal}
.lakeshore-panel td .lk-state b{font-weight:400}
.lakeshore-panel td .lk-id{white-space:nowrap}
.lakeshore-panel p{margin:4px 0}
.lk-bar{height:4px;border-radius:2px;background:var(--lk-line);overflow:hidden;margin:5px 0 3px}
.lk-bar>i{display:block;height:100%;border-radius:2px;background:var(--lk-accent)}
.lk-bar>i.lk-any{width:25%;opacity:.6;animation:lk-slide 2s linear infinite}
@keyframes lk-slide{from{transform:translateX(-100%)}to{transform:translateX(400%)}}
@media (prefers-reduced-motion:reduce){.lk-bar>i.lk-any{animation:none;width:100%;opacity:.3}}
.lk-health{display:flex;flex-wrap:wrap;justify-content:space-between;gap:0 18px}
.lk-nums{display:flex;flex-wrap:wrap;gap:0 18px;line-height:1.7}
.lk-sep{display:none}
.lk-num b{font-weight:600;display:inline-block}
.lakeshore-panel .lk-num img{vertical-align:middle;margin:0}
.lk-res{margin-top:4px}
.lk-body{display:grid;grid-template-columns:repeat(auto-fit,minmax(min(100%,20em),1fr));
gap:6px 20px;align-items:start;
border-top:1px solid var(--lk-line);margin-top:6px;padding-top:6px}
.lk-body>div{min-width:0}
.lk-columns{display:flex;flex-flow:row-reverse wrap;justify-content:flex-end;align-items:start;gap:0 28px}
.lk-columns>.lk-side{flex:1 1;min-width:0}
.lk-columns>.lk-body{flex:4 1 24em;max-width:max-content;min-width:0;grid-template-columns:minmax(0,1fr);
border-top:0;padding-top:0}
.lk-side>.lk-plots{grid-template-columns:repeat(auto-fit,minmax(min(100%,230px),1fr))}
.lakeshore-panel pre{margin:0;padding:0;line-height:1.45;white-space:pre-wrap;word-break:normal;
overflow-wrap:anywhere;background:none;border:0;
color:inherit;overflow:hidden;unicode-bidi:isolate}
.lk-scroll{overflow-x:auto}
.lakeshore-panel table{border-collapse:collapse;margin:0;font-size:12px;border:0;table-layout:auto}
.lakeshore-panel td,.lakeshore-panel th{
padding:1px 14px 1px 0;text-align:right;border:0;line-height:1.4;background:none;
color:inherit;vertical-align:top;max-width:32em;white-space:nowrap;overflow:hidden;text-overflow:ellipsis}
.lakeshore-panel th{font-weight:400;opacity:.72}
.lakeshore-panel tr,.lakeshore-panel thead,.lakeshore-panel tbody{
background:none!important;border:0!important}
.lk-key{display:inline-block;width:28px}
.lakeshore-panel .lk-key img{vertical-align:middle;margin:0}
.lakeshore-panel .lk-jobs td:nth-last-child(2){max-width:none;min-width:18em;width:100%;white-space:normal}
@media (max-width:700px){.lakeshore-panel .lk-jobs td:nth-last-child(2){white-space:nowrap}}
.lakeshore-panel .lk-jobs td:last-child{padding-right:0}
.lk-jobs .lk-id,.lakeshore-panel.lk-entry>.lk-id{display:block;width:9.5ch;overflow:hidden;
text-overflow:ellipsis;direction:rtl;white-space:nowrap}
.lakeshore-panel .lk-best td{background:rgba(59,116,216,.13)}
td .lk-bar{display:inline-block;width:60px;margin:0 6px 2px 0;vertical-align:middle}
.lk-fig{margin-top:6px}
.lk-fig img,.lk-html img{max-width:100%;height:auto;background:#fff;border-radius:3px}
.lk-slider{display:block;width:100%;max-width:360px;margin:2px 0;accent-color:var(--lk-accent)}
.lk-fig .lk-cap{font-size:11px}
.lk-html{overflow:auto;max-height:360px;contain:content}
.lk-record .lk-html:has(table){max-height:none}
.lk-fig .lk-html :is(h1,h2,h3,h4,h5,h6){font-size:15px;font-weight:600;line-height:1.5;margin:6px 0 2px}
.lk-fig .lk-html :is(ul,ol,blockquote){margin:4px 0}
.lakeshore-panel pre b{font-weight:600}
.lakeshore-panel summary{cursor:pointer}
.lakeshore-panel.lk-details{font-size:12px;margin-top:4px}
.lk-details>summary{opacity:.72;width:fit-content}
.lakeshore-panel.lk-details .lk-id{opacity:1;margin-right:10px}
.jp-OutputArea-child:has(>*>.lk-blank){display:none}
"""


STYLE: Final = _RULES.replace("\n", "") + chart_style.STYLE
"""The whole stylesheet on one line. A page may contain several copies."""


def stand_in_html(record: str, key: str) -> str:
    """Wrap a record so that the rules from `hiding` hide it while the view is alive.

    In JupyterLab and Notebook 7, the wrapper also hides the preceding output while that output has no view
    and shows only an error about the missing widget model.
    """
    child = ".jp-OutputArea-child"
    css = f"{child}:not(:has(.lakeshore-view)):has(+{child} .lk-stand-in){{display:none}}"
    return f'<style>{css}</style><div class="lk-s-{key} lk-stand-in">{record}</div>'


def hiding(key: str) -> str:
    """Return the CSS rules with which a view hides its stand-in. The rules disappear with the view.

    After a kernel restart, the view remains but is disconnected. The stand-in is then shown instead.
    """
    # Only the first selector has the key, since a browser evaluates equal ``:has()`` selectors once.
    child = ".jp-OutputArea-child"
    alive = f"{child}:has(.lakeshore-view:not(.jupyter-widgets-disconnected))"
    dead = f"{child}:has(.lakeshore-view.jupyter-widgets-disconnected)"
    return (
        f".lk-s-{key},{alive}+{child}:has(>*>.lk-stand-in){{display:none}}"
        f"{dead}+{child} .lk-stand-in{{display:block}}{dead}:has(+{child} .lk-stand-in){{display:none}}"
    )


def more_details_html(state: PanelState) -> str:
    """Return the packages of a job and, while it runs, its stack."""
    html = f'<div class="lk-mute">submitted with {escape(state.packages)}</div>' if state.packages else ""
    lines = [escape(line, quote=False) for line in state.stack]
    if not lines:
        return html
    heading, *calls = lines
    n_calls = len(calls)
    while len("\n".join(calls).encode()) > _STACK_BYTES:
        del calls[0]
    text = "\n".join([heading, *(["  ..."] if len(calls) < n_calls else []), *calls])
    return f'{html}<div class="lakeshore-panel mathjax_ignore tex2jax_ignore"><pre>{text}</pre></div>'


def fields_table(rows: Sequence[Sequence[tuple[str, Any]]]) -> str:
    """Return rows of (key, value) pairs as a table with one column for each key and aligned decimals."""
    values = [dict(row) for row in rows]
    # The number of steps belongs to the progress bar. A `total` that changes, or stands alone, is data.
    hides_total = len(values) > 1 and all(
        "step" in row and row.get("total") == values[0].get("total") for row in values
    )
    keys = list(dict.fromkeys(key for row in values for key in row if not (hides_total and key == "total")))
    n_hidden = len(keys) - COLUMNS_SHOWN
    keys = keys[:COLUMNS_SHOWN]
    columns = [column_texts([row.get(key) for row in values]) for key in keys]
    sides = ["" if numeric else LEFT for _, numeric in columns]
    head = "".join(f"<th{side}>{escape(key)}" for key, side in zip(keys, sides, strict=True))
    body = "".join(
        "<tr>" + "".join(f"<td{side}>{escape(cell)}" for side, cell in zip(sides, cells, strict=True))
        for cells in zip(*(cells for cells, _ in columns), strict=True)
    )
    more = f"<div>+{n_hidden} more keys</div>" if n_hidden > 0 else ""
    table = f'<table><thead align="right"><tr>{head}<tbody align="right">{body}</table>'
    return f'<div class="lk-scroll" tabindex="0">{table}{more}</div>'


class Plots(NamedTuple):
    """The plots of a record, the metrics that they leave out, and the numbers of shown and other plots."""

    html: str
    rest: list[Metric]
    n_shown: int
    n_hidden: int


def record_plots(metrics: Mapping[str, Metric], first: str = "") -> Plots:
    """Return as many plots as fit in a record. The plot with the key `first` leads."""
    groups = grouped(metrics, first)
    shown = groups[:RECORD_PLOTS]
    while len((html := groups_html(shown)).encode()) > PLOT_BYTES:
        shown.pop()
    return Plots(html, unplotted(metrics, shown), len(shown), len(groups) - len(shown))


def unplotted(metrics: Mapping[str, Metric], groups: Sequence[Sequence[Metric]]) -> list[Metric]:
    """Return the metrics that are neither a line nor the x axis in the plots of these groups."""
    shown = {name for group in groups for metric in group for name in (metric.key, metric.axis)}
    return [metric for key, metric in metrics.items() if key not in shown]


def choices(metrics: Mapping[str, Metric]) -> list[tuple[str, str]]:
    """Return the label and the key of each plot that a user can choose."""
    return [(clip(", ".join(each.key for each in group), 60), group[0].key) for group in grouped(metrics)]


def numbers_html(metrics: Iterable[Metric], most: int) -> str:
    """Return the newest value and a sparkline of up to `most` metrics."""
    metrics = list(metrics)
    if not metrics or not most:
        return ""
    cells = []
    for metric in metrics[:most]:
        label = f'<span class="lk-mute">{escape(clip(metric.key, 40))}</span>'
        line = sparkline(metric) if metric.key != metric.axis else ""
        # Non-breaking spaces keep the three parts together if there is no stylesheet.
        parts = filter(None, [label, f"<b>{escape(number(metric.value))}</b>", line])
        cells.append(f'<span class="lk-num">{NO_BREAK.join(parts)}</span>')
    if len(metrics) > most:
        cells.append(f"+{len(metrics) - most} more")
    return f'<div class="lk-nums" style="margin:4px 0">{SEPARATOR.join(cells)}</div>'
