"""What the name of a number says about it."""

from __future__ import annotations

import re
from typing import Final

from lakeshore.metrics.numbers import LONGEST_KEY

SPLITS: Final = frozenset(
    {"train", "training", "val", "valid", "validation", "dev", "eval", "test", "testing"}
)
"""The words for a part of the data."""
_SPLIT_FORMS: Final = {
    "validating": "validation",
    "validate": "validation",
    "evaluating": "eval",
    "evaluation": "eval",
    "evaluate": "eval",
}
_SCORE: Final = re.compile(
    r"[a-z]*(?:loss|error)|err|[rm]?mse|mae|mape|rmsle|nll|perplexity|ppl|[wc]er|fid|cost|regret|bp[bc]|elbo"
    r"|acc(?:uracy)?\d?|score|auc|auroc|aucpr|f1|precision|recall|reward|m?iou|map\d*|bleu|rouge\w*|r2|psnr"
    r"|ssim|dice|ndcg|mrr|mcc"
)
_QUALIFIERS: Final = SPLITS | {"step", "epoch", "mean", "avg", "best"}
_MEASURE: Final = re.compile(r"lr|rate|time|norm|mfu|kl|entropy|return")
_NEVER: Final = re.compile(
    r"version|ver|v_num|id|[pu]id|port|seed|rank|line|date|year|code|status|errno|cuda|python|state|timestamp"
    r"|eta|remaining"
)
_WORDS: Final = re.compile(r"[a-z][a-z0-9]*")
_NOT_IN_KEY: Final = re.compile(r"(?:'s|\.+)?[\s()]+")


def key_of(name: str) -> str:
    """Return the key of a captured metric: ``Training Loss`` becomes ``training_loss``."""
    return _NOT_IN_KEY.sub("_", name.lower().replace("^", "").replace("²", "2")).strip("_.-/")[:LONGEST_KEY]


def is_score(key: str) -> bool:
    """Return whether a key names a measure of a model's quality, such as ``val_loss`` or ``acc/train``."""
    words = [word for word in _WORDS.findall(key) if word not in _QUALIFIERS]
    is_first = len(words) == 2 and words[0] == "loss" and len(words[1]) <= 3  # such as loss_g or loss_cls
    return is_first or bool(words and _SCORE.fullmatch(words[-1]))


def split_in(text: str) -> str:
    """Return the part of the data that a heading names, or an empty string for the training data."""
    words = (_SPLIT_FORMS.get(word, word) for word in _WORDS.findall(text.lower()))
    return next((word for word in words if word in SPLITS and not word.startswith("train")), "")


def with_split(split: str, key: str) -> str:
    """Put the part of the data before the key of a score, unless the key already names one."""
    return f"{split}_{key}" if is_score(key) and SPLITS.isdisjoint(_WORDS.findall(key)) else key


def is_measure(key: str) -> bool:
    """Return whether a key names another quantity that training loops commonly print, such as ``lr``."""
    return bool(_MEASURE.fullmatch(key.rpartition("_")[2]))


def is_never_metric(key: str) -> bool:
    """Return whether a key names an identifier, a version or a goal, such as ``job_id``."""
    return key.startswith(("target_", "goal_")) or bool(
        _NEVER.fullmatch(key) or _NEVER.fullmatch(re.split(r"[_./-]", key)[-1])
    )
