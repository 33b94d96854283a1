"""What the name of a number says: whether it is a metric, which direction is better, and on which data.

This module has all the words that lakeshore knows. A wrong direction marks the worst job as the best, so a
name has no direction if its words are unknown or contradict each other. A job can always state the direction
itself; see `lakeshore.metrics.logged`.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Iterator
from enum import IntEnum
from functools import lru_cache
from typing import Final, NamedTuple

from lakeshore.metrics.numbers import LONGEST_KEY


class Goal(IntEnum):
    """Which values of a metric are better. Multiplying a value by its goal makes higher always better."""

    LOWER = -1
    UNKNOWN = 0
    HIGHER = 1


TRAINING, VALIDATION, TEST = range(3)
_PRECEDENCE: Final = (VALIDATION, TEST, TRAINING)
"""The order in which the parts of the data rank jobs. The training data would favour an overfitted job."""
SPLITS: Final = {
    **dict.fromkeys(("train", "training"), TRAINING),
    **dict.fromkeys(("val", "valid", "validation", "eval", "dev"), VALIDATION),
    **dict.fromkeys(("test", "testing", "holdout", "heldout"), TEST),
}
"""The words for a part of the data."""
_SPLIT_FORMS: Final = {
    "validating": "validation",
    "validate": "validation",
    "evaluating": "eval",
    "evaluation": "eval",
    "evaluate": "eval",
}
"""Other forms of these words, as in the description of a progress bar."""
_SPLITS_IN_KEYS: Final = {
    **SPLITS,
    **dict.fromkeys(("tr", "trn"), TRAINING),
    **dict.fromkeys((*_SPLIT_FORMS, "va", "vl", "vld", "vali", "devel", "cv", "oof", "oob"), VALIDATION),
    **dict.fromkeys(("te", "tst", "oos", "unseen"), TEST),
}
"""Also has the abbreviations that are clear within the name of a metric, but not in other text."""
_PROCEDURES: Final = ("eval", "cv")
"""Start the words that yield to another part of the data, as in ``eval_train_loss``."""

COUNTERS: Final = {
    "epoch": "epoch",
    "ep": "epoch",
    "step": "step",
    "global_step": "step",
    "batch": "step",
    "minibatch": "step",
    "batch_id": "step",
    "batch_idx": "step",
    "batch_index": "step",
    "iteration": "iteration",
    "iter": "iteration",
    "itr": "iteration",
    "round": "round",
    "episode": "episode",
    "trial": "trial",
    "generation": "generation",
}
"""The names of loop counters, each with the axis that it gives the other numbers in a printed line."""
_LOOP_VARIABLES: Final = ("n", "i")
"""These are counters in a yielded dict, but too common in other text to be the axis of a printed line."""

REPEATS: Final = ("fold", "seed", "run", "split", "repeat", "experiment", "model")
"""The words that number the runs of a training."""
_SETTINGS: Final = (
    r"lr|learning[_ ]rate|bs|batch(?:[_ ]size)?|wd|weight[_ ]decay|momentum|dropout|reg|regularization|alpha"
    r"|gamma|lambda|lam|c|k|degree|(?:max[_ ])?depth|width|hidden(?:[_ ](?:size|dim|units))?|units|layers"
    r"|(?:n|num)_(?:estimators|neighbors|layers|components|clusters|epochs|hidden|trees)|patience|workers"
    r"|threshold"
)
SETTING: Final = rf"(?<![\w/-])({_SETTINGS}|{'|'.join(REPEATS)})['\"]? {{0,4}}[:=# ] {{0,4}}"
"""Matches the name of a common setting, up to its number."""


class _Term(NamedTuple):
    """Words or phrases with the same direction.

    Attributes
    ----------
    pattern : str
        Matches whole words in lower case, which are separated by one space.
    is_score : bool
        Whether the word alone shows that a printed number is a metric. ``l2=0.01`` may be a setting.
    """

    goal: Goal
    pattern: str
    is_score: bool = False


_AFTER_SPLIT: Final = rf"(?:{'|'.join(SPLITS)}|cv agg)(?: \d+)?(?: s)?"
"""How XGBoost and LightGBM start a name, as in ``validation_0-pre`` and ``valid_1's gamma``."""

# The first row that matches at a position consumes its words, so phrases precede the words in them.
_TERMS: Final = (
    # Phrases that mean something other than their words.
    _Term(Goal.HIGHER, r"d2 (?:\w+ )*score"),  # the fraction of an error that a model explains
    _Term(Goal.HIGHER, r"(?:\w+ )*skill score"),  # the same, compared with a reference forecast
    _Term(Goal.HIGHER, r"explained variance|(?:positive )?likelihood ratio|reciprocal rank|combined score"),
    _Term(Goal.HIGHER, r"true (?:positive|negative)s?|negative predictive value|signal (?:to )?noise ratio"),
    _Term(Goal.LOWER, r"false (?:positive|negative)s?|negative likelihood ratio|cross entropy(?: lambda)?"),
    _Term(Goal.LOWER, r"neg(?:ative)? log likelihood|(?:dice|iou|jaccard|ssim) loss|loss (?:dice|iou)"),
    _Term(Goal.UNKNOWN, r"best (?:\w+ )+(?:epoch|step|iteration)"),  # when the best value occurred
    _Term(Goal.UNKNOWN, r"^best score$"),  # XGBoost and LightGBM also use this name for an error
    _Term(Goal.UNKNOWN, r"^1"),  # as in "1 - accuracy"
    # Words that name a setting, unless a part of the data precedes them.
    _Term(Goal.LOWER, rf"{_AFTER_SPLIT} (?:gamma|quantile|fair)"),
    _Term(Goal.HIGHER, rf"{_AFTER_SPLIT} (?:pre|ams)"),
    # Errors.
    _Term(Goal.LOWER, r"[a-z]*(?:loss|error)|err|[rm]?mse|mae|mape|rmsle|nll|perplexity|ppl", is_score=True),
    _Term(Goal.LOWER, r"[wc]er|fid|(?:avg)?cost|regret|bp[bc]", is_score=True),
    _Term(Goal.LOWER, r"l[12]|msle|smape|mphe|brier|deviance|nloglik|crossentropy|hinge|huber|log ?cosh"),
    _Term(Goal.LOWER, r"poisson|tweedie|pinball|kl ?div(?:ergence)?|kld|kullback leibler|davies bouldin"),
    _Term(Goal.LOWER, r"lpips|ece|eer|fpr|fnr"),
    # Measures of quality.
    _Term(Goal.HIGHER, r"acc(?:uracy)?\d?|auc|auroc|aucpr|f1|precision|recall|reward|m?iou", is_score=True),
    _Term(Goal.HIGHER, r"map\d*|bleu|rouge\w*|r2|psnr|ssim|dice|ndcg|mrr|mcc", is_score=True),
    _Term(Goal.HIGHER, r"return|hits|auprc|f ?beta|jaccard|io u|sensitivity|specificity|tpr|kappa"),
    _Term(Goal.HIGHER, r"pearsonr?|spearmanr?|concordance|cosine similarity|exact match|log likelihood"),
    _Term(Goal.HIGHER, r"sacrebleu|meteor|chrf|mutual info|rand score|completeness|homogeneity|v measure"),
    _Term(Goal.HIGHER, r"matthews(?: corr coef)?|fowlkes mallows|silhouette|calinski harabasz"),
    # Programs log the ELBO with either sign.
    _Term(Goal.UNKNOWN, r"elbo", is_score=True),
    # Words that make a name refer to something about a metric, as in std_test_accuracy or loss_scale.
    _Term(Goal.UNKNOWN, r"std|stdv|stdd?ev|stderr|standard|sem|var|variance|rank|count|num|steps|epochs"),
    _Term(Goal.UNKNOWN, r"time|runtime|seconds?|norm|scale|weight|coef|lambda|reg|threshold|target|code"),
    _Term(Goal.UNKNOWN, r"gap|diff|delta|change|drop|gain|improvement|reduction|ratio|inv|inverse|minus"),
)
_ANY_TERM: Final = rf"(?<!\w)(?:{'|'.join(f'({term.pattern})' for term in _TERMS)})(?!\w)"
"""Has one group for each term. It is compiled on first use, because a worker does not need it."""
_SCORE: Final = re.compile("|".join(["score", *(term.pattern for term in _TERMS if term.is_score)]))

_NEGATIONS: Final = frozenset({"neg", "negative", "negated"})
_KINDS_OF_ERROR: Final = frozenset(
    {"log", "root", "squared", "absolute", "percentage", "median", "max", "gamma"}
)
"""The words between "neg" and the error in the names of scikit-learn's scorers, apart from "mean"."""
_QUALIFIERS: Final = frozenset({*_SPLITS_IN_KEYS, "step", "epoch", "mean", "avg", "best"})
"""Words that do not change what is measured."""
_BESIDE_SCORE: Final = re.compile(r"(?:split|fold)?\d*|s|set|agg|final|average")
"""Further qualifiers, as in ``split0_test_score`` and ``cv_agg's valid score``."""
_MEASURE: Final = re.compile(r"lr|rate|time|norm|mfu|kl|entropy|return")
_NEVER: Final = re.compile(
    r"version|ver|v_num|id|[pu]id|port|seed|rank|line|date|year|code|status|errno|cuda|python|state|timestamp"
    r"|eta|remaining|max_(?:iters?|epochs)"
)

_LOWER_CASE_WORDS: Final = re.compile(r"[a-z][a-z0-9]*")
_CAMEL_CASE_WORDS: Final = re.compile(r"mAP\d*|m?IoU|[A-Z]?[a-z0-9]+|[A-Z]+(?![a-z])[0-9]*|[^\W_]+")
_ANY_SPLIT: Final = "|".join(sorted([*SPLITS, "tst", "trn"], key=len, reverse=True))
_JOINED: Final = re.compile(rf"({_ANY_SPLIT})(\w+)|(\w+?)({_ANY_SPLIT})")
_HELD_OUT: Final = re.compile(r"\b(?:h[eo]ld out|out of sample)\b")
_NUMBERED_SET: Final = re.compile(r"validation_(\d)-")
"""XGBoost numbers the sets that it evaluates. The first is often the training data, and the last decides."""
_RUN: Final = re.compile(r" \(\w+=[^()]*\)$")
"""Matches the settings in a key such as ``loss (lr=0.1)``, which do not change what is measured."""
_NOT_IN_KEY: Final = re.compile(r"(?:'s|\.+)?[\s()]+")


# Names in printed text, from which `lakeshore.metrics.capture` makes keys in lower case


def key_of(name: str) -> str:
    """Return the key of a captured metric: ``Training Loss`` becomes ``training_loss``."""
    name = name.lower().replace("^", "").replace("²", "2")
    return _NOT_IN_KEY.sub("_", name).strip("_.-/")[:LONGEST_KEY]


def key_among(name: str, keys: Container[str]) -> str:
    """Return the key of the metric that a job calls `name`. A printed name is stored as its `key_of`."""
    if name not in keys and key_of(name) in keys:
        return key_of(name)
    return name


def is_score(key: str) -> bool:
    """Return whether a key names a measure of a model's quality, such as ``val_loss`` or ``acc/train``."""
    words = [word for word in _separated(_LOWER_CASE_WORDS.findall(key)) if word not in _QUALIFIERS]
    if len(words) == 2 and words[0] == "loss" and len(words[1]) <= 3:  # such as loss_g or loss_cls
        return True
    return bool(words and _SCORE.fullmatch(words[-1]))


def _separated(words: Iterable[str]) -> Iterator[str]:
    """Yield the words, with two in place of one such as ``testacc``, ``lossval`` or ``val2``."""
    for word in words:
        joined = _JOINED.fullmatch(word)
        rest = (joined[2] or joined[3]) if joined else ""
        if joined and (rest.isdigit() or rest == "set" or _SCORE.fullmatch(rest)) and "value" not in word:
            yield from filter(None, joined.groups())
        else:
            yield word


def split_in(text: str) -> str:
    """Return the part of the data that a heading names, or an empty string for the training data."""
    for form in _LOWER_CASE_WORDS.findall(text.lower()):
        word = _SPLIT_FORMS.get(form, form)
        if SPLITS.get(word, TRAINING) != TRAINING:
            return str(word)
    return ""


def with_split(split: str, key: str) -> str:
    """Put the part of the data before the key of a score, unless the key already names one."""
    if is_score(key) and SPLITS.keys().isdisjoint(_words(key)):
        return f"{split}_{key}"
    return key


def is_measure(key: str) -> bool:
    """Return whether a key names another quantity that training loops commonly print, such as ``lr``."""
    return bool(_MEASURE.fullmatch(key.rpartition("_")[2]))


def is_setting(key: str) -> bool:
    """Return whether a key names a common setting of a training, such as ``lr`` or ``max_depth``."""
    return bool(re.fullmatch(_SETTINGS, key))


def is_never_metric(key: str) -> bool:
    """Return whether a key names an identifier, a version or a target, such as ``job_id``."""
    if key.startswith(("target_", "goal_")):
        return True
    last_word = re.split(r"[_./-]", key)[-1]
    return bool(_NEVER.fullmatch(key) or _NEVER.fullmatch(last_word))


# The keys of all metrics, which a job may spell in any way


@lru_cache(maxsize=1024)
def _words(key: str) -> tuple[str, ...]:
    name = _RUN.sub("", key[: 2 * LONGEST_KEY])
    text = " ".join(_CAMEL_CASE_WORDS.findall(name)).lower()
    return tuple(_separated(_HELD_OUT.sub("holdout", text).split()))


@lru_cache(maxsize=1024)
def goal(key: str) -> Goal:
    """Return whether lower or higher values of a metric are better, if its name leaves no doubt."""
    if key.startswith("-"):
        return Goal.UNKNOWN
    text = " ".join(_words(key))
    matches = list(re.finditer(_ANY_TERM, text))
    if not matches:
        return _goal_of_plain_score(_words(key))
    goals = {_TERMS[match.lastindex - 1].goal for match in matches if match.lastindex}
    if len(goals) > 1:
        return Goal.UNKNOWN
    found = goals.pop()
    other_words = re.sub(_ANY_TERM, "", text).split()
    if _NEGATIONS.isdisjoint(other_words):
        return found
    if found == Goal.LOWER and _is_negated_error(text[: matches[0].start()].split(), matches[0][0]):
        return Goal.HIGHER
    return Goal.UNKNOWN


def _is_negated_error(words_before: list[str], error: str) -> bool:
    """Return whether a name is that of an error with its sign reversed, such as ``neg_log_loss``.

    "neg" can also stand for the negative class or the negative samples, as in ``neg_class_error``,
    ``loss_neg`` or ``neg_loss``. So it must directly precede the full name of a particular error.
    """
    at = next((n for n, word in enumerate(words_before) if word in _NEGATIONS), None)
    if at is None:
        return False
    between = set(words_before[at + 1 :]) - _QUALIFIERS
    is_particular = bool(between) or error not in ("loss", "error", "err")
    return is_particular and between <= _KINDS_OF_ERROR


def _goal_of_plain_score(words: tuple[str, ...]) -> Goal:
    """Return the goal of a name without a known term: ``test_score`` has one, but ``risk_score`` has none."""
    subject = [word for word in words if word not in _QUALIFIERS and not _BESIDE_SCORE.fullmatch(word)]
    return Goal.HIGHER if subject == ["score"] else Goal.UNKNOWN


def split_of(key: str) -> int:
    """Return the data that a metric was measured on: `VALIDATION`, `TEST`, or by default `TRAINING`."""
    words = [word for word in _words(key) if word in _SPLITS_IN_KEYS]
    words = [word for word in words if not word.startswith(_PROCEDURES)] or words
    # Loggers put "train/" before all the metrics of a training, including those on other data.
    return min((_SPLITS_IN_KEYS[word] for word in words), key=_PRECEDENCE.index, default=TRAINING)


def quantity(key: str) -> str:
    """Return what a metric measures: ``loss`` for ``val_loss``, ``train/loss`` and ``valid_0-loss``."""
    words = list(_words(key))
    at = next((n for n, word in enumerate(words) if word in _SPLITS_IN_KEYS), None)
    if at is not None:
        del words[at]
        while at < len(words) - 1 and (words[at].isdigit() or words[at] == "s"):  # valid_0's l2
            del words[at]
    if len(words) > 1 and words[0] == "best":
        del words[0]
    if len(words) > 1 and words[-1] in ("step", "epoch") and goal(words[-2]):  # Lightning's suffixes
        del words[-1]
    return " ".join("accuracy" if word == "acc" else word for word in words) or key


def is_counter(key: str) -> bool:
    """Return whether a key names the position in a loop, such as ``epoch``, instead of a result."""
    name = key.lower()
    return name in COUNTERS or name in _LOOP_VARIABLES


def ranked(keys: Iterable[str]) -> list[str]:
    """Return the metrics except counters. Those with a `goal` come first, in the order of `_PRECEDENCE`."""
    return sorted((key for key in keys if not is_counter(key)), key=_importance)


def _importance(key: str) -> tuple[int, int]:
    if not goal(key):
        return len(_PRECEDENCE), 0
    numbered = _NUMBERED_SET.match(key)
    return _PRECEDENCE.index(split_of(key)), -int(numbered[1]) if numbered else 0
