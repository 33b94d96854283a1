"""Rewrite a printed line with an unusual order, such as ``loss: 0.4 train 0.5 val``, for the parser."""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Sequence
from itertools import compress
from typing import Final

from lakeshore.metrics.names import SPLITS, is_score, key_of
from lakeshore.metrics.orders.edits import WORD, Edit, named, unnamed
from lakeshore.metrics.orders.lists import list_edits
from lakeshore.metrics.orders.values_first import value_first_edits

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
