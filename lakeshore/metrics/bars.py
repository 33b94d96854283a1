"""Reads progress bars: the text of tqdm and Keras, and HTML with a ``<progress>`` element."""

from __future__ import annotations

import html
import re
from typing import Final, NamedTuple

_TQDM: Final = re.compile(
    r" \[\d+:\d\d(?::\d\d)?(?:<(?P<left>[\d:]+|\?))?, *(?:[\d.]+[kMG]?|\?) ?[\w ]*/[^,\]]*"
    r"(?:, (?P<postfix>(?:[^\[\]]++|\[[^\[\]]*+\])*+))?(?P<end>\]?)"
)
_COUNTS: Final = re.compile(r"(\d{1,18})(?:/(\d{1,18}|\?)|[A-Za-z]*)")
_PERCENT: Final = re.compile(r"(\d{1,3})%$")
_KERAS: Final = re.compile(
    r" *(\d{1,18})/(\d{1,18}|Unknown) (?:━+ |\[[=>.]+\] )?(?:- )?(?:ETA: )?(\d+s|\d+(?::\d\d){1,2})"
    r"(?: -)?(?: \d+[mu]?s/\w+)?(?: - (.*))? *$"
)
_KERAS_TIME: Final = re.compile(r" - \d+s(?: \d+[mu]?s/\w+)? - ")
_PROGRESS: Final = re.compile(r"<progress\b([^<>]*)>([^<]*</progress>[^<]*)?")
_ATTRIBUTE: Final = re.compile(r"\b(value|max)=['\"]?(\d{1,18})")
_HTML_LEFT: Final = re.compile(r"(?:<|&lt;) ?(\d+(?::\d\d){1,2})")
_CELL: Final = re.compile(r"<t[hd]\b[^<>]*>([^<]*)")


class Bar(NamedTuple):
    """One state of a progress bar.

    Attributes
    ----------
    left : float or None
        The remaining seconds that the bar shows.
    postfix : str
        The text that may contain metrics.
    rest : str
        What was printed after the bar on the same line.
    """

    done: float
    total: float | None
    left: float | None = None
    description: str = ""
    postfix: str = ""
    rest: str = ""


def loop_bar(line: str) -> Bar | None:
    """Parse tqdm's ``train:  45%|███  | 45/100 [00:03<00:04, 12.1it/s, loss=0.41]``."""
    times = _TQDM.search(line)
    if times is None:
        return None
    head, _, counts = line[: times.start()].rpartition(" ")
    description = head
    if head.endswith("|"):  # the drawn bar is between two of these
        description = head.rsplit("|", 2)[0]
    percent = _PERCENT.search(description[-4:])
    if percent:
        description = description.removesuffix(percent[0])
    description = description.strip(" :")
    exact = _COUNTS.fullmatch(counts)
    if exact:
        done = float(exact[1])
        total = None if exact[2] in (None, "?", "0") else float(exact[2])
    elif percent:  # the counts are abbreviated, as in 1.2M/3.4M
        done = int(percent[1]) / 100
        total = 1.0
    else:
        return None
    postfix = times["postfix"] or ""
    if not times["end"]:  # the line was cut to the bar's width, possibly within a number
        postfix = postfix.rpartition(",")[0]
    return Bar(done, total, _seconds(times["left"]), description, postfix, line[times.end() :].strip())


def epoch_bar(line: str) -> Bar | None:
    """Parse a line of Keras, such as ``12/32 ━━━━━━ 3s 5ms/step - loss: 0.41``."""
    found = _KERAS.match(line)
    if found is None:
        return None
    done, total, time, postfix = found.groups("")
    # An update may not have overwritten all of the previous one.
    postfix = _KERAS_TIME.split(postfix)[-1].partition("- ETA")[0]
    if total in ("Unknown", "0"):  # Keras then shows the elapsed time instead of the remaining time
        return Bar(float(done), None, postfix=postfix)
    return Bar(float(done), float(total), _seconds(time), postfix=postfix)


def html_bar(markup: str) -> Bar | None:
    """Return the first ``<progress>`` element of a display."""
    found = _PROGRESS.search(markup)
    if found is None:
        return None
    attributes = dict(_ATTRIBUTE.findall(found[1]))
    if len(attributes) < 2:
        return None
    left = _HTML_LEFT.search(markup[found.end(1) : found.end(1) + 200])
    return Bar(float(attributes["value"]), float(attributes["max"]) or None, _seconds(left and left[1]))


def html_rows(markup: str, start: int) -> tuple[list[str], list[list[str]]]:
    """Return the header of a display's first table, and its other rows from the one at index `start`."""
    rows = markup.partition("</table>")[0].split("<tr")[1:]
    if not rows:
        return [], []
    return _cells(rows[0]), [_cells(row) for row in rows[1 + start :]]


def _cells(row: str) -> list[str]:
    return [html.unescape(cell).strip() for cell in _CELL.findall(row)]


def _seconds(text: str | None) -> float | None:
    """Parse a time such as ``12s``, ``03:20`` or ``1:03:20``."""
    parts = (text or "").removesuffix("s").split(":")
    if len(parts) > 3 or not all(part.isdecimal() and len(part) < 10 for part in parts):
        return None
    return float(sum(int(part) * 60**n for n, part in enumerate(reversed(parts))))
