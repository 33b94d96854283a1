"""Gives the numbers in a template their names. See `lakeshore.metrics.lines` for templates."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterator
from itertools import takewhile
from typing import Final

from lakeshore.metrics.layout import Pair, position
from lakeshore.metrics.names import (
    SPLITS,
    is_measure,
    is_never_metric,
    is_score,
    is_setting,
    key_of,
    with_split,
)
from lakeshore.metrics.phrases import FILLER, shared_names, split_marks

_WORD: Final = r"[^\W\d][\w/@^.\-]*(?:'s|\([A-Za-z]+\))?"
_NAME: Final = re.compile(rf"(?<![\w/@.\-])({_WORD}(?: {_WORD})*)(['\"]?)[ \t]*([:=│|]|(?<=\s))\s*['\"]?$")
_NAME_CHARACTERS: Final = 120
_UNIT: Final = re.compile(r"%| ?(ms|us|s|sec|min|h|[KMG]i?B)\b")
_SUFFIX: Final = re.compile(r"(?:[kKMBGTm]|[hm]\d[\dms]*|(?:_\d{3})+)\b(?! ?[:=] ?\0)| ?[x*\u00d7] ?\0\^")
"""Matches the rest of a number such as ``1.5k`` or ``2m30s``, which is not a part of the next name."""
_CONTINUES: Final = re.compile(r"[\w\0/+]|[.:,-][\0\d]|[.-]\w|[-/] ?\0| ?(?:-+>|→) ?\0")
"""Matches what follows a former value, or a part of a date, a time, a version, a fraction or a name."""
_MORE_VALUES: Final = re.compile(r"(?:%? ?/ ?\0){1,4}|%? ?\(\0%?\)")
_FRACTION_DONE: Final = re.compile(r"% \(\0/\0\)")
_PERCENTAGE: Final = re.compile(r"/\0 \((\0) ?%")
_SPLIT: Final = re.compile(rf"(?<![\w/])(?<!\w-)({'|'.join(SPLITS)})(?![\w/-]|'s)", re.IGNORECASE)
_SPLIT_REMARK: Final = rf"%? ?(?:[(\[]|on (?:the )?)(?:{'|'.join(SPLITS)})(?: set| data)?[)\]]?"
_BETWEEN_SPLITS: Final = re.compile(rf"{_SPLIT_REMARK}(?:[ ,;/|]|and|vs)*", re.IGNORECASE)
_NEXT_SPLIT: Final = re.compile(_SPLIT_REMARK, re.IGNORECASE)
LEVEL: Final = re.compile(r"\b(?:INFO|DEBUG)\b")
_GENERIC: Final = re.compile(r"(?:time|elapsed|duration|speed|min|max|mean|avg|std|total)(?:_[a-z]{1,3})?")
"""Matches a name that means something else in each kind of line."""
MOST_WORDS: Final = 3


def pairs_in(template: str, text: str, *, is_counted: bool) -> list[Pair]:
    """Return the named numbers in `text`, which is the template with everything else overwritten."""
    level = LEVEL.search(text)  # what precedes it, such as a logger's name, says nothing about the data
    start = level.end() if level else 0
    is_arguments = text.startswith(" ") and template.endswith((",", ")"))  # of a call that spans lines
    found = [
        (at, pair)
        for at, pair in _named_numbers(text, is_counted=is_counted)
        if at >= start and (pair.is_sure or not is_arguments)
    ]
    scores = [at for at, pair in found if is_score(pair.key)]
    before = [(split.start(), split[1].lower()) for split in _SPLIT.finditer(text, start)]
    after = split_marks(text, scores[0]) if scores else []
    # A line names the data either before its scores, as in "val Loss: 0.4 Acc: 0.9", or after them.
    if after and after[-1][0] >= scores[-1] and not (before and before[0][0] < scores[0]):
        splits = [_nearest(after, bisect_left(after, (at, ""))) for at, _ in found]
    else:
        splits = [_nearest(before, bisect_left(before, (at, "")) - 1) for at, _ in found]
    pairs: list[Pair] = []
    for (at, pair), split in zip(found, splits, strict=True):
        key = with_split(split, pair.key) if split else pair.key
        context = ""
        if not (is_score(key) or is_setting(key)) and SPLITS.keys().isdisjoint(re.split(r"[\W_]+", key)):
            context = split or (pairs[0].key if pairs and _GENERIC.fullmatch(key) else "")
        pairs.append(pair._replace(key=key, at=position(template, at), context=context))
    return pairs


def _nearest(splits: list[tuple[int, str]], index: int) -> str:
    return splits[index][1] if 0 <= index < len(splits) else ""


def _named_numbers(text: str, *, is_counted: bool) -> Iterator[tuple[int, Pair]]:
    """Yield the index of each named number in a text, and its pair, which has no position."""
    end = 0  # of the previous number and its unit
    previous = None
    for number in re.finditer("\0", text):
        at = number.start()
        if at < end:
            continue
        start = max(end, at - _NAME_CHARACTERS)
        end = at + 1
        more = _MORE_VALUES.match(text, end)
        if more and (keys := shared_names(text[start:at], more[0].count("\0") + 1)):
            end = more.end()
            places = [n for n in range(at, end) if text[n] == "\0"]
            yield from zip(places, (Pair(key, -1, is_counted or is_score(key)) for key in keys), strict=True)
            continue
        if previous and _BETWEEN_SPLITS.fullmatch(text, start, at) and _NEXT_SPLIT.match(text, end):
            yield at, previous  # as in "loss: 0.4 (train), 0.5 (val)"
            continue
        previous = None
        name = _NAME.search(text, start, at)
        unit = _UNIT.match(text, end)
        percentage = _PERCENTAGE.match(text, end)
        if percentage:  # in "Accuracy: 98/100 (98%)", the last number is the metric
            at = percentage.start(1)
            end = percentage.end()
        elif unit:
            end = unit.end()
        elif suffix := _SUFFIX.match(text, end):
            end = suffix.end()
            continue
        elif _CONTINUES.match(text, end):
            continue
        pair = None if name is None else _named(name, is_counted=is_counted)
        if pair is None or (_FRACTION_DONE.match(text, at + 1) and not is_score(pair.key)):
            continue
        key = f"{pair.key}_{unit[1].lower()}" if unit and unit[1] else pair.key
        previous = pair._replace(key=key, needs_decimals=pair.needs_decimals and not (unit or percentage))
        yield at, previous


def _named(name: re.Match[str], *, is_counted: bool) -> Pair | None:
    """Judge the words and the separator before a number. The result has no position."""
    text, quote, separator = name.groups()
    every = text.split()
    words = _words_of_name(every, is_quoted=bool(quote))
    key = key_of(" ".join(words))
    if not key or is_never_metric(key):
        return None
    is_prose = len(words) < len(every)

    if separator not in (":", "="):  # any sentence has a word before its numbers, so the name must be known
        if is_counted and (is_score(key) or is_measure(key)):
            return Pair(key, -1)
        if is_score(key) and not is_prose:
            return Pair(key, -1, needs_decimals=True)
        return None

    if is_counted:
        return Pair(key, -1)
    is_code = separator == "=" or bool(quote)
    if is_score(key):  # an integer precision is a setting, as in precision=16
        return Pair(key, -1, needs_decimals=not is_code or key == "precision")
    if is_prose and not is_code:
        return None
    return Pair(key, -1, is_sure=False, needs_decimals=not is_code)


def _words_of_name(words: list[str], *, is_quoted: bool) -> list[str]:
    """Return those of the words before a number that name it: the ones after the last filler."""
    name = list(takewhile(lambda word: not FILLER.fullmatch(word), reversed(words)))
    if len(name) > MOST_WORDS or (is_quoted and not name):  # a sentence, or a dict key such as "steps"
        return words[-1:]
    return name[::-1]
