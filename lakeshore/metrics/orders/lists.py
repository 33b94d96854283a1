"""Reads several names that are followed by their values, as in ``loss, accuracy: 0.9 0.2``."""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Sequence
from typing import Final, NamedTuple

from lakeshore.metrics.names import COUNTERS, SPLITS, is_score, key_of
from lakeshore.metrics.orders.edits import (
    ENDINGS,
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
from lakeshore.metrics.phrases import EVENT, FILLER, shared_names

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
_UNIT: Final = re.compile(r"(?<=s)|[\w/:]| (?:[a-z]*s|sec|min|[KMG]i?B|\w+/\w+) *(?:$|[,;|)])")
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
        elif edit := _edit(run, head):
            yield Edit(start + edit.start, edit.end, (counter[0] if counter else "") + edit.text)


def _with_slashes(run: re.Match[str], head: str) -> Iterator[Edit]:
    """Separate the values like their names, which `shared_names` reads."""
    if _TWO_SPLITS.search(head) and head.count("/") > len(_VALUE.findall(run[0])) - 1:
        yield Edit(*run.span(), unnamed(run[0]))  # as in "train/val loss/acc"
    elif run["gap"] == "/" or not _UNIT.match(run.string, run.end()):
        yield Edit(*run.span(), "/".join(_VALUE.findall(run[0])))


def _edit(run: re.Match[str], head: str) -> Edit | None:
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
    is_remark = run["gap"] in ("(", "[") or bool(_UNIT.match(run.string, run.end()))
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
