"""Finds named numbers and counters in a printed line, such as ``epoch 3: loss=0.41 acc=0.93``.

A loop prints the same line with different numbers. So a line is split into its numbers and a template, in
which each number is a NUL character, and each template is analyzed only once.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import pairwise, starmap, takewhile
from operator import itemgetter
from typing import Any, Final, NamedTuple

from lakeshore.metrics.names import (
    COUNTERS,
    SETTING,
    SPLITS,
    is_measure,
    is_never_metric,
    is_score,
    is_setting,
    key_of,
    split_in,
    with_split,
)
from lakeshore.metrics.phrases import FILLER, shared_names, split_marks, without_phrases
from lakeshore.metrics.tables import headers_in

LONGEST_LINE: Final = 4000
FIRST_NUMBER: Final = "first number"
"""The axis of lines that have nothing but numbers."""
_SHAPE: Final = bytes.maketrans(b"123456789", b"000000000")
"""Makes lines equal if their numbers are in the same places."""
_NUMBER: Final = re.compile(
    rb"(?=[-+\dnNi])(?<![\w.@^])(?<![A-Za-z]-)"
    rb"[-+]?(?:(?:\d{1,3}(?:,\d{3})+(?!\d)|\d+)(?:\.\d+)?(?:[eE][-+]?\d+)?|(?:nan|NaN|inf)\b)"
)
_MOST_SHAPES: Final = 2048
_WORDS_ONLY: Final = bytes(ord(chr(n).lower()) if n < 128 and chr(n).isalpha() else 32 for n in range(256))
_CUE: Final = re.compile(
    rb"[:=](?<!0:)\s*['\"]?(?:[-+0nNi]|[\w.]+\()|/ *0+[] :]|0\]|0:\t|[A-Za-z][-^@]?0+[\s:]"
    rb"|^0+[,:]?[ \t][-0nt]"
)
"""Matches the shape of a named number, a bare counter, a name that ends in a digit, and unnamed numbers."""
_ID: Final = re.compile(r"(?<![\w.])(?=[a-f-]{0,40}\d)(?=[\de-]{0,40}[a-df])[\da-f-]{8,}(?!\w)")
_NOISE: Final = re.compile(
    r"Warning\b|\b(?:WARN|WARNING|ERROR|CRITICAL|FATAL)\b|\b(?i:warning):|\w(?:Error|Exception)\b|^\[[WEC] "
    r"|^[WEF]\d{4} |^\s*File [\"']|^\[LightGBM\]|━"
)
_QUOTES_SOURCE: Final = re.compile(r":\0: \w*Warning: |^\s*File [\"']")
_TOKEN: Final = re.compile(r"(\b(?:to|from|into|at) +)?([^\s,]+)")
_PATH: Final = re.compile(
    r"://|\\|(?:^|['\"=(])(?:~|\.\.?)?/\w|=\0/(?!\0)"
    r"|\.(?:py|ipynb|ckpt|pth?|h5|hdf5|keras|jsonl?|csv|txt|log|pkl|bin|safetensors|png|jpg|np[yz]|cc|cpp)\b"
)
_SCALAR: Final = re.compile(
    r"\b[\w.]{0,20}(?:[tT]ensor|[aA]rray|float\d+|int\d+)\((?:\0\.?|\[\0\.?\])(?=[,)])"
)
_ARGUMENTS: Final = re.compile(r"(?<=\w)\((?![A-Za-z]+\))(?:[^()]|\([^()]*\))*\)?")
_COUNTER: Final = re.compile(
    r"(?<![\w/-])(?<!best )(?<!per )"
    rf"({'|'.join(COUNTERS).replace('_', '[_ ]')})"
    r"['\"]?[ \t:=#\[('\"]{0,8}(\0)\]?(?: {0,8}(?:/|of) {0,8}(\0))?(?![\w%]|[.:-][\0\d])",
    re.IGNORECASE,
)
_COUNTED_AFTER: Final = re.compile(
    r"(?:(?<=\b[Aa]fter )|(?=\0(?:st|nd|rd|th)))(\0)(?:st|nd|rd|th)? (epoch|step|iteration|episode|round)s?\b"
)
"""Matches a counter whose name follows its number, as in ``after 100 steps`` or ``3rd epoch``."""
_BEST_COUNTER: Final = re.compile(
    r"(\bbest\b[^|]{0,60}?(?:\b(?:at|from|in|on) |[(@] ?))((?:epoch|step|iteration)[ :=]{0,3}\0)",
    re.IGNORECASE,
)
"""Matches the counter of an earlier step, as in ``best: 0.9 at epoch 3``."""
_BATCH_SIZE: Final = re.compile(r"\bbatch['\"]? ?[:=] ?\0(?! ?/)", re.IGNORECASE)
_EPOCH: Final = re.compile(r"\bepoch[ :=\[]{0,3}\0", re.IGNORECASE)
_SETTING: Final = re.compile(rf"{SETTING}(\0)", re.IGNORECASE)
_SETTINGS_HEADING: Final = re.compile(
    r"\b(?:settings?|config\w*|hyper-?param\w*|hparams|param(?:eter)?s|args|arguments|options)\b[^\w\0]*\w",
    re.IGNORECASE,
)
_SOURCE: Final = re.compile(
    r"(?<=\| )[\w.<>]+:[\w.<>]+:\0(?= +[-|])|(?<![\w.:<>])(?P<name>[\w.:<>]{1,80}):\0(?=\]| +- )"
)
"""Matches where a log record comes from, as in ``study:fit:41 -``."""
_UNNAMED: Final = re.compile(r"(?:(?P<count>\0)|\|+)(?P<values>(?:[,:]?[ \t]+\0){1,8}) *")
_BARE_COUNTERS: Final = re.compile(
    r"\[(?P<outer>\0)/(?P<outers>\0)\] ?\[ *(?P<inner>\0)/(?P<inners>\0)\]|"
    r"^\[(?P<iteration>\0)\]\t|^(?P<line>\0):\t|^\[(?P<epoch>\0), +(?P<batch>\0)\]"
    r"|(?:(?<=[Ll]oss at )|(?<=[Ll]oss value at ))(?P<at>\0)(?= ?[:=])"
    r"|(?<![\w/-])(?:[iI]|it) ?[:=] {0,8}(?P<i>\0)(?![\w%])"
    r"|(?:^|[\[|]) *(?P<step>\0) */ *(?P<total>\0)(?=[\] :])"
)
_BARE_AXES: Final = {
    "iteration": "iteration",
    "line": "iteration",
    "epoch": "epoch",
    "batch": "step",
    "at": "step",
    "i": "step",
}
"""The axis of each bare counter without a total, as XGBoost, CatBoost and PyTorch's tutorial print them."""
_WORD: Final = r"[^\W\d][\w/@^.\-]*(?:'s|\([A-Za-z]+\))?"
_NAME: Final = re.compile(rf"(?<![\w/@.\-])({_WORD}(?: {_WORD})*)(['\"]?)[ \t]*([:=│|]|(?<=\s))\s*['\"]?$")
_NAME_CHARACTERS: Final = 120
_UNIT: Final = re.compile(r"%| ?(ms|us|s|sec|min|h|[KMG]i?B)\b")
_CONTINUES: Final = re.compile(r"[\w\0/+]|[.:,-][\0\d]|[.-]\w|[-/] ?\0| ?(?:-+>|→) ?\0")
"""Matches what follows a former value, or a part of a date, a time, a version, a fraction or a name."""
_MORE_VALUES: Final = re.compile(r"(?:%? ?/ ?\0){1,4}|%? ?\(\0%?\)")
_FRACTION_DONE: Final = re.compile(r"% \(\0/\0\)")
_PERCENTAGE: Final = re.compile(r"/\0 \((\0) ?%")
_SPLIT: Final = re.compile(rf"(?<![\w/])(?<!\w-)({'|'.join(SPLITS)})(?![\w/-]|'s)", re.IGNORECASE)
_SPLIT_REMARK: Final = rf"%? ?(?:[(\[]|on (?:the )?)(?:{'|'.join(SPLITS)})(?: set| data)?[)\]]?"
_BETWEEN_SPLITS: Final = re.compile(rf"{_SPLIT_REMARK}(?:[ ,;/|]|and|vs)*", re.IGNORECASE)
_NEXT_SPLIT: Final = re.compile(_SPLIT_REMARK, re.IGNORECASE)
_LEVEL: Final = re.compile(r"\b(?:INFO|DEBUG)\b")
_BEFORE_LABEL: Final = re.compile(r".*(?:\b(?:INFO|DEBUG)\b(?::[\w.]+:)?|\0:\0)")
"""Matches the time, the level and the logger at the start of a log record."""
_NAMED_LABEL: Final = re.compile(
    r"\b(?:model|method|optimizer|arch|classifier|algorithm|kernel)['\"]? ?[:=] ?['\"]?([^\W\d]\w*)",
    re.IGNORECASE,
)
_LAST_LABEL: Final = re.compile(
    r"\0%? (?:[(\[]|(?:for|with|using) )(?!best|new|saved|improved)([^\W\d][\w -]{0,40})[)\]]?$",
    re.IGNORECASE,
)
_HEADING: Final = re.compile(r"[\s=*#-]*[A-Za-z]+(?: (?:results|metrics|set))?[\s:.=*#-]*", re.IGNORECASE)
_SERIES_ROW: Final = re.compile(r"\S+(?: \S+)? {3,}\0\s*")
"""Matches a row of a printed pandas Series, whose names are usually those of a table's columns."""
_GENERIC: Final = re.compile(r"(?:time|elapsed|duration|speed|min|max|mean|avg|std|total)(?:_[a-z]{1,3})?")
"""Matches a name that means something else in each kind of line."""
_MOST_WORDS: Final = 3
_TRIAL: Final = re.compile(r"\bTrial (\0) finished with values?: (\[?\0(?:, \0)*)")
_BEST_TRIAL: Final = re.compile(r"Best is trial \0 with value: (\0)")
_BEST_FOLLOWS: Final = re.compile(r"[Bb]est iteration(?: is)?:\s*$")


class Pair(NamedTuple):
    """A named number in a template.

    Attributes
    ----------
    at : int
        The position among the line's numbers.
    is_sure : bool
        Whether one value is enough to show that this is a metric. Otherwise it must also change.
    needs_decimals : bool
        Whether an integer is no evidence of a metric, as in ``Error: 404`` or ``Files: 3``.
    context : str
        For a name such as ``time``, the data or the first metric of its line. It becomes a part of the key
        if the name also appears in another context.
    """

    key: str
    at: int
    is_sure: bool = True
    needs_decimals: bool = False
    context: str = ""


class Layout(NamedTuple):
    """The meaning of the numbers in a template. A counter is given by its position, or -1 if it is absent.

    Attributes
    ----------
    axis : str
        What `step` counts.
    next_line : str
        ``"source"`` if the next line may quote source code, and ``"best"`` if it repeats the best values.
    label : str
        The words before the numbers, such as the name of a model.
    heading : str or None
        If the line is only a heading such as ``Validation:``, its `split_in`.
    settings : tuple of Pair
        The settings before the counters and the scores, as in ``lr=0.1 epoch 3 loss=0.4``.
    headers : tuple
        The result of `headers_in`.
    is_doubtful : bool
        Whether the line has a counter but no score, so that it may list settings.
    """

    pairs: tuple[Pair, ...] = ()
    epoch: int = -1
    epochs: int = -1
    step: int = -1
    steps: int = -1
    axis: str = ""
    next_line: str = ""
    label: str = ""
    heading: str | None = None
    settings: tuple[Pair, ...] = ()
    headers: tuple[tuple[str, ...], ...] = ()
    is_doubtful: bool = False


NOTHING: Final = Layout()
_Cut = Callable[[str], Sequence[str]]
_shapes: dict[bytes, tuple[_Cut, Layout | None]] = {}


def read_line(line: str) -> tuple[Layout, Sequence[str]]:
    """Return the layout of a line that has no control characters, and its numbers as text."""
    if len(line) > LONGEST_LINE:
        return NOTHING, ()
    shape = line.encode("ascii", "replace").translate(_SHAPE)
    known = _shapes.get(shape)
    if known is None:
        if not _has_cue(shape):
            return NOTHING, ()
        shorter = _ID.sub("~", line)  # every id would give its line a new shape
        if shorter != line:
            return read_line(shorter)
        if len(_shapes) >= _MOST_SHAPES:
            _shapes.clear()
        known = _shapes[shape] = _analysis(line, shape)
    cut, layout = known
    parts = cut(line)  # text and numbers alternate
    if layout is not None:
        return layout, parts[1::2]
    numbers = [_without_commas(number) if "," in number else number for number in parts[1::2]]
    return _layout_of("\0".join(parts[::2])), numbers


def _has_cue(shape: bytes) -> bool:
    """Return whether a line may have a layout. This is much faster than finding the layout."""
    words = shape.translate(_WORDS_ONLY).split()
    return bool(_CUE.search(shape)) or any(map(_is_cue, words))


@lru_cache(maxsize=4096)
def _is_cue(word: bytes) -> bool:
    name = word.decode()
    is_noise = name == "file" or name.endswith("warning")
    return is_score(name) or bool(_COUNTER.match(f"{name} \0") or split_in(name)) or is_noise


def _without_commas(number: str) -> str:
    """Remove the commas between thousands. In ``0,125``, the comma can only be a decimal one."""
    is_decimal = number.lstrip("+-").startswith("0,") and number.count(",") == 1 and "." not in number
    return number.replace(",", "." if is_decimal else "")


def _analysis(line: str, shape: bytes) -> tuple[_Cut, Layout | None]:
    """Return the function that cuts such lines into text and numbers, and their layout if they share it."""
    edges = [edge for number in _NUMBER.finditer(shape) for edge in number.span()]
    cut: _Cut = _uncut
    if edges:
        slices = starmap(slice, pairwise([0, *edges, len(shape)]))
        cut = itemgetter(*slices)
    parts = cut(line)
    layout = _layout_of("\0".join(parts[::2]))
    # A shape hides which digits a name has (top1, top5), and all characters that are not ASCII.
    names = layout.label + "".join(pair.key for pair in layout.pairs) + repr(layout.headers)
    may_differ = any(map(str.isdigit, names)) or b"?" in shape
    has_commas = "," in "".join(parts[1::2])
    if may_differ or has_commas:
        return cut, None
    return cut, layout


def _uncut(line: str) -> Sequence[str]:
    return (line,)


@lru_cache(maxsize=512)
def _layout_of(template: str) -> Layout:
    trial = _TRIAL.search(template)
    if trial:
        return _trial_layout(template, trial)
    if _NOISE.search(template):
        return Layout(next_line="source" if _QUOTES_SOURCE.search(template) else "")
    if _BEST_FOLLOWS.search(template):
        return Layout(next_line="best")
    if _SERIES_ROW.fullmatch(template):
        return NOTHING
    if _HEADING.fullmatch(template) and split_in(template):
        return Layout(heading=split_in(template))
    if "\0" not in template:
        headers = headers_in(template)
        return Layout(headers=headers) if headers else NOTHING
    masked = _masked(template)
    counters, text = _counters(template, masked)
    unnamed = _UNNAMED.fullmatch(text)
    if unnamed:
        return _unnamed_layout(template, unnamed, counters)
    settings, text = _settings(template, masked, text)
    text = without_phrases(text)
    pairs = _distinct(_pairs(template, text, is_counted=counters != NOTHING))
    if not any(is_score(pair.key) for pair in pairs):
        if _lists_settings(masked, counters):
            return NOTHING
        if counters != NOTHING:
            pairs = tuple(pair._replace(is_sure=False) for pair in pairs)
            counters = counters._replace(is_doubtful=bool(pairs))
    if not pairs:
        return counters if counters != NOTHING else NOTHING  # callers compare with it by identity
    label = _label(template, text, pairs[0]) or _later_label(text, is_counted=counters != NOTHING)
    return counters._replace(pairs=pairs, label=label, settings=settings)


def _distinct(pairs: list[Pair]) -> tuple[Pair, ...]:
    """Number the keys that a line has twice."""
    by_key: dict[str, Pair] = {}
    counts: Counter[str] = Counter()
    for pair in pairs:
        key = pair.key
        while key in by_key:
            counts[pair.key] += 1
            key = f"{pair.key}_{counts[pair.key] + 1}"
        by_key[key] = pair._replace(key=key)
    return tuple(by_key.values())


def _unnamed_layout(template: str, unnamed: re.Match[str], counters: Layout) -> Layout:
    """Return the layout of a line such as those of ``print(epoch, loss)``."""
    if "  " in template and "(" not in template:  # aligned columns are data, such as a pandas Series
        return counters if counters != NOTHING else NOTHING
    first = _position(template, unnamed.start("values"))
    n_values = unnamed["values"].count("\0")
    pairs = [Pair("value", first + n, is_sure=False, needs_decimals=True) for n in range(n_values)]
    if unnamed["count"]:
        counters = Layout(step=0, axis=FIRST_NUMBER)
    return counters._replace(pairs=_distinct(pairs), is_doubtful=True)


def _settings(template: str, masked: str, text: str) -> tuple[tuple[Pair, ...], str]:
    """Return the settings before the first counter and score of a line, and the text without them."""
    words = re.finditer(r"\w+", text)
    stop = next((word.start() for word in words if is_score(word[0].lower())), 0)
    stop = next((n for n in range(stop) if text[n] != masked[n]), stop)
    settings = []

    def take(setting: re.Match[str]) -> str:
        settings.append(Pair(key_of(setting[1]), _position(template, setting.start(2))))
        return "|" * len(setting[0])

    head = _SETTING.sub(take, text[:stop])
    return tuple(settings), head + text[stop:]


def _lists_settings(masked: str, counters: Layout) -> bool:
    """Return whether a line without a score lists settings."""
    if _SETTINGS_HEADING.search(masked.partition("\0")[0]):
        return True
    if counters.epoch >= 0 or counters.steps >= 0 or counters.axis not in ("", "step"):
        return False
    names = [key_of(name) for name, _ in _SETTING.findall(masked)]
    if counters.step >= 0:
        return bool(_BATCH_SIZE.search(masked)) and len(names) > 1
    return not all(map(is_measure, names))


def _label(template: str, text: str, first: Pair) -> str:
    """Return the words before the first metric that are not a part of its name."""
    starts = [number.start() for number in re.finditer("\0", template)]
    head = text[: starts[first.at]]
    prefix = _BEFORE_LABEL.match(head)
    if prefix:
        head = head[prefix.end() :]
    name = {*re.split(r"[\W_]+", first.key), first.key}
    words = re.findall(r"(?<![\w~\0])[^\W\d]\w*", head.lower())
    words = [word for word in words if word not in name and not first.key.endswith(f"_{word}")]
    return _label_of(words)


def _later_label(text: str, *, is_counted: bool) -> str:
    """Return a label that follows the numbers, as in ``model=cnn`` or ``accuracy: 0.9 (forest)``."""
    found = _NAMED_LABEL.search(text)
    if found is None and not is_counted:  # after a counter, such a remark is usually about that step
        found = _LAST_LABEL.search(text)
    return "" if found is None else _label_of(re.findall(r"\w+", found[1].lower()))


def _label_of(words: list[str]) -> str:
    words = [word for word in words if word not in SPLITS and not FILLER.fullmatch(word)]
    return "_".join(words[:_MOST_WORDS])


def _position(template: str, index: int) -> int:
    """Return the position among a line's numbers of the one at an index of its template, or -1 for -1."""
    return -1 if index < 0 else template.count("\0", 0, index)


def _trial_layout(template: str, trial: re.Match[str]) -> Layout:
    """Return the layout of Optuna's line, whose parameters are not metrics."""
    step = _position(template, trial.start(1))
    n_values = trial[2].count("\0")
    keys = ["value"] if n_values == 1 else [f"value_{index}" for index in range(n_values)]
    pairs = [Pair(key, at) for at, key in enumerate(keys, step + 1)]
    best = _BEST_TRIAL.search(template)
    if best:
        pairs.append(Pair("best_value", _position(template, best.start(1))))
    return Layout(tuple(pairs), step=step, axis="trial")


def _masked(template: str) -> str:
    """Overwrite paths and the arguments of calls, and unwrap ``tensor(0.4)``. Positions do not change."""

    def path(token: re.Match[str]) -> str:
        is_path = _PATH.search(token[2]) or (token[1] and "/" in token[2])
        return "~" * len(token[0]) if is_path else token[0]

    def scalar(call: re.Match[str]) -> str:
        before, _, after = call[0].partition("\0")
        return f"{' ' * len(before)}\0{' ' * len(after)}"

    def arguments(call: re.Match[str]) -> str:
        return "~" * len(call[0])

    def source(found: re.Match[str]) -> str:
        is_value = found["name"] and is_score(key_of(found["name"].rpartition(":")[2]))
        is_counter = _COUNTER.search(found[0])
        is_first = _LEVEL.search(template, max(0, found.start() - 24), found.start() + 6)
        is_source = not found["name"] or (is_first and not is_value and not is_counter)
        return "~" * len(found[0]) if is_source else found[0]

    text = _SOURCE.sub(source, template)
    for call in _SCALAR.finditer(template):
        end = template.find(")", call.end()) + 1 or len(template)
        text = text[: call.start()] + scalar(call).ljust(end - call.start()) + text[end:]
    return _TOKEN.sub(path, _ARGUMENTS.sub(arguments, text))


def _counters(template: str, text: str) -> tuple[Layout, str]:
    """Return a layout with the first epoch and the first other counter, and the text without any counter."""
    found: dict[str, Any] = {}
    text = _BEST_COUNTER.sub(lambda best: best[1] + "~" * len(best[2]), text)
    epoch = _EPOCH.search(text)

    def note(axis: str, index: int, total_index: int) -> None:
        at = _position(template, index)
        total_at = _position(template, total_index)
        if axis == "epoch" and "epoch" not in found:
            found.update(epoch=at, epochs=total_at)
        elif axis != "epoch" and "step" not in found:
            found.update(step=at, steps=total_at, axis=axis)

    def named(counter: re.Match[str]) -> str:
        if epoch and counter.start() < epoch.start() and _BATCH_SIZE.match(text, counter.start()):
            return counter[0]  # a loop over batches is inside the loop over epochs, so this is their size
        name = key_of(counter[1])
        note(COUNTERS.get(name, name), counter.start(2), counter.start(3))
        return "|" * len(counter[0])

    def counted_after(counter: re.Match[str]) -> str:
        note(counter[2], counter.start(1), -1)
        return "|" * len(counter[0])

    def bare(counter: re.Match[str]) -> str:
        if counter["outer"]:
            note("epoch", counter.start("outer"), counter.start("outers"))
            note("step", counter.start("inner"), counter.start("inners"))
        for group, axis in _BARE_AXES.items():
            if counter[group]:
                note(axis, counter.start(group), -1)
        if counter["step"]:
            note("step", counter.start("step"), counter.start("total"))
        return "|" * len(counter[0])

    text = _COUNTED_AFTER.sub(counted_after, _COUNTER.sub(named, text))
    text = _BARE_COUNTERS.sub(bare, text)
    return Layout(**found), text


def _pairs(template: str, text: str, *, is_counted: bool) -> list[Pair]:
    """Return the named numbers in `text`, which is the template with everything else overwritten."""
    level = _LEVEL.search(text)  # what precedes it, such as a logger's name, says nothing about the data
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
    pairs = []
    for (at, pair), split in zip(found, splits, strict=True):
        key = with_split(split, pair.key) if split else pair.key
        context = ""
        if not (is_score(key) or is_setting(key)) and SPLITS.keys().isdisjoint(re.split(r"[\W_]+", key)):
            context = split or (pairs[0].key if pairs and _GENERIC.fullmatch(key) else "")
        pairs.append(pair._replace(key=key, at=_position(template, at), context=context))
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
    if len(name) > _MOST_WORDS or (is_quoted and not name):  # a sentence, or a dict key such as "steps"
        return words[-1:]
    return name[::-1]
