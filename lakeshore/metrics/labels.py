"""Keeps metrics of the same name apart if their lines have different labels, such as the names of models."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from lakeshore.base.caching import remember
from lakeshore.metrics.curves import Curves
from lakeshore.metrics.layout import Pair
from lakeshore.metrics.names import REPEATS
from lakeshore.metrics.numbers import LONGEST_KEY

_MOST_LABELS: Final = 8
_MOST_KEYS: Final = 1024

_Pairs = tuple[Pair, ...]


class Labels:
    """The labels that each key has had. A label becomes a part of a key only once there is a second one.

    A label is either words, which give a key such as ``cnn_loss``, or settings, which give ``loss (lr=0.1)``.
    """

    def __init__(self, curves: Curves, rename: Callable[[str, str], None]) -> None:
        self._curves = curves
        self._rename = rename
        self._labels: dict[str, list[str]] = {}
        self._known: dict[tuple[str, _Pairs], _Pairs] = {}  # results of `pairs_of` that are still valid

    def state(self) -> dict[str, list[str]]:
        """Return the labels of each key."""
        return {key: list(labels) for key, labels in self._labels.items()}

    def restore(self, state: dict[str, list[str]] | None) -> None:
        """Continue from the `state` of an earlier attempt. Earlier releases stored None for no labels."""
        self._labels = state or {}

    def pairs_of(self, label: str, pairs: _Pairs) -> _Pairs:
        """Return the pairs of a line with their final keys. A key that has too many labels is left out."""
        known = self._known.get((label, pairs))
        if known is not None:
            return known
        labelled = []
        for pair in pairs:
            key = self._key_of("_".join(filter(None, (label, pair.context))), pair.key)
            if key == pair.key:  # the usual case, which needs no copy
                labelled.append(pair)
            elif key:
                labelled.append(pair._replace(key=key))
        return remember(self._known, (label, pairs), tuple(labelled), most=_MOST_KEYS)

    def name_first(self, key: str, label: str) -> None:
        """Give a label to the values of a key that has had none so far."""
        if self._labels.get(key, [""]) == [""]:
            self._labels[key] = [label]
            self._known.clear()

    def _key_of(self, label: str, key: str) -> str:
        labels = self._labels.get(key)
        if labels is None:
            if len(self._labels) >= _MOST_KEYS:
                return key
            # A curve may be from lines without a label, or from the attempt that saved a checkpoint.
            is_known = key in self._curves or (label and _joined(label, key) in self._curves)
            labels = self._labels[key] = [""] if is_known else [label]
        if label not in labels:
            if len(labels) >= _MOST_LABELS:
                return ""
            if len(labels) == 1:  # the curve of the first label has had the plain key until now
                self._rename(key, _joined(labels[0], key))
            labels.append(label)
            self._known.clear()
        return key if len(labels) == 1 else _joined(label, key)


def settings_label(settings: Sequence[Pair], numbers: Sequence[str]) -> str:
    """Return a label such as ``lr=0.1``. Repeats such as folds get none, so they share their keys."""
    return ", ".join(f"{pair.key}={numbers[pair.at]}" for pair in settings if pair.key not in REPEATS)


def _joined(label: str, key: str) -> str:
    label = label[: LONGEST_KEY // 2]
    if "=" in label:
        return f"{key[: LONGEST_KEY // 2 - 3]} ({label})"
    return f"{label}_{key}"[:LONGEST_KEY] if label else key
