"""Render a job's printed text like a terminal, with ANSI colours, carriage returns, backspaces and tabs.

The text is untrusted. `Terminal` keeps a limited number of lines, and retains only the colours and text
styles of `Pen` from escape sequences.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, replace
from html import escape
from itertools import groupby, islice, repeat
from operator import itemgetter
from typing import Any, Final

from lakeshore.base.text import visible

MAX_COLUMNS = 400
MAX_LINES = 200
ROWS_ABOVE = 30
"""How many lines the cursor can move up."""
MAX_FEED = 64 * 1024
"""Maximum number of characters processed in one `feed` call. The newest characters are kept."""

_TOKEN = re.compile(
    r"\x1b\[(?P<args>[0-?]*)[ -/]*(?P<final>[@-~])"
    r"|(?P<osc>\x1b[\]PX^_][^\x07\x1b]{0,4096}(?:\x07|\x1b\\)?)"
    r"|(?P<esc>\x1b[^\[\]PX^_]?)"
    r"|(?P<move>[\r\n\b\t])"
    r"|(?P<text>[^\x00-\x1f\x7f-\x9f]+)"
    r"|(?P<other>.)",
    re.DOTALL,
)
_CUT = re.compile(r"\x1b(?:\[[0-?]*[ -/]*)?\Z")
_LONGEST_CUT = 64


@dataclass(frozen=True, slots=True)
class Pen:
    """The style of a character. A colour is ``""`` (the default), ``"0"``-``"15"`` or ``"#rrggbb"``."""

    fg: str = ""
    bg: str = ""
    bold: bool = False
    dim: bool = False
    italic: bool = False
    underline: bool = False
    inverse: bool = False


PLAIN = Pen()
Line = tuple[tuple[str, Pen], ...]
"""Runs of text, each with its pen."""
_Row = tuple[list[tuple[str, Pen]], int]
"""The characters of a line with their pens, and the number of characters that did not fit."""


class Terminal:
    """The last `MAX_LINES` lines of a text stream. Lines longer than `MAX_COLUMNS` are truncated."""

    def __init__(self) -> None:
        self._finished: deque[_Row] = deque(maxlen=MAX_LINES)
        self._above: deque[_Row] = deque()
        self._below: list[_Row] = []
        self._cells: list[tuple[str, Pen]] = []
        self._column = 0
        self._over = 0
        self._pen = PLAIN
        self._incomplete = self._flood = ""

    def feed(self, text: str) -> None:
        """Add output."""
        if len(text) > MAX_FEED:
            self._flood = text[-MAX_FEED:]  # it waits, since the next one may push it out of view
        else:
            self._take_flood()
            self._take(text)

    def _take_flood(self) -> None:
        if self._flood:
            self._new_line()
            text, self._flood, self._incomplete = self._flood, "", ""
            self._take(text)

    def _take(self, text: str) -> None:
        text = self._incomplete + text
        self._incomplete = ""
        cut = _CUT.search(text, max(0, len(text) - _LONGEST_CUT))
        if cut is not None:
            text, self._incomplete = text[: cut.start()], cut[0]
        for token in _TOKEN.finditer(text):
            kind = token.lastgroup
            if kind == "text":
                self._write(token[0])
            elif kind == "move":
                self._move(token[0])
            elif kind == "final":
                self._control(token["args"], token["final"])
            elif kind == "other":
                self._write(visible(token[0]) if token[0] != "\x07" else "")

    def divide(self, label: str) -> None:
        """Add a line with a divider, such as ``"attempt 2"``."""
        self._take_flood()
        while self._below:
            self._new_line()
        if self._cells:
            self._new_line()
        self._finished.extend(self._above)
        self._above.clear()
        self._finished.append(([(f"\u2500\u2500 {label} \u2500\u2500", Pen(dim=True))], 0))

    def lines(self, n: int) -> list[Line]:
        """Return the last `n` lines, including the unfinished line."""
        self._take_flood()
        rows = [*self._above, (self._cells, self._over), *reversed(self._below)]
        while len(rows) > len(self._above) and not rows[-1][0]:
            rows.pop()
        # Only these rows are converted, because most lines of a fast loop scroll past between two updates.
        return [_line(*row) for row in [*self._finished, *rows][-n:]] if n > 0 else []

    def _write(self, text: str) -> None:
        shown = text[: max(0, MAX_COLUMNS - self._column)]
        self._over += len(text) - len(shown)
        if not shown:
            return
        if self._column > len(self._cells):
            self._cells.extend([(" ", PLAIN)] * (self._column - len(self._cells)))
        self._cells[self._column : self._column + len(shown)] = zip(shown, repeat(self._pen))
        self._column += len(shown)

    def _move(self, char: str) -> None:
        if char == "\n":
            self._new_line()
        elif char == "\r":
            self._column = self._over = 0
        elif char == "\b":
            self._column = max(0, self._column - 1)
        else:
            self._write(" " * (8 - self._column % 8))

    def _control(self, args: str, final: str) -> None:
        if final == "m":
            self._pen = _sgr(self._pen, args)
        elif final == "K" and args in ("", "0"):
            del self._cells[self._column :]
        elif final == "K":
            self._cells, self._column = [], 0

        elif final == "A":  # cursor up, used by nested progress bars
            for _ in range(min(int(args) if args.isdecimal() else 1, len(self._above))):
                self._below.append((self._cells, self._over))
                self._cells, self._over = self._above.pop()

    def _new_line(self) -> None:
        self._above.append((self._cells, self._over))
        if len(self._above) > ROWS_ABOVE:
            self._finished.append(self._above.popleft())
        self._cells, self._over = self._below.pop() if self._below else ([], 0)
        self._column = 0


def _line(cells: list[tuple[str, Pen]], over: int) -> Line:
    runs = [(visible("".join(map(itemgetter(0), run))), pen) for pen, run in groupby(cells, itemgetter(1))]
    if over:
        runs.append((f"\u2026 +{over:,} characters", Pen(dim=True)))
    return tuple(runs)


def line_text(line: Line) -> str:
    """Return a line as plain text."""
    return "".join(text for text, _ in line).rstrip()


_SWITCHES: dict[int, dict[str, Any]] = {
    1: {"bold": True},
    2: {"dim": True},
    3: {"italic": True},
    4: {"underline": True},
    7: {"inverse": True},
    22: {"bold": False, "dim": False},
    23: {"italic": False},
    24: {"underline": False},
    27: {"inverse": False},
    39: {"fg": ""},
    49: {"bg": ""},
}


def _sgr(pen: Pen, args: str) -> Pen:
    codes = (
        int(part) if part.isascii() and part.isdigit() and len(part) < 4 else 0
        for part in args[:200].split(";")
    )
    for code in codes:
        if code == 0:
            pen = PLAIN
        elif code in _SWITCHES:
            pen = replace(pen, **_SWITCHES[code])
        elif code in (38, 48):
            colour = _extended(codes)
            pen = replace(pen, fg=colour) if code == 38 else replace(pen, bg=colour)
        elif 30 <= code <= 37 or 90 <= code <= 97:
            pen = replace(pen, fg=str(code - 30 if code < 40 else code - 82))
        elif 40 <= code <= 47 or 100 <= code <= 107:
            pen = replace(pen, bg=str(code - 40 if code < 50 else code - 92))
    return pen


def _extended(codes: Iterator[int]) -> str:
    """Consume an indexed or an RGB colour. An unknown mode consumes all remaining codes."""
    mode = next(codes, 0)
    values = bytes(min(code, 255) for code in islice(codes, {5: 1, 2: 3}.get(mode)))
    if mode == 5 and values:
        return _indexed(values[0])
    if mode == 2 and len(values) == 3:
        return f"#{values.hex()}"
    return ""


def _indexed(n: int) -> str:
    if n < 16:
        return str(n)
    if n >= 232:
        return f"#{8 + 10 * (n - 232):02x}" + f"{8 + 10 * (n - 232):02x}" * 2
    n -= 16
    steps = (0, 95, 135, 175, 215, 255)
    return f"#{steps[n // 36]:02x}{steps[n // 6 % 6]:02x}{steps[n % 6]:02x}"


# Lines are rendered as HTML that is readable on white and on black. JupyterLab strips ``<style>`` from
# untrusted notebooks and GitHub also strips inline styles, so text styles are elements and colours inline.

PALETTE: Final = 2 * ["#767676", "#d13a40", "#23863a", "#94700a", "#3b74d8", "#a951c0", "#137f88", "#767676"]
"""The sixteen ANSI colours, each with a contrast of about 4.5:1 on both white and black."""
_DARKEST, _LIGHTEST = 0.13, 0.22
"""The luminance of text without a background colour is clamped to this range."""


def line_html(line: Line) -> str:
    """Return a line as escaped HTML, with inline colours and with elements for text styles."""
    return "".join(_run_html(text, pen) for text, pen in line)


def _run_html(text: str, pen: Pen) -> str:
    body = escape(text, quote=False)
    if pen == PLAIN:
        return body
    for tag, on in (("u", pen.underline), ("i", pen.italic), ("b", pen.bold)):
        if on:
            body = f"<{tag}>{body}</{tag}>"
    style = _style(pen)
    return f'<span style="{style}">{body}</span>' if style else body


def _style(pen: Pen) -> str:
    fg, bg = (pen.bg, pen.fg or "7") if pen.inverse else (pen.fg, pen.bg)
    rules = []
    if bg:
        behind = _hex(bg)
        light = _luminance(behind) > 0.18
        rules += [f"background-color:{behind}", f"color:{'#000' if light else '#fff'}"]
    elif fg:
        rules.append(f"color:{_readable(_hex(fg))}")
    if pen.dim:
        rules.append("opacity:.72")
    return ";".join(rules)


def _hex(colour: str) -> str:
    return colour if colour.startswith("#") else PALETTE[int(colour)]


def _linear(colour: str) -> list[float]:
    """Return the linear RGB channels, as in the WCAG 2.1 definition of relative luminance."""
    channels = [int(colour[i : i + 2], 16) / 255 for i in (1, 3, 5)]
    return [c / 12.92 if c <= 0.03928 else ((c + 0.055) / 1.055) ** 2.4 for c in channels]


def _luminance(colour: str) -> float:
    red, green, blue = _linear(colour)
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


def _readable(colour: str) -> str:
    have = _luminance(colour)
    want = min(_LIGHTEST, max(_DARKEST, have))
    if want == have:
        return colour
    light = _linear(colour)
    if want < have:
        light = [c * want / have for c in light]
    else:
        white = (want - have) / (1 - have)
        light = [c + (1 - c) * white for c in light]
    channels = [12.92 * c if c <= 0.0031308 else 1.055 * c ** (1 / 2.4) - 0.055 for c in light]
    return "#" + "".join(f"{round(255 * c):02x}" for c in channels)
