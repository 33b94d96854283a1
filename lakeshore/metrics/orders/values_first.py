"""Reads values that precede their names, as in ``0.9 loss 0.2 accuracy``.

In the middle of such a line, each number is between two names. Only its ends tell the order: the first number
has no name before it, and the last name has no number after it.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Sequence
from functools import lru_cache
from itertools import takewhile
from typing import Final

from lakeshore.metrics.names import REPEATS, SPLITS, is_score, is_setting, key_of
from lakeshore.metrics.orders.edits import (
    LOOK_BACK,
    VALUE,
    WORD,
    Edit,
    adjacent_names,
    counts,
    is_known,
    named,
    unnamed,
)
from lakeshore.metrics.phrases import EVENT, FILLER

_MOST_ITEMS: Final = 32
_ITEM: Final = re.compile(
    rf"(?P<value>{VALUE})(?:[ \t]+|(?P<link> ?(?:[=:]|<-) ?))"
    rf"(?P<words>{WORD}(?: (?!and ){WORD}){{0,3}})[ \t|│]*"
)
_GAP: Final = re.compile(r"(?:[,;/-]|and) *")
_WORD_BEFORE: Final = re.compile(rf"(?<![\w/@^-])({WORD})['\"]?[\s:=#(\[|]*$")
_PART_OF_NUMBER: Final = re.compile(r"\0(?:[:,-]| */ *| of )$")
_UNIT: Final = re.compile(
    r"(?:[mu]?s|secs?|seconds|min|[KMG]i?B|samples|examples|tokens|\w+/(?:s|sec|it|batch)) "
)
_DURATION: Final = re.compile(r"\0(?: ?(?:m?s|secs?|seconds|min)\b|:\0)")
_OWN_VALUE: Final = re.compile(r"[:=~\0]|[-?]+ *$|[.\u2212][\d\0]|[(\[]\0[,\] ]")
"""Matches the value after a name, even one that cannot be read."""


def value_first_edits(text: str, integers: Container[int]) -> Iterator[Edit]:
    """Yield the edits of a masked template. `integers` has the indexes of its whole numbers."""
    done = 0
    for number in re.finditer("\0", text):
        at = number.start()
        items = _alternating(text, at, integers) if at >= done else []
        if not items:
            continue
        before = text[max(0, at - LOOK_BACK) : at]
        found = _WORD_BEFORE.search(before)
        word = key_of(found[1]) if found else ""
        if is_known(word) or is_setting(word) or word in REPEATS or _PART_OF_NUMBER.search(before):
            continue
        is_free = not word or word in SPLITS or bool(FILLER.fullmatch(word))
        # A whole number without a name is probably a counter, unless that has been printed.
        is_value = is_free and (at not in integers or before.endswith("\0: "))
        edit = _edit(text, items, is_value=is_value)
        if edit is not None:
            done = edit.end
            yield edit


def _alternating(text: str, at: int, integers: Container[int]) -> list[re.Match[str]]:
    """Return each number with the words after it, for as long as those may be its name and nothing else."""
    items: list[re.Match[str]] = []
    while len(items) < _MOST_ITEMS and (item := _ITEM.match(text, at)):
        words = item["words"]
        if _UNIT.match(words) or (items and item["link"] != items[0]["link"]):
            break
        if counts(words) and (at not in integers or (not words.endswith("s") and item.end() in integers)):
            break  # as in "gpu 0 step 3"
        items.append(item)
        at = _next_item(text, item.end(), integers)
        if _leading_name(words) not in ("", words) or _DURATION.match(text, at):
            break
    return items


def _next_item(text: str, at: int, integers: Container[int]) -> int:
    """Skip a separator such as a comma, if a decimal number and a known name follow it."""
    gap = _GAP.match(text, at)
    if gap is None or gap.end() in integers:
        return at
    item = _ITEM.match(text, gap.end())
    return gap.end() if item and _leading_name(item["words"]) else at


@lru_cache(maxsize=1024)
def _leading_name(words: str) -> str:
    """Return the known name that some words start with, or an empty string."""
    phrase = takewhile(lambda word: counts(word) or not FILLER.fullmatch(word), words.split())
    name = adjacent_names(" ".join(phrase))[0].split()
    while name and not is_known(" ".join(name)):
        del name[-1]
    if len(name) > 1 and (counts(name[-1]) or name[-1].lower() in SPLITS):  # it belongs to the next number
        del name[-1]
    return " ".join(name)


def _edit(text: str, items: Sequence[re.Match[str]], *, is_value: bool) -> Edit | None:
    """Return the edit for alternating numbers and names, or None if they are in the usual order.

    `is_value` says that the first number looks like that of a metric, and that no name precedes it.
    """
    *others, last = items
    start = items[0].start()
    names = [item["words"] for item in others]
    words = last["words"]
    name = _leading_name(words)
    is_timed = is_score(key_of(name)) and bool(_DURATION.match(text, last.end()))  # no score has seconds
    if not any(map(is_known, names)) and not (is_value and is_timed):
        return None
    is_open = is_timed or not _OWN_VALUE.match(text, last.end())
    is_sure = is_open if name == words else is_value and _ends_after(name, words, is_open=is_open)
    if is_sure:
        values = [item["value"] for item in items]
        return Edit(start, last.start("words") + len(name), named([*names, name], values))
    is_remark = any(EVENT.fullmatch(word) or word in SPLITS for word in words.lower().split())
    if is_value and is_open and (not is_remark or is_score(key_of(words))):
        return Edit(start, last.end("words"), unnamed(text[start : last.end("words")]))
    return None


def _ends_after(name: str, words: str, *, is_open: bool) -> bool:
    """Return whether the words after a name are about something else, unlike in ``lr decay 0.9``."""
    if not name:
        return False
    rest = words.removeprefix(name).lower().split()
    return is_open or is_known(" ".join(rest)) or rest[0] in SPLITS or bool(FILLER.fullmatch(rest[0]))
