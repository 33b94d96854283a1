"""Parse and format human-readable text: durations, sizes, times and plurals. Escape control characters."""

from __future__ import annotations

import ast
import contextlib
import datetime as dt
import math
import re
import time
import warnings
from collections.abc import Iterable, Sequence
from typing import Any, Final

_DURATION_UNITS: Final = {
    name: seconds
    for seconds, names in (
        (604800.0, "w wk wks week weeks"),
        (86400.0, "d day days"),
        (3600.0, "h hr hrs hour hours"),
        (60.0, "m min mins minute minutes"),
        (1.0, "s sec secs second seconds"),
        (0.001, "ms"),
    )
    for name in names.split()
}
_DURATION_PART: Final = re.compile(r"(\d+(?:\.\d*)?|\.\d+)\s*([a-z]*)(?:\s*,\s+|\s+and\s+|\s*)")
_CLOCK: Final = re.compile(r"(?:(\d+)(?:-| days?, ))?(\d+):([0-5]\d):([0-5]\d(?:\.\d+)?)")
"""Matches H:MM:SS, optionally preceded by days in the format of SLURM or `datetime.timedelta`."""
_ISO_DURATION: Final = re.compile(r"p((?:[\d.]+[wd])*)(?:t((?:[\d.]+[hms])+))?")
_DAYS_AGO: Final = {"today": 0, "yesterday": 1}
_SIZE_UNITS: Final = {"": 1, "k": 2**10, "m": 2**20, "g": 2**30, "t": 2**40}
_LAST_DAY: Final = 253_402_214_400.0
"""9999-12-31 in Unix seconds, the last day that `datetime` supports."""


def parse_duration(text: str) -> float:
    """Return a duration such as ``"90"``, ``"1.5h"``, ``"1h30m"``, ``"01:30:00"`` or ``"PT5M"`` in seconds.

    Raises
    ------
    ValueError
        For any other string, including negative numbers, and months and years, which have no fixed length.
    """
    lower = text.strip().lower()
    if clock := _CLOCK.fullmatch(lower):
        lower = "{}d{}h{}m{}s".format(*clock.groups("0"))
    elif iso := _ISO_DURATION.fullmatch(lower):
        lower = "".join(iso.groups(""))
    parts = [] if _DURATION_PART.sub("", lower) else _DURATION_PART.findall(lower)
    total, previous = 0.0, math.inf
    for number, unit in parts:
        # A bare number means seconds. After a unit, as in 1h30, it means the next smaller unit.
        length = _DURATION_UNITS.get(unit) if unit else {math.inf: 1.0, 3600.0: 60.0, 60.0: 1.0}.get(previous)
        if length is None or length >= previous:
            total = math.inf
            break
        total, previous = total + float(number) * length, length
    varies = re.fullmatch(r"\s*[\d.]+\s*(M|(?i:mo|months?|y|yrs?|years?))\s*", text)
    if varies or not parts or total == math.inf:
        reason = (
            " Months and years have no fixed length: use '30d' for a month, or '5min' for minutes."
            if varies
            else ""
        )
        if pair := re.fullmatch(r"(\d+):(\d\d)", lower):
            reason = " This value is ambiguous: use '{0}h{1}m' or '{0}m{1}s'.".format(*pair.groups())
        raise ValueError(
            f"{text!r} is not a duration. Expected seconds, or numbers with the units s, m, h, d or w, "
            f"such as '90s', '1h30m' or '30d'.{reason}"
        )
    return total


def parse_age(text: str) -> float:
    """Parse a duration like `parse_duration`, but reject a number without a unit.

    Use this for irreversible actions, because the user might have meant days rather than seconds.
    """
    number = text.strip()
    if re.fullmatch(r"\d+\.?\d*|\.\d+", number) and float(number) > 0:
        raise ValueError(f"{text!r} has no unit. Use {number}d (days), {number}h, {number}m or {number}s.")
    return parse_duration(number)


def parse_moment(text: str) -> float:
    """Parse an age such as ``"2d"``, or a local time such as ``"2026-05-04 12:30"``, into Unix seconds.

    An age may end in ``ago``. The words ``today``, ``yesterday`` and ``now`` are also accepted.

    Raises
    ------
    ValueError
        For any other string.
    """
    written = text.strip()
    day, space, clock = written.lower().partition(" ")
    if day == "now" and not clock:
        return time.time()
    if day in _DAYS_AGO:
        date = dt.date.fromtimestamp(time.time()) - dt.timedelta(_DAYS_AGO[day])
        written = f"{date}{space}{'0' if clock[1:2] == ':' else ''}{clock}"
    with contextlib.suppress(ValueError, OverflowError, OSError):
        return dt.datetime.fromisoformat(written).timestamp()
    ago = re.sub(r"(?i)^(?:an?(?= ))", "1", re.sub(r"(?i)\sago$", "", written))
    if ":" not in ago or ago != written:  # 09:00:00 alone may be a time of day
        with contextlib.suppress(ValueError):
            return time.time() - parse_age(ago)
    raise ValueError(
        f"{text!r} is not a time. Expected an age such as 2d or 3h, or a date such as 2026-05-04, "
        "yesterday or 'today 09:00'."
    )


def parse_literal(text: str) -> Any:
    """Parse a Python literal or JSON, or raise `ValueError`.

    ``true`` and ``false`` are case-insensitive.
    """
    word = text.strip()
    if word.lower() in ("true", "false"):
        return word.lower() == "true"
    try:
        with warnings.catch_warnings(action="ignore"):  # an escape such as \d in a string would warn
            node = ast.parse(f"{word},", mode="eval").body if "#" in word else None
            # If the rest is a comment, as in issue=1#2, the parser stops before the added comma.
            if node is None or node.end_col_offset == len(f"{word},".encode().splitlines()[-1]):
                return ast.literal_eval(word)
    except (ValueError, TypeError, SyntaxError, MemoryError, RecursionError):
        pass
    if word != "null" and not word.startswith(("[", "{")):
        raise ValueError(f"{text!r} is neither a Python literal nor JSON")
    import json  # imported lazily, because most values are Python literals

    try:
        return json.loads(word)
    except RecursionError:
        raise ValueError("the value is nested too deeply") from None


def parse_assignment(text: str) -> tuple[str, str]:
    """Split ``NAME=VALUE`` into two strings, or raise `ValueError`."""
    name, sign, value = text.partition("=")
    if not sign or not name.strip().isidentifier():
        raise ValueError(f"{text!r}: expected NAME=VALUE, such as lr=0.1")
    return name.strip(), value


def parse_filter(text: str) -> tuple[str, str]:
    """Like `parse_assignment`, but the name may be a cell's parameter such as ``cfg.lr`` or ``cfg["lr"]``."""
    name, sign, value = text.partition("=")
    name = re.sub(r"""\[(["'])(.*?)\1\]""", r".\2", name.strip())
    if not sign or not re.split(r"[.\[]", name)[0].isidentifier():
        raise ValueError(f"{text!r}: expected NAME=VALUE, such as lr=0.1")
    return name, value


def parse_argument(text: str) -> tuple[str, Any]:
    """Parse a ``NAME=VALUE`` search filter. A value that is not a literal is returned as a string.

    Raises
    ------
    ValueError
        If the name or the equals sign is missing.
    """
    name, value = parse_filter(text)
    try:
        return name, parse_literal(value)
    except ValueError:
        return name, value


def parse_size(text: str) -> int:
    """Return a size such as ``"64M"``, ``"10 GB"`` or ``"4096"`` in bytes, or raise `ValueError`.

    Units are powers of 1024, so ``MB`` and ``MiB`` mean the same.
    """
    match = re.fullmatch(r"\s*(\d{1,12}(?:\.\d{1,6})?)\s*([kmgt]?)(?:i?b|bytes?)?\s*", text.lower())
    n_bytes = int(float(match[1]) * _SIZE_UNITS[match[2]]) if match else 0
    if not n_bytes:
        raise ValueError(
            f"{text!r} is not a size. Expected bytes, or a number with the unit K, M, G or T, "
            "such as '20M' or '10 GB'."
        )
    return n_bytes


def parse_switch(text: str) -> bool:
    """Parse a boolean such as ``"1"``, ``"Yes"`` or ``"off"``, or raise `ValueError`."""
    word = text.strip().lower()
    if word not in ("1", "true", "yes", "on", "y", "t", "0", "false", "no", "off", "n", "f", ""):
        raise ValueError(f"{text!r}: expected 1 or 0 (or true/false, yes/no, on/off)")
    return word in ("1", "true", "yes", "on", "y", "t")


def unquote(text: str) -> str:
    """Strip surrounding whitespace, a byte order mark and matching quotes."""
    text = text.strip().strip("\ufeff").strip()
    while match := re.fullmatch(r"""(["'`]).*\1|“.*”|‘.*’""", text, re.DOTALL):
        text = match[0][1:-1].strip()
    return text


def duration(seconds: float) -> str:
    """Format a duration in one unit: ``0.4 s``, ``12 s``, ``3 min``, ``5 h``, ``9 d``."""
    if not math.isfinite(seconds):
        return "?"
    seconds = max(0.0, seconds)
    if seconds < 9.95:
        return f"{seconds:.1f} s"
    for unit, length, most in (("s", 1, 120), ("min", 60, 120), ("h", 3600, 48)):
        if round(seconds / length) < most:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds / 86400:.0f} d"


def precise_duration(seconds: float) -> str:
    """Format a duration in up to two units: ``0.4 s``, ``12 s``, ``4 min 10 s``, ``3 h 5 min``."""
    if not 9.95 <= seconds < math.inf:
        return duration(seconds)
    whole = round(seconds)
    if whole < 60:
        return f"{whole} s"
    minutes, rest = divmod(whole, 60)
    if minutes < 10:
        return f"{minutes} min {rest} s"
    hours, minutes = divmod(minutes, 60)
    if not hours:
        return f"{minutes} min"
    days, hours = divmod(hours, 24)
    return f"{days} d {hours} h" if days else f"{hours} h {minutes} min"


def exact_duration(seconds: float) -> str:
    """Format a duration in words, without rounding: ``30 days``, ``1 hour``, ``90 seconds``."""
    for unit, length in (("day", 86400), ("hour", 3600), ("minute", 60)):
        if seconds >= length and seconds % length == 0:
            return f"{seconds // length:.0f} {plural(seconds // length, unit)}"
    return f"{seconds:.15g} {plural(seconds, 'second')}"


def age(at: float) -> str:
    """Format a Unix time relative to the current time: ``3 min ago``, ``in 2 h``."""
    past = time.time() - _in_calendar(at)
    # A time less than a second in the future is treated as clock skew between machines.
    return f"{duration(past)} ago" if past > -1 else f"in {duration(-past)}"


def timestamp(at: float, *, utc: bool = False, tz: str | None = None) -> str:
    """Format a Unix time as ``2026-05-04 12:30:00``, in local time or in UTC.

    With a time zone `tz`, the format is ``2026-05-04 12:30:00+02:00``. UTC is used if this machine does not
    know the time zone. Times are clamped to the years 1970 to 9999.
    """
    at = _in_calendar(at)
    if tz is not None and tz != "UTC":
        import zoneinfo  # only schedules need it

        with contextlib.suppress(zoneinfo.ZoneInfoNotFoundError, ValueError, OSError):
            return dt.datetime.fromtimestamp(at, zoneinfo.ZoneInfo(tz)).isoformat(" ", "seconds")
    if utc or tz is not None:
        return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(at))
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at))


def zoned_timestamp(at: float) -> str:
    """Format a Unix time as ``2026-05-04 12:30:00 CEST``, for a reader who may be in another time zone."""
    return time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(_in_calendar(at)))


def iso_timestamp(at: float) -> str:
    """Format a Unix time as ISO 8601: ``2026-05-04T12:30:00.250Z``."""
    milliseconds = math.floor(_in_calendar(at) * 1000)
    seconds, rest = divmod(milliseconds, 1000)
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(seconds))}.{rest:03}Z"


def _in_calendar(at: float) -> float:
    return min(max(at, 0.0), _LAST_DAY)


def size(n_bytes: float) -> str:
    """Format a number of bytes: ``512 B``, ``3.2 KiB``, ``1.0 MiB``."""
    if n_bytes < 1024:
        return f"{n_bytes:.0f} B"
    for unit in ("KiB", "MiB"):
        n_bytes /= 1024
        if n_bytes < 1024:
            return f"{n_bytes:.1f} {unit}"
    return f"{n_bytes / 1024:.1f} GiB"


def plural(number: float, noun: str) -> str:
    """Return the singular or plural of a noun: ``job`` for 1, ``jobs`` for 0 and 2."""
    return noun if number == 1 else f"{noun}s"


_HIDDEN: Final = (
    0x061C,
    0x200B,
    0x200E,
    0x200F,
    0x2060,
    0xFEFF,
    *range(0x202A, 0x202F),
    *range(0x2066, 0x206A),
)
_MARKS: Final = {
    **{code: chr(0x2400 + code) for code in range(32) if code not in (9, 10)},
    0x7F: "\u2421",
    **dict.fromkeys([*range(0x80, 0xA0), *range(0xD800, 0xE000), *range(0xE0000, 0xE0080)], "\ufffd"),
    **{code: f"\u27e8U+{code:04X}\u27e9" for code in _HIDDEN},
    **dict.fromkeys((0x2028, 0x2029), "\u23ce"),
}


def visible(text: str) -> str:
    """Replace control, bidirectional, invisible and unencodable characters with visible symbols.

    The result cannot hide or reorder the text around it. Newlines and tabs are kept, and ``\\r\\n`` becomes a
    newline.
    """
    return text.replace("\r\n", "\n").translate(_MARKS)


def encodable(text: str) -> str:
    """Return `text` with lone surrogates escaped, because UTF-8 cannot encode them."""
    return text.encode("utf-8", "backslashreplace").decode()


def one_line(text: str, limit: int | None = None) -> str:
    """Apply `visible`, replace newlines with a symbol, and truncate to `limit` characters with ``…``."""
    line = visible(text if limit is None else text[: 2 * limit + 2]).replace("\n", "\u23ce")
    return line if limit is None or len(line) <= limit else line[: limit - 1] + "…"


def first_line(text: str, limit: int = 80) -> str:
    """Return the first line of a string, formatted by `one_line`."""
    return one_line(text.partition("\n")[0].rstrip("\r"), limit)


_COMMANDS: Final = {
    word: command
    for command, words in (
        ("submit", "add call exec execute run"),
        ("ls", "history job jobs list ps"),
        ("show", "describe get info inspect"),
        ("result", "wait"),
        ("logs", "output print tail"),
        ("stream", "follow watch"),
        ("cancel", "abort kill"),
        ("requeue", "again rerun restart resume retry"),
        ("delete", "del remove rm"),
        ("prune", "clean clear free purge"),
        ("status", "df du size space"),
        ("worker start", "start"),
        ("worker stop", "stop"),
        ("serve", "server"),
        ("undo", "revert rollback"),
    )
    for word in words.split()
}
"""Maps words that users commonly try to the commands that they mean."""


def nearest_command(word: str, commands: Iterable[str]) -> str:
    """Return `` Did you mean X?`` for a synonym or misspelling of a command, or else an empty string."""
    meant = _COMMANDS.get(word.lower(), "")
    if meant.partition(" ")[0] in (commands := list(commands)):
        return f" Did you mean {meant}?"
    return nearest(word, commands)


def nearest(word: str, words: Iterable[str]) -> str:
    """Return `` Did you mean X?`` if `word` is close to one of `words`, or else an empty string."""
    import difflib  # takes 3 ms to import, and only errors need it

    close = difflib.get_close_matches(word, list(words), 1)
    return f" Did you mean {close[0]}?" if close else ""


def some(names: list[str], most: int = 3) -> str:
    """Format the first few of a list of names, and the number of the others."""
    shown = ", ".join(names[:most])
    return shown if len(names) <= most else f"{shown} and {len(names) - most:,} more"


def shared_length(*sequences: Sequence[object]) -> int:
    """Return the number of items with which all sequences start. Python 3.15 deprecates `commonprefix`."""
    for position, items in enumerate(zip(*sequences, strict=False)):
        if items.count(items[0]) < len(items):
            return position
    return min(map(len, sequences), default=0)
