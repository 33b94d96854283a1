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
FILLER: Final = re.compile(
    r"a|after|an|and|are|at|batches|by|completed?|debug|done|ended|epochs|finished|for|from|has|in|info|is|it"
    r"|of|on|reached|results?|set|stats|steps|summary|the|to|vs|was|with|\w+/(?:s|sec|it|step|batch)",
    re.IGNORECASE,
)
EVENT: Final = re.compile(
    r"sav(?:e|ed|ing)|checkpoint\w*|improv\w+|best|better|worse|done|finished|patience|stop\w*|reduc\w+"
)
"""Matches a word that reports an event in a loop, and so does not name a model."""
_ANY_SPLIT: Final = "|".join(SPLITS)
_PHRASE: Final = re.compile(
    r"(?<![\w/@.\-])(?P<name>[^\W\d][\w/@^\-]{0,40})(?: (?:value|rate))?"
    r"(?: ?[(\[](?P<remark>[\w |%]{1,30})[)\]]| (?=(?:after|at|during|for|in|is|of|on|over|so|was|@) |\|))"
    r"(?P<phrase>(?:[\w |#@'-]|\0(?= [a-z])){0,60}?)"
    r"(?:[:=]| (?:is|was)|(?<=\bis)|(?<=\bwas)|(?<=\bnow)|(?<=\bof)|(?<=\|))"
    r" {0,8}(?=\0(?! (?:\w+ )?(?:images|samples|examples)))",
    re.IGNORECASE,
)
_PHRASE_FILLER: Final = re.compile(
    r"all|current|data|dataset|during|end|epoch|examples|far|images|iteration|last|model|my|network"
    r"|now|our|over|run|samples|so|split|step|that|this|whole",
    re.IGNORECASE,
)
_MOST_QUALIFIERS: Final = 2
_MARK: Final = re.compile(
    r"(?:\0%?[ ,|-]{1,4}(?:[(\[]|(?:on|for|in) (?:the )?)?|\0%?[(\[]"
    r"|\b(?:split|phase|mode|stage|set|data|dataset)['\"]? ?[:=] ?['\"]?)"
    rf"({_ANY_SPLIT})(?=(?: (?:set|data|dataset|split|samples|images))?"
    r"(?: *(?:$|[)\],.;|/'\"])| and | \w+=))",
    re.IGNORECASE,
)
_ALTERNATIVES: Final = re.compile(r"\b[^\W\d]\w*(?:(?: ?/ ?[^\W\d]\w*)+|\([^\W\d]\w*\))")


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


# Finds names that are not directly before their numbers, as in ``loss at step 3: 0.4`` or ``0.4 (train)``.
# All functions take a template (see `lakeshore.metrics.lines`), in which counters are overwritten with ``|``.


def without_phrases(text: str) -> str:
    """Move the name of each score next to its number. The positions of the named numbers do not change."""
    done = []
    end = 0
    found = _PHRASE.search(text)
    while found:
        name = _name_of(found)
        if name:
            done += [text[end : found.start()], name.ljust(len(found[0]))]
            end = found.end()
        found = _PHRASE.search(text, found.end() if name else found.end("name"))
    return "".join(done) + text[end:]


def _name_of(found: re.Match[str]) -> str:
    """Return the name and the separator that replace a phrase, or an empty string to leave it alone."""
    if not is_score(key_of(found["name"])):
        return ""
    phrase = f"{found['remark'] or ''} {found['phrase']}"
    words = re.findall(r"\w+", phrase)
    words = [word for word in words if not FILLER.fullmatch(word) and not _PHRASE_FILLER.fullmatch(word)]
    if len(words) > _MOST_QUALIFIERS or any(is_score(key_of(word)) for word in words):
        return ""
    # The number in "on 10000 test images" is a size, but other numbers may tell different scores apart.
    is_size = "last \0" in phrase or bool(words and words[-1].lower() in SPLITS)
    if "\0" in phrase and not is_size:
        return ""
    name = "_".join([*words, found["name"]])
    is_assigned = found[0].rstrip().endswith((":", "="))
    name += ":" if is_assigned else " "
    return name if len(name) <= len(found[0]) else ""


def split_marks(text: str, start: int) -> list[tuple[int, str]]:
    """Return the index and the word of each remark after `start`, like ``(train)`` or ``on the test set``."""
    return [(mark.start(), mark[1].lower()) for mark in _MARK.finditer(text, start)]


def shared_names(text: str, n_values: int) -> list[str]:
    """Return a name for each value after a text such as ``train/val loss: ``, or none if they are unclear."""
    clause = re.split(r"[,;|\0]", text)[-1]
    names = [key_of(name) for name in clause.strip(" :=([").split("/")]
    if len(names) == n_values and all(is_score(name) and name.count("_") == 1 for name in names):
        return names  # as in "train loss/val loss"
    for found in _ALTERNATIVES.finditer(clause):
        parts = [key_of(part) for part in re.findall(r"\w+", found[0])]
        if len(parts) != n_values:
            continue
        others = re.findall(r"[^\W\d][\w@-]*", clause[: found.start()] + " " + clause[found.end() :])
        others = [key_of(word) for word in others if not FILLER.fullmatch(word)]
        if all(map(is_score, parts)):
            qualifiers = [word for word in others if word not in SPLITS][-_MOST_QUALIFIERS:]
            return ["_".join([*qualifiers, part]) for part in parts]
        if not others or "/" not in found[0] or any(map(is_score, parts)):
            continue
        if is_score(others[-1]) or all(part in SPLITS for part in parts):
            return [f"{part}_{others[-1]}" for part in parts]
    return []
