"""Render a job's panel as plain text, and build the phrases that the HTML panel also uses."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable

from lakeshore import settings
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import plural, precise_duration, visible, zoned_timestamp
from lakeshore.charts.numbers import number
from lakeshore.notebook.render.images import Figure
from lakeshore.notebook.render.state import PanelState
from lakeshore.notebook.render.terminal import PLAIN, Line, line_html, line_text
from lakeshore.notebook.render.values import MAX_RESULT, Shown, clip
from lakeshore.operations import scores
from lakeshore.operations.stored import Hardware
from lakeshore.planes.paths import has_files_of
from lakeshore.planes.ssh.address import SshAddress
from lakeshore.states import State

TEXT_BYTES = 5_800
"""Maximum size of the text form."""
RECORD_ROWS, RECORD_LINES = 20, 24
RESULT_LINE = 160
"""Maximum length, in characters, of a result that is shown on the same line as its caption."""
METRICS_SHOWN = 8
TRACEBACK_LINES = 30
TEXT_BUDGET = 4500
"""Bytes of HTML allowed for the values. The log and the traceback each get half as much."""
_COUNTED_SECONDS = 30.0
"""A longer wait is described by its start, which stays true when the panel has become `Quiet`."""
_SAME = 400
"""The number of characters that neither a result's text nor a display's text abbreviates."""
_DEFAULT_REPR = re.compile(r"<(IPython\.[\w.]+|[\w.]+\.Styler) object( at 0x\w+)?>")
_SHARES = (1.0, 0.7, 0.5, 0.3, 0.1, 0.0)


def fitted(make: Callable[[float], str], max_bytes: int) -> str:
    """Return ``make(share)`` for the largest share of the content that fits in `max_bytes`."""
    text = ""
    for share in _SHARES:
        text = make(share)
        if len(text.encode()) <= max_bytes:
            break
    return text


def counts_text(counts: dict[str, int]) -> str:
    """Return job counts by state, such as ``"3 succeeded, 1 failed"``."""
    return ", ".join(f"{n} {state}" for state, n in counts.items() if n) or "no jobs"


def record_text(state: PanelState, now: float) -> str:
    """Return the panel as plain text: state, numbers, last values, log, error, and then the details."""
    return fitted(lambda share: _record_text(state, now, share), TEXT_BYTES)


def _record_text(state: PanelState, now: float, share: float) -> str:
    lines = [" · ".join(filter(None, [clip(state.name or "", 80), state.recorded, *facts(state, now)]))]
    lines += [_result_text(state.result, share)] if state.result and not is_displayed(state) else []
    lines.append(progress_text(state, now))
    if state.metrics:
        metrics = list(state.metrics.values())[:METRICS_SHOWN]
        lines.append("  ".join(f"{clip(metric.key, 40)} {number(metric.value)}" for metric in metrics))
    lines += map(shorten_ids, record_notes(state, now))
    if state.tail:
        lines.append(f"{tail_caption(state)}:")
        newest = state.tail[-max(1, round(RECORD_ROWS * share)) :]
        room = 100 + round(TEXT_BUDGET * share)
        texts = [(shown.shortened(room) if shown.is_running else shown).text for shown in newest]
        if share == 0:
            texts = [" ".join(clip(text, 120).split()) for text in texts]
        lines += [f"  {line}" for text in texts for line in text.splitlines() or [""]]
    lines += [state.earlier_displays, shorten_ids(state.sanitized)]
    lines += [f"{series.name or 'series'}: {series.n:,} images" for series in state.series if series.n > 1]
    lines += [f"figure: {clip(figure.text, 80 + round(520 * share))}" for figure in state.figures]
    if state.log and share:
        lines.append("log:")
        lines += [f"  {line_text(line)}" for line in newest_lines(state.log, RECORD_LINES, share)]
    if state.error:
        lines.append(f"error: {clip(state.error, 100 + round(900 * share))}")
        lines += [f"  {line}" for line in traceback_lines(state, share)]
    return "\n".join(filter(None, [*lines, " · ".join([f"job {state.id}", *details(state)])]))


def status_line(state: PanelState, now: float) -> str:
    """Return the job's state in one line, with its result or newest value."""
    words = [state.state, *facts(state, now), progress_text(state, now)]
    if state.result:
        words.append(f"result {' '.join(state.result.text.split())[:RESULT_LINE]}")
    elif state.tail:
        words.append(" ".join(state.tail[-1].text.split())[:RESULT_LINE])
    return " · ".join(word for word in words if word)


def _result_text(result: Shown | Figure, share: float) -> str:
    if is_line(result.text):
        return f"result {result.text}"
    return "\n".join(["result:", *(f"  {line}" for line in shortened(result.text, share).splitlines())])


def shortened(result: str, share: float) -> str:
    """Return as much of a result's text as its share of a panel allows."""
    return result if share == 1 else clip(result, 80 + round(MAX_RESULT / 2 * share))


def is_displayed(state: PanelState) -> bool:
    """Return whether the result is only the text of an object that a display shows better."""
    if state.shows_result:
        return True
    if not isinstance(state.result, Shown) or not state.displays:
        return False
    text, last = state.result.text, state.displays[-1]
    return text[:_SAME] == last.text[:_SAME] or bool(_DEFAULT_REPR.fullmatch(text))


def facts(state: PanelState, now: float) -> list[str]:
    """Return what the panel's heading says after the call: the attempt, the time and the last save."""
    words = [f"attempt {state.attempt}"] if state.attempt > 1 else []
    if state.is_interrupted:
        words.append("interrupted")
    if state.state != State.QUEUED:
        seconds = state.run_time(now)
        if seconds is not None:
            words.append(precise_duration(seconds))
    elif state.not_before and state.not_before > now:
        words.append(f"due at {zoned_timestamp(state.not_before)}")
    elif state.submitted_at and now - state.submitted_at > _COUNTED_SECONDS:
        words.append(f"queued since {zoned_timestamp(state.submitted_at)}")
    elif state.submitted_at:
        words.append(f"waiting {precise_duration(now - state.submitted_at)}")
    if state.saved and state.following == "live":  # a panel that is no longer updated would be wrong
        words.append(state.saved)
    return words


def details(state: PanelState) -> list[str]:
    """Return what a panel folds away beside the id: the queue, the worker, the frames and the resources."""
    words = [f"queue {clip(state.queue, 80)}"] if state.queue else []
    if state.worker:
        words.append(f"on {clip(state.place or state.worker, 60)}")
    if state.frames:
        rate = number(round(state.rate, 1) if state.rate < 100 else round(state.rate))
        frames = f"{state.frames:,} {plural(state.frames, 'frame')}"
        words.append(f"{frames}, {rate}/s" if state.rate else frames)
    if state.gap:
        words.append(f"{state.gap:,} trimmed frames not shown")
    return list(filter(None, [*words, usage_text(state)]))


def progress_text(state: PanelState, now: float) -> str:
    """Return the progress of a running job, or an empty string."""
    if state.progress is None or state.state != State.RUNNING:
        return ""
    return scores.progress_text(state.progress, state.run_time(now))


def usage_text(state: PanelState) -> str:
    """Return the resources that a running job uses, or the peak of a finished one, or an empty string."""
    if state.usage is None or state.state == State.QUEUED:
        return ""
    return state.usage.text(is_running=state.state == State.RUNNING)


def is_line(text: str) -> bool:
    """Return whether a result is short enough to be shown on the same line as its caption."""
    return len(text) <= RESULT_LINE and len(text.splitlines()) <= 1


def record_notes(state: PanelState, now: float) -> list[str]:
    """Return the notes of a record. The last note suggests the next command."""
    follow = f"follow it with `%lakeshore stream {state.id}`"
    if state.following == "detached" or (state.following == "frozen" and not state.ended):
        note = f"{state.following}: the job continues; {follow}"
    elif state.state in (State.FAILED, State.CANCELLED):
        requeue = f"`%lakeshore requeue {state.origin or state.id}`"
        note = f"run it again with {requeue}"
        if 'File "' in (state.traceback or ""):  # it ended in the user's code
            note = (
                f"inspect it with `%debug` or `%lakeshore debug {state.id}`. After a change, run its cell "
                f"again, because {requeue} runs the code as it was submitted"
            )
        if state.has_checkpoint:
            note += "; add `--resume` to continue from its checkpoint"
    elif state.following == "live" and not state.ended:
        note = f"as of {zoned_timestamp(now)}; {follow}"
    else:
        return state.notes
    return [*state.notes, note]


def tail_caption(state: PanelState) -> str:
    """Return the caption of the values."""
    if len(state.tail) == 1 and state.tail[0].is_running:
        return "text"
    return "last values" if state.frames > 1 else "value"


def newest_lines(log: list[Line], n: int, share: float) -> list[Line]:
    """Return up to `n` of the newest log lines, as many as fit in the log's share of `TEXT_BUDGET`."""
    lines: list[Line] = []
    budget = round(TEXT_BUDGET // 2 * share)
    for line in reversed(log[-n:]):
        budget -= len(line_html(line))
        if budget < 0:
            if not lines:  # a line with too many colours is still shown as plain text
                lines = [((clip(line_text(line), 120), PLAIN),)]
            break
        lines.insert(0, line)
    return lines


def traceback_lines(state: PanelState, share: float) -> list[str]:
    """Return the last lines of the traceback, or no lines if the traceback only repeats the error."""
    budget = round(TEXT_BUDGET // 2 * share)
    if not state.traceback or not budget or state.traceback.strip() == (state.error or "").strip():
        return []
    lines = [clip(line, 300) for line in state.traceback[-budget:].rstrip().splitlines()]
    return lines[-TRACEBACK_LINES:]


def place_text(hardware: Hardware, agent: str | None) -> str:
    """Return where a job ran, as in "gpubox (NVIDIA A100)". `agent` is the address of a connected host."""
    address = None if agent is None else SshAddress.read(agent)
    if address is not None and not address.is_local and not hardware["is_node"]:
        host = address.host  # the name by which the user knows it
    elif has_files_of(hardware["machine"]):
        host = settings.kernel_host() or "this machine"
    else:
        host = hardware["host"]
    names = []
    for name, count in Counter(hardware["accelerators"]).items():
        names.append(name if count == 1 else f"{count} x {name}")
    return visible(f"{host} ({', '.join(names) or 'CPU'})")
