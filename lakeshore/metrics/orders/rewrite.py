"""Rewrite a printed line with an unusual order, such as ``loss: 0.4 train 0.5 val``, for the parser."""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Sequence
from functools import lru_cache
from itertools import compress, takewhile
from typing import Final, NamedTuple

from lakeshore.metrics.names import COUNTERS, REPEATS, SPLITS, is_measure, is_score, is_setting, key_of
from lakeshore.metrics.pairs import EVENT, FILLER, shared_names

_MOST_ITEMS: Final = 32
WORD: Final = r"[^\W\d][\w/@^-]{0,60}"
VALUE: Final = r"\0(?: ?%)?(?: ?(?:±|\+/?-) ?\0%?)?"
LOOK_BACK: Final = 200
"""How many characters before a number are examined."""
ENDINGS: Final = ("loss", "error", "score", "cost", "rate")
"""These words continue a name, as in ``mse loss``."""
_RARELY_LOSSES: Final = ("acc", "f1", "lr", "ppl", "perplexity")


_NAME: Final = rf"(?<![\w/@^-])({WORD})"
_SPLITS_AFTER: Final = re.compile(
    rf"{_NAME}[ :=]{{1,8}}(?:\0%? (?i:{'|'.join(SPLITS)})\b[ ,/|]{{0,8}}){{2,3}}(?![ :=,/|]*\0)"
)
_MISSING: Final = re.compile(rf"{_NAME}(?:[ :=]{{1,3}}(?:None|N/A|n/a)\b| (\0)(?=[:=] ?(\0)))")


def in_usual_order(template: str, masked: str, wholes: Sequence[bool]) -> tuple[str, str]:
    """Return a template and its masked form with the names before their numbers.

    `wholes` says for each number whether it consists only of digits.
    """
    integers = {found.start() for found in compress(re.finditer("\0", template), wholes)}
    edits = [
        *value_first_edits(masked, integers),
        *list_edits(masked, integers),
        *_splits_after(masked),
        *_names_without_values(masked, integers),
    ]
    done = len(template)
    for start, end, text in sorted(edits, reverse=True):
        if end <= done:
            has_all_numbers = template.count("\0", start, end) == text.count("\0")  # some may be masked
            new = text if has_all_numbers else unnamed(template[start:end])
            template = template[:start] + new + template[end:]
            masked = masked[:start] + new + masked[end:]
            done = start
    return template, masked


def _splits_after(text: str) -> Iterator[Edit]:
    """Find values that are followed by their data, as in ``loss: 0.4 train 0.5 val``."""
    for found in _SPLITS_AFTER.finditer(text):
        if is_score(key_of(found[1])):
            values, splits = zip(*re.findall(r"(\0%?) (\w+)", found[0]), strict=True)
            yield Edit(*found.span(), named([f"{split} {found[1]}" for split in splits], values))


def _names_without_values(text: str, integers: Container[int]) -> Iterator[Edit]:
    """Find the losses in ``loss None acc 0.9`` and ``loss 2: 0.4``."""
    for found in _MISSING.finditer(text):
        is_numbered = found.start(2) in integers and found.start(3) not in integers
        if is_score(key_of(found[1])) and (is_numbered or not found[2]):
            yield Edit(*found.span(), unnamed(found[0]))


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


# Reads values that precede their names, as in ``0.9 loss 0.2 accuracy``. In the middle of such a line, each
# number is between two names. Only its ends tell the order: the first number has no name before it, and the
# last name has no number after it.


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


_VALUE: Final = re.compile(rf"{VALUE}(?:m?s\b)?|None\b")
_NEXT: Final = rf" {{0,60}}(?:{_VALUE.pattern})"
_RUN: Final = re.compile(
    rf"(?=\0)(?:{_VALUE.pattern})(?: {{0,60}}(?P<gap>[\t,;/|&(\[-]|and|vs\.?)|(?= )){_NEXT}"
    rf"(?: {{0,60}}(?(gap)(?:(?P=gap)|,? and)|(?<= )){_NEXT})*"
)
"""Matches values with the same separator between them."""
_COUNTER: Final = re.compile(
    rf" (?:at|after|for|in|of) (?i:{'|'.join(COUNTERS)}) \0(?:/\0)?(?= ?[:=][ (\[]*$)"
)
_AFTER_NUMBER: Final = re.compile(r".*\0[^\s,;|:]*")
_BEFORE_VALUES: Final = re.compile(r"(?:[\s:=>()\[\]'\"-]|\b(?:is|are|was|were)\b){0,40}$")
_BETWEEN_NAMES: Final = re.compile(r"[,;|&:\t]| [-/+] |\band\b|\bvs\b\.?")
_LIST_UNIT: Final = re.compile(r"(?<=s)|[\w/:]| (?:[a-z]*s|sec|min|[KMG]i?B|\w+/\w+) *(?:$|[,;|)])")
_SPLIT: Final = rf"\b({'|'.join(SPLITS)})\b"
_TWO_SPLITS: Final = re.compile(rf"{_SPLIT} ?/ ?{_SPLIT}", re.IGNORECASE)


class _List(NamedTuple):
    """The possible names before some values.

    Attributes
    ----------
    names : list of str
        All parts of the text since the previous number.
    gap : str
        What separates the last two names.
    is_remark : bool
        Whether the last value may be a remark, because it has a unit or is in brackets.
    """

    names: list[str]
    n_values: int
    gap: str
    is_remark: bool

    @property
    def last_names(self) -> list[str]:
        """At most one name for each value."""
        return self.names[-self.n_values :]

    @property
    def has_commas(self) -> bool:
        """Whether the names are separated like a list in a sentence."""
        return self.gap.endswith((",", "&", "and"))


def list_edits(text: str, integers: Container[int]) -> Iterator[Edit]:
    """Yield the edits of a masked template. `integers` has the indexes of its whole numbers."""
    for run in _RUN.finditer(text):
        start = max(0, run.start() - LOOK_BACK)
        counter = _COUNTER.search(text, start, run.start())  # as in "loss, acc at step 3: 0.9 0.2"
        end = counter.start() if counter else run.start()
        previous = _AFTER_NUMBER.match(text, start, end)
        start = previous.end() if previous else start
        head = text[start:end]
        is_fraction = run["gap"] == "/" and "/" not in head and run.end() - 1 in integers
        if is_fraction:
            continue
        if not counter and shared_names(head, len(_VALUE.findall(run[0]))):
            yield from _with_slashes(run, head)
        elif edit := _list_edit(run, head):
            yield Edit(start + edit.start, edit.end, (counter[0] if counter else "") + edit.text)


def _with_slashes(run: re.Match[str], head: str) -> Iterator[Edit]:
    """Separate the values like their names, which `shared_names` reads."""
    if _TWO_SPLITS.search(head) and head.count("/") > len(_VALUE.findall(run[0])) - 1:
        yield Edit(*run.span(), unnamed(run[0]))  # as in "train/val loss/acc"
    elif run["gap"] == "/" or not _LIST_UNIT.match(run.string, run.end()):
        yield Edit(*run.span(), "/".join(_VALUE.findall(run[0])))


def _list_edit(run: re.Match[str], head: str) -> Edit | None:
    """Return the edit that starts within the text before some values, or None if that is no list."""
    values = _VALUE.findall(run[0])
    names = _names_in(_BEFORE_VALUES.sub("", head, count=1))
    if not names:
        return None
    starts = [len(head)]
    for name in reversed(names[-len(values) :]):
        starts.append(head.rindex(name, 0, starts[-1]))
    gap = head[starts[2] + len(names[-2]) : starts[1]].strip(" '\"") if len(names) > 1 else ""
    is_assigned = head.rstrip(" ([").endswith((":", "="))
    is_remark = run["gap"] in ("(", "[") or bool(_LIST_UNIT.match(run.string, run.end()))
    listed = _List(names, len(values), gap, is_remark)

    if _is_list(listed, is_assigned=is_assigned):
        chosen = [] if run["gap"] == "[" else _names_of_values(listed)
        return Edit(starts[-1], run.end(), named(chosen, values) if chosen else unnamed(run[0]))
    # In "train/val loss: 0.4/0.5, acc: 0.9/0.8", the data is named only once.
    splits = _TWO_SPLITS.search(run.string, 0, run.start())
    if splits and run["gap"] == "/" and len(values) == 2 and is_known(names[-1]) and not _split_in(head):
        return Edit(starts[1], run.end(), named([f"{each} {names[-1]}" for each in splits.groups()], values))
    if run["gap"] in (None, ",", "/", "and") and _may_be_list(listed):
        return Edit(starts[-1], run.end(), unnamed(run[0]))
    return None


def _names_in(head: str) -> list[str]:
    names = []
    for part in _BETWEEN_NAMES.split(head):
        first, *later = re.split("[/-]", part.strip())
        is_one_name = any(counts(each) or (f"-{each}" in part and each.lower() in ENDINGS) for each in later)
        if (
            later and not is_one_name and all(map(is_known, (first, *later)))
        ):  # unlike "time/step", "f1-score"
            names += [first, *later]
        else:
            names += adjacent_names(part)
    return [name.strip(" ()[]'\"") for name in names if re.search(WORD, name)]


def _split_in(name: str) -> str:
    return next((word for word in re.findall(r"[a-z]+", name.lower()) if word in SPLITS), "")


def _is_list(listed: _List, *, is_assigned: bool) -> bool:
    """Return whether a name before the last one is waiting for a value."""
    *others, last = names = listed.last_names
    if not others or counts(last):  # in "Loss, epoch 3, 0.4", the counter has its own number
        return False
    is_explicit = is_assigned and all(map(is_known, names))
    may_be_single = listed.is_remark and listed.n_values == 2
    if may_be_single and not (is_explicit and (listed.has_commas or listed.gap == "/")):
        return False
    if listed.gap == ":" and not is_explicit:  # a heading, as in "Loss: total 0.4 0.5"
        return False
    splits = set(map(_split_in, names))
    return any(map(is_known, others)) or ("" not in splits and len(splits) == len(names))


def _may_be_list(listed: _List) -> bool:
    """Return whether unknown words may be a list of names, as in ``kappa, loss: 0.9, 0.2``."""
    names = listed.names
    if listed.is_remark or not is_score(key_of(names[-1])):
        return False
    if names[-1].count("/") == listed.n_values - 1 > 1:  # as in "P/R/F1"
        return True
    if len(names) < listed.n_values or not listed.has_commas:
        return False
    word = names[-2].split()[-1].lower()
    return not (FILLER.fullmatch(word) or EVENT.fullmatch(word) or word in SPLITS)


def _names_of_values(listed: _List) -> Sequence[str]:
    """Return a name for each value, or none if the list may have more or fewer."""
    names = [" ".join(re.findall(WORD, name)) for name in listed.last_names]
    earlier = listed.names[: -listed.n_values]
    if len(names) < listed.n_values or (earlier and is_known(earlier[-1])):
        return []
    splits = list(map(_split_in, names))
    subjects = [name for name in names if name.lower() not in SPLITS]
    if len(subjects) == 1 and all(splits):  # as in "train and test loss"
        shared = " ".join(word for word in subjects[0].split() if word.lower() not in SPLITS)
        return [f"{split} {shared}" for split in splits]
    is_split_of_all = names[-1].split()[-1].lower() in SPLITS and not splits[0]
    return names if is_known(names[0]) and subjects == names and not is_split_of_all else []


class Edit(NamedTuple):
    """A replacement for a part of a template."""

    start: int
    end: int
    text: str


def named(names: Sequence[str], values: Sequence[str]) -> str:
    """Return the text that gives each value its name."""
    return "".join(f"; {name}={value} " for name, value in zip(names, values, strict=True)) + ";"


def unnamed(text: str) -> str:
    """Return only the numbers of a text, in a form that gives no curve."""
    return " ~" + "\0~" * text.count("\0") + " "


def counts(name: str) -> bool:
    """Return whether some words name a counter."""
    return key_of(name).removesuffix("s") in COUNTERS


@lru_cache(maxsize=1024)
def is_known(name: str) -> bool:
    """Return whether some words name a number that training loops print, unlike ``new best loss``."""
    words = re.findall(WORD, name.lower())
    if not words or any(map(EVENT.fullmatch, words)):
        return False
    return is_score(key_of(name)) or is_measure(words[-1]) or counts(name)


def adjacent_names(text: str) -> list[str]:
    """Cut a text such as ``train loss val loss`` between the names that only spaces separate."""
    names = []
    start = 0
    for word in re.finditer(r"\S+", text):
        if _ends_name(word[0].lower(), text[word.end() :]):
            names.append(text[start : word.end()])
            start = word.end()
    return [*names, text[start:]]


def _ends_name(word: str, rest: str) -> bool:
    following = rest.lower().split()
    if not following:
        return False
    if word in SPLITS:
        return following[0] in SPLITS
    if word != "lr" and not is_score(key_of(word)):
        return False
    if following[0] in ENDINGS:
        return following[0] == "loss" and word.startswith(_RARELY_LOSSES)
    return is_known(rest) and not counts(rest) and not any(map(FILLER.fullmatch, following))
