"""Writes out the steps in a printed line that are abbreviated or grouped, such as ``1.5k`` and ``1_000``."""

from __future__ import annotations

import re
from typing import Final

from lakeshore.metrics.names import COUNTERS, SPLITS, is_score, key_of

_FACTORS: Final = {"k": 10**3, "m": 10**6, "b": 10**9, "g": 10**9}
_NAME: Final = rf"(?i:{'|'.join(COUNTERS)}|it)"
_COUNT: Final = (
    r"(?:\d{1,3}(?:[_'\u2019\u00a0\u2009\u202f]\d{3}){1,4}"
    r"|\d(?:\.\d{1,15})?e\+?\d\d?"
    r"|\d{1,15}(?:,\d{3}){0,4}(?:\.\d{1,15})?"
    # In "step 3 k=5", the letter is a name, and in "step 3m 20s" a unit of time.
    r"(?:[kKMBG]|m(?! \d+s)| [kKM](?! ?[:=]? ?\d)|st|nd|rd|th)?)(?!\w|\.\d)"
)
_ANY_COUNT: Final = re.compile(_COUNT)
_OF_TOTAL: Final = rf" {{0,8}}(?:/|of) {{0,8}}{_COUNT}"
_COUNTER: Final = re.compile(
    rf"(?<![\w/-])(?<!per ){_NAME}['\"]?[ \t:=#\[('\"]{{1,12}}{_COUNT}(?:{_OF_TOTAL})?"
    rf"|(?<=[Aa]fter ){_COUNT}(?= {_NAME})"
    rf"|(?:^|\[) {{0,8}}{_COUNT}{_OF_TOTAL}(?=[\] :])"
)
_SPACED: Final = re.compile(
    r"(\b(?:step|iter|iteration)[ :=]{1,8})(\d{1,3}(?: \d{3}){1,3})"
    r"(?=[ :,|]{1,3}((?:\w+ )?\w+)[ :=]{1,3}-?\d)",
    re.IGNORECASE,
)
_AMOUNT: Final = re.compile(r"\b(\w{1,60})(['\"]?[ :=]{1,8}['\"]?-?)(\d{1,15}(?:\.\d{1,15})?[kKMB])(?![\w/])")
_COUNTED: Final = ("tokens", "samples", "examples", "images", "frames", "steps", "seen", "return")
_CUE: Final = re.compile(r"\d(?:[^\d.,:/ ]| [kKM\d])")


def with_plain_counts(line: str) -> str:
    """Return a line in which each counter and its total consist of digits."""
    if not _CUE.search(line):
        return line
    line = _AMOUNT.sub(_plain_amount, line)
    line = _SPACED.sub(_without_spaces, line)
    return _COUNTER.sub(lambda counter: _ANY_COUNT.sub(_plain, counter[0]), line)


def _plain_amount(amount: re.Match[str]) -> str:
    """Write out ``tokens=2M`` and ``reward 1.2k``. After another name, the letter may be a unit."""
    name, separator, number = amount.groups()
    if not (is_score(key_of(name)) or name.lower().endswith(_COUNTED)):
        return amount[0]
    return name + separator + _ANY_COUNT.sub(_plain, number)


def _without_spaces(counter: re.Match[str]) -> str:
    """Join the digits in ``step 1 500 loss 0.4``, but not in ``step 1 500 ms loss 0.4``."""
    name, digits, following = counter.groups()
    first = key_of(following.split()[0])
    return name + digits.replace(" ", "") if is_score(first) or first in SPLITS else counter[0]


def _plain(count: re.Match[str]) -> str:
    text = re.sub(r"[^\d.ekmbg]", "", count[0].lower())
    if text[-1] in _FACTORS:
        return str(round(float(text[:-1]) * _FACTORS[text[-1]]))
    if "e" in text and float(text).is_integer():
        return str(round(float(text)))
    return count[0] if "," in count[0] or "e" in text else text
