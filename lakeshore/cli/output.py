"""The output of the commands: exit codes, tables, JSON, logs and progress bars.

In text output, control characters that a job wrote are replaced with visible symbols. The functions import
what only they need, so that ``lakeshore kernel run`` starts quickly.
"""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import datetime as dt
import functools
import json as jsonlib
import math
import os
import re
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from pprint import pformat
from typing import TYPE_CHECKING, Any, Final, TextIO

import typer

from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import age, one_line, plural, timestamp, visible
from lakeshore.errors import LakeshoreError

if TYPE_CHECKING:
    from rich.text import Text

    from lakeshore.inventory import Inventory
    from lakeshore.operations.summary import JobSummary, QueueSummary

FAILED: Final = 1
"""The exit code if a job failed, a check found a fault, or an action could not be carried out."""
USAGE: Final = 2
UNREACHABLE: Final = 3
INTERRUPTED: Final = 130

_COLUMN_WIDTH = 20
"""A column after the first may be truncated to this width."""
_LAST_COLUMN_WIDTH = 12
"""The last column of a table may be truncated to this width."""
_STYLES = {"queued": "dim", "running": "cyan", "succeeded": "green", "failed": "red", "cancelled": "yellow"}


def answer(data: Any, text: str | Callable[[Any], None], *, json: bool) -> None:
    """Print `data` as JSON if `json` is true. Otherwise print `text`, or call it with `data`."""
    if json:
        print(to_json(data, indent=2))  # noqa: T201 - what a command line is for
    elif callable(text):
        text(data)
    else:
        _print(text)


def _print(text: str) -> None:
    print(visible(text))  # noqa: T201 - as above


def note(text: object) -> None:
    """Print a message from lakeshore itself on stderr."""
    typer.echo(shorten_ids(f"lakeshore: {text}"), err=True)


def explain(error: Exception) -> str:
    """Return an error's message, with command-line options in place of Python argument names."""
    return error.for_command_line() if isinstance(error, LakeshoreError) else str(error)


# Tables


def print_jobs(jobs: Sequence[JobSummary]) -> None:
    """Print a list of jobs."""
    from rich.text import Text

    from lakeshore.operations.summary import JOB_COLUMNS, job_table

    def styled(heading: str, text: str) -> str | Text:
        if heading == "state":
            return Text(one_line(text), style=_STYLES.get(text, ""))
        return Text(text, no_wrap=True, overflow="ellipsis") if heading in ("job", "notebook") else text

    droppable = sorted((column.drop_order, column.heading) for column in JOB_COLUMNS if column.drop_order)
    print_table(
        [{heading: styled(heading, text) for heading, text in row.items()} for row in job_table(jobs)],
        optional=[heading for _, heading in droppable],
        if_empty="no jobs",
    )


def print_job(fields: Mapping[str, str]) -> None:
    """Print the fields of one job."""
    from lakeshore.operations.summary import CODE_FIELDS

    for label, text in fields.items():
        _print(f"\n{label}:\n{text}" if label in CODE_FIELDS else f"{label:>16}  {text}")


def print_queues(queues: Sequence[QueueSummary]) -> None:
    """Print each queue's job counts by state, and its limits."""
    from lakeshore.operations.summary import queue_table

    print_table(queue_table(queues), if_empty="no queues")


def print_schedules(cells: list[dict[str, str]]) -> None:
    """Print a list of schedules, given the `schedule_cells` of each."""
    print_table(
        cells,
        optional=("last id", "job", "last job", "tz", "queue"),
        if_empty="no schedules. To create one, run: lakeshore submit MODULE:FUNCTION --cron '0 3 * * *'",
    )


def print_workers(
    rows: list[dict[str, Any]],
    *,
    inventories: dict[str, Inventory],
    with_gone: bool,
    if_empty: str | None = None,
) -> None:
    """Print a list of workers. Workers that are gone are only counted, unless `with_gone` is true."""
    from lakeshore.operations.mismatch import inventory_cells

    gone = [row for row in rows if row["gone"]]
    has_owners = any(row.get("owner") for row in rows if with_gone or not row["gone"])
    print_table(
        [
            {
                "worker": row["worker_id"],
                **({"owner": row.get("owner", "")} if has_owners else {}),
                **{name: row[name] for name in ("queue", "host", "pid", "version")},
                "seen": age(row["seen_at"]),
                "running": row["running"],
                **(inventory_cells(inventories.get(row["worker_id"])) if inventories else {}),
                **({"state": "gone" if row["gone"] else "here"} if with_gone else {}),
            }
            for row in rows
            if with_gone or not row["gone"]
        ],
        optional=("packages", "platform", "version", "host", "pid", "python", "gpus", "seen", "queue"),
        if_empty=f"{if_empty or ('no workers are running' if rows else 'no worker has polled yet')}. "
        "To start one, run: lakeshore worker start --queue NAME",
    )
    if gone and not with_gone:
        running = sum(row["running"] for row in gone)
        jobs = f", with {running} running {plural(running, 'job')} that will run again" if running else ""
        count = f"{len(gone)} more {'worker is' if len(gone) == 1 else 'workers are'}"
        _print(f"{count} gone{jobs}. Use --all to list all workers.")


def print_tokens(rows: list[dict[str, Any]]) -> None:
    """Print a list of tokens, without their secrets."""
    has_users = any(row["user"] for row in rows)
    print_table(
        [
            {
                **{name: row[name] for name in ("id", "role", "state", "namespace")},
                **({"user": row["user"] or ""} if has_users else {}),
                "last used": "never" if row["last_used_at"] is None else timestamp(row["last_used_at"]),
                "until": "" if row["expires_at"] is None else timestamp(row["expires_at"]),
                "name": row["name"],
            }
            for row in rows
        ],
        optional=("last used", "until", "name", "namespace"),
        if_empty="no tokens. To create one, run: lakeshore token create --user NAME",
    )


def print_findings(rows: list[dict[str, Any]]) -> None:
    """Print the findings of `lakeshore doctor`."""
    marks = {"ok": ("ok", "green"), "note": ("note", "yellow"), "fault": ("FAULT", "red")}
    for row in rows:
        mark, style = marks[row["state"]]
        _print_styled((mark.ljust(6), style), (row["check"].ljust(14), "bold"), (row["found"], ""))
        if row["fix"] and row["state"] != "ok":
            _print_styled((" " * 22, ""), (f"→ {row['fix']}", ""))
    faults = sum(row["state"] == "fault" for row in rows)
    _print(f"{faults} {plural(faults, 'fault')} to fix" if faults else "no faults found")


def print_outcomes(rows: list[dict[str, Any]]) -> None:
    """Print which rules of the plane contract passed."""
    for row in rows:
        mark, style = ("passed", "green") if row["ok"] else ("FAILED", "red")
        _print_styled((mark, style), (row["rule"], "bold"), (row["says"], ""))
        if row["detail"]:  # the reason for a failure, or for skipping the rule
            _print("\n".join(f"         {line}" for line in row["detail"].strip().splitlines()))
    _print(f"{sum(row['ok'] for row in rows)} of {len(rows)} rules passed")


def _print_styled(*cells: tuple[str, str]) -> None:
    """Print ``(text, style)`` pairs on one line, without wrapping."""
    from rich.console import Console
    from rich.text import Text

    text = Text("  ").join(Text(visible(cell), style) for cell, style in cells)
    Console(highlight=False, markup=False, soft_wrap=True).print(text)


def print_table(rows: list[dict[str, Any]], *, if_empty: str, optional: Sequence[str] = ()) -> None:
    """Print rows as a table. On a narrow terminal, the `optional` columns are dropped in the given order."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    console = Console(width=None if sys.stdout.isatty() else 240, highlight=False, markup=False)
    if not rows:
        return console.print(if_empty)
    cells = [
        {
            name: cell if isinstance(cell, Text) else Text("" if cell is None else one_line(str(cell)))
            for name, cell in row.items()
        }
        for row in rows
    ]
    widths = {name: max(len(name), *(row[name].cell_len for row in cells)) for name in rows[0]}
    for name in optional:
        first, *others = widths.values()
        *others, last = first, *(min(width, _COLUMN_WIDTH) for width in others)
        if sum(others) + 2 * len(others) + min(last, _LAST_COLUMN_WIDTH) <= console.width:
            break
        widths.pop(name, None)
    table = Table(box=None, pad_edge=False, header_style="bold")
    for number, name in enumerate(widths):
        table.add_column(name, no_wrap=number == 0, overflow="ellipsis" if number else "fold")
    for row in cells:
        table.add_row(*(row[name] for name in widths))
    return console.print(table)


# Values


def print_value(value: Any) -> None:
    """Print one value in a readable form."""
    _print(value if isinstance(value, str) else pformat(value, width=100, sort_dicts=False))


def print_line(value: Any, *, json: bool) -> None:
    """Print one value of a stream on its own line, and flush the output."""
    text = to_json(value) if json else visible(value if isinstance(value, str) else repr(value))
    print(text, flush=True)  # noqa: T201 - as above


def has_unicode() -> bool:
    """Return whether the output can encode all characters. On Windows, a pipe or a file usually cannot."""
    return str(getattr(sys.stdout, "encoding", None) or "utf").lower().startswith("utf")


def to_json(value: Any, indent: int | None = None) -> str:
    """Return a value as JSON, escaping the characters that a terminal would interpret or cannot encode."""
    try:
        text = jsonlib.dumps(_plain(value), indent=indent, ensure_ascii=not has_unicode())
    except RecursionError:
        raise ValueError(
            "--json: cannot convert the value to JSON, because it contains itself or is nested too deeply."
        ) from None
    return _ACTIVE.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def _plain(value: Any) -> Any:
    """Convert a value to JSON types. A dict whose keys would collide becomes a list of pairs."""
    if value is None or isinstance(value, (str, int)):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else repr(value)
    if isinstance(value, Mapping):
        return _plain_object(list(value.items()))
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: _plain(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if isinstance(value, (list, tuple, deque)):
        return [_plain(item) for item in value]
    if isinstance(value, (set, frozenset)):
        return [_plain(item) for item in sorted(value, key=repr)]
    if isinstance(value, (bytes, bytearray)):
        return {"base64": base64.b64encode(value).decode()}
    if isinstance(value, (dt.date, dt.time)):
        return value.isoformat()
    if getattr(getattr(value, "dtype", None), "kind", "") in ("M", "m"):  # tolist gives bare integers
        return _plain(value.astype(str).tolist())
    if (type(value).__module__.partition(".")[0], type(value).__name__) in _PANDAS:
        return _plain_pandas(value)
    for method in ("to_pylist", "to_dicts", "tolist", "model_dump"):  # of pyarrow, polars, numpy and pydantic
        if not isinstance(value, type) and callable(convert := getattr(value, method, None)):
            return _plain(convert())
    if type(value).__module__.partition(".")[0] not in sys.stdlib_module_names:  # such as a Decimal or a Path
        _say_as_text(type(value).__name__)
    return str(value)


@functools.cache  # once for each type, also in a long stream
def _say_as_text(kind: str) -> None:
    note(
        f"{visible(kind)} cannot be converted to JSON, so it is printed as a string. To get the object, call "
        "q.result(ID) in Python."
    )


_PANDAS: Final = (("pandas", "Series"), ("pandas", "DataFrame"))


def _plain_object(items: list[tuple[Any, Any]]) -> Any:
    """Return a JSON object for these items, or a list of pairs if their keys would collide."""
    names = (key.isoformat() if isinstance(key, (dt.date, dt.time)) else key for key, _ in items)
    table = {
        name if isinstance(name, str) else repr(name): _plain(item)
        for name, (_, item) in zip(names, items, strict=True)
    }
    return table if len(table) == len(items) else [[_plain(key), _plain(item)] for key, item in items]


def _plain_pandas(value: Any) -> Any:
    """Convert a DataFrame to records, and a Series to a list, or to an object if its index has labels."""
    has_labels = type(value.index).__name__ != "RangeIndex"
    if type(value).__name__ == "Series":
        return _plain_object(list(value.items())) if has_labels else [_plain(item) for item in value]
    if has_labels:
        with contextlib.suppress(ValueError):  # a column has the index's name
            value = value.reset_index()
    return _plain(value.to_dict("records"))


# Logs. Escape sequences can move a terminal's cursor, set its title or fill the clipboard, so only the color
# sequences of a job's log are passed on.

RESET = "\x1b[0m"
"""Resets all colors."""

_SEQUENCE = re.compile(
    r"(?P<colour>\x1b\[[0-9;:]*m)"
    r"|\x1b\[[0-?]*[ -/]*[@-~]"
    r"|\x1b[\]PX^_][^\x07\x1b]*(?:\x07|\x1b\\)?"
    r"|\x1b[ -/]*[0-Z\\^-~]?"
    r"|[\x07\x08]"
)
_ACTIVE = re.compile("[\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060\u2066-\u2069\ufeff\ud800-\udfff]")


def last_lines(entries: list[dict[str, Any]], count: int) -> list[dict[str, Any]]:
    """Return the log entries for the last `count` lines. A rich display counts as one line."""
    end: list[dict[str, Any]] = []
    for entry in reversed(entries):
        text = entry.get("text")
        continues = bool(end) and isinstance(text, str) and not text.endswith("\n")  # in the next entry
        if count <= 0 and not continues:
            break
        if isinstance(text, str):
            lines = text.splitlines(keepends=True)
            count += continues
            if len(lines) > count:
                return [{**entry, "text": "".join(lines[len(lines) - count :])}, *end[::-1]]
            count -= len(lines)
        else:
            count -= 1
        end.append(entry)
    return end[::-1]


def has_colours(file: TextIO) -> bool:
    """Return whether a stream is a terminal with colors enabled (see https://no-color.org)."""
    return file.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def log_text(text: str, *, colours: bool) -> str:
    """Remove the escape sequences from a job's output.

    Parameters
    ----------
    text : str
        The output as the job printed it.
    colours : bool
        Keep the color sequences and the carriage returns of progress bars, for a terminal.
    """
    parts: list[str] = []
    end = 0
    for match in _SEQUENCE.finditer(text):
        parts.append(_log_lines(text[end : match.start()], colours))
        if colours and match["colour"]:
            parts.append(match["colour"])
        end = match.end()
    return "".join([*parts, _log_lines(text[end:], colours)])


def _log_lines(text: str, carriage_returns: bool) -> str:
    parts = map(visible, text.replace("\r\n", "\n").split("\r"))
    return ("\r" if carriage_returns else "\n").join(parts)


# Progress

Show = Callable[[float, float | None, str | None], object]
"""A function that receives the amount done, the total (None if unknown), and a note."""


@contextlib.contextmanager
def progress_bar(label: str, *, quiet: bool = False) -> Iterator[Show]:
    """Display a progress bar on stderr if it is a terminal, and yield the function that updates the bar."""
    if quiet or not sys.stderr.isatty():
        yield lambda done, total, note: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

    console = Console(stderr=True, highlight=False, markup=False)
    text_column = TextColumn("{task.description}", markup=False)
    with Progress(
        text_column, BarColumn(bar_width=30), TimeElapsedColumn(), console=console, transient=True
    ) as progress:
        task = progress.add_task(label, total=None)

        def show(done: float, total: float | None, note: str | None) -> None:
            description = one_line(f"{label} {note}" if note else label)
            progress.update(task, completed=done, total=total, description=description)

        yield show
