"""The replacements that put the names of printed metrics before their values."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from lakeshore.metrics.names import COUNTERS, SPLITS, is_measure, is_score, key_of
from lakeshore.metrics.phrases import EVENT, FILLER

WORD: Final = r"[^\W\d][\w/@^-]{0,60}"
VALUE: Final = r"\0(?: ?%)?(?: ?(?:±|\+/?-) ?\0%?)?"
LOOK_BACK: Final = 200
"""How many characters before a number are examined."""
ENDINGS: Final = ("loss", "error", "score", "cost", "rate")
"""These words continue a name, as in ``mse loss``."""
_RARELY_LOSSES: Final = ("acc", "f1", "lr", "ppl", "perplexity")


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
