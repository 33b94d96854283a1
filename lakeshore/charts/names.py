"""What the name of a metric says: which direction is better, and which metrics belong in one plot."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

_LOWER: Final = re.compile(
    r"\w*loss|m?err(or)?|mse|mae|rmse|mape|nll|perplexity|ppl|wer|cer|fid|cost|regret|bpb|bpc|l[12]"
)
_HIGHER: Final = re.compile(
    r"acc(uracy)?|score|auc|auroc|f1|precision|recall|reward|return|iou|map|bleu|rouge\w*|r2|psnr|ssim|dice|hits"
)
_COUNTERS: Final = frozenset({"epoch", "step", "iteration", "iter", "batch", "trial", "n", "i"})
_WORDS: Final = re.compile(r"[A-Z]?[a-z0-9]+|[A-Z]+(?![a-z])[0-9]*|[^\W_]+")
TRAINING, VALIDATION, TEST = range(3)
_SPLITS: Final = {
    **dict.fromkeys(("train", "training"), TRAINING),
    **dict.fromkeys(("val", "valid", "validation", "eval", "dev"), VALIDATION),
    "test": TEST,
}


@lru_cache(maxsize=1024)
def _words(key: str) -> tuple[str, ...]:
    return tuple(word.lower() for word in _WORDS.findall(key[:200]))


def goal(key: str) -> int:
    """Return -1 if lower values of a metric are better (a loss), 1 if higher ones are, and 0 if unknown."""
    words = _words(key)
    if any(_LOWER.fullmatch(word) for word in words):
        return -1
    return int(any(_HIGHER.fullmatch(word) for word in words))


def split_of(key: str) -> int:
    """Return the data that a metric was measured on: `VALIDATION`, `TEST`, or by default `TRAINING`."""
    return next((_SPLITS[word] for word in _words(key) if word in _SPLITS), TRAINING)


def quantity(key: str) -> str:
    """Return what a metric measures: ``loss`` for ``val_loss``, ``train/loss`` and ``valid_0-loss``."""
    words = list(_words(key))
    at = next((n for n, word in enumerate(words) if word in _SPLITS), None)
    if at is not None:
        del words[at]
        while at < len(words) - 1 and (words[at].isdigit() or words[at] == "s"):  # valid_0's l2
            del words[at]
    if len(words) > 1 and words[0] == "best":
        del words[0]
    if len(words) > 1 and words[-1] in ("step", "epoch") and goal(words[-2]):  # Lightning's suffixes
        del words[-1]
    return " ".join("accuracy" if word == "acc" else word for word in words) or key


def ranked(keys: Iterable[str]) -> list[str]:
    """Return the metrics except counters. Those with a `goal` come first, led by validation metrics."""
    keys = [key for key in keys if key.lower() not in _COUNTERS]
    return sorted(keys, key=lambda key: (0, split_of(key) != VALIDATION) if goal(key) else (1, False))


def main_key(keys: Iterable[str]) -> str:
    """Return the first of the `ranked` metrics, or an empty string."""
    return next(iter(ranked(keys)), "")
