"""Finds named numbers and counters in a printed line, such as ``epoch 3: loss=0.41 acc=0.93``.

A loop prints the same line with different numbers. So a line is split into its numbers and a template, in
which each number is a NUL character, and each template is analyzed only once.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import pairwise, starmap
from operator import itemgetter
from typing import Any, Final, NamedTuple

from lakeshore.base.caching import remember
from lakeshore.metrics.forms import form_of
from lakeshore.metrics.layout import FIRST_NUMBER, NOTHING, Layout, Pair, position
from lakeshore.metrics.names import (
    COUNTERS,
    REPEATS,
    SETTING,
    SPLITS,
    is_measure,
    is_never_metric,
    is_score,
    is_setting,
    key_of,
    split_in,
)
from lakeshore.metrics.orders.rewrite import in_usual_order
from lakeshore.metrics.pairs import EVENT, FILLER, LEVEL, MOST_WORDS, pairs_in, without_phrases

LONGEST_LINE: Final = 4000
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
    rb"|^0+[,:]?[ \t]{1,8}[-0nt]"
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
    r"(?<![\w/-])(?<!best )(?<!per )(?<!that )(?<!this )"
    rf"({'|'.join(COUNTERS).replace('_', '[_ ]')})"
    r"(?: no\.| number)?['\"]?[ \t:=#\[('\"]{0,8}(\0)\]?(?: {0,8}(?:/|of) {0,8}(\0))?(?![\w%]|[.:-][\0\d])",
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
_BEFORE_LABEL: Final = re.compile(r".*(?:\b(?:INFO|DEBUG)\b(?::[\w.]+:)?|\0:\0)")
"""Matches the time, the level and the logger at the start of a log record."""
_WITH_UNIT: Final = re.compile(
    r"(?<=\0) (?:ms|us|s|sec|min|h|[KMG]i?B)\b|\b(?:\w+ ?[:=]|[tT]ime) *\0(?:[kKMBGT]|[hm][\dms]*)\b"
)
"""Matches a unit, or the name of a number that its unit makes unreadable. Units change within a loop."""
_NAMED_LABEL: Final = re.compile(
    r"\b(?:model|method|optimizer|arch|classifier|algorithm|kernel)['\"]? ?[:=] ?['\"]?([^\W\d]\w*)",
    re.IGNORECASE,
)
_LAST_LABEL: Final = re.compile(r"\0%? (?:[(\[]|(?:for|on|with|using) )([^\W\d][\w -]{0,40})[)\]]?$")
_HEADING: Final = re.compile(
    r"[\s=*#-]*[A-Za-z]+(?: (?:error|results|metrics|set))?[\s:.=*#-]*", re.IGNORECASE
)
_SERIES_ROW: Final = re.compile(r"\S+(?: \S+)?(?<![:=]) {3,}\0\s*")
"""Matches a row of a printed pandas Series, whose names are usually those of a table's columns."""
_TRIAL: Final = re.compile(r"\bTrial (\0) finished with values?: (\[?\0(?:, \0)*)")
_BEST_TRIAL: Final = re.compile(r"Best is trial \0 with value: (\0)")
_BEST_FOLLOWS: Final = re.compile(r"[Bb]est iteration(?: is)?:\s*$")
_Cut = Callable[[str], Sequence[str]]
_BORDERS: Final = " \t|│┃"
_WIDE_GAP: Final = re.compile(r"\s*[|│┃,;]\s*|\s{2,}|\t")
_GAP: Final = re.compile(r"[\s|│┃,;]+")
_AFTER_SPLIT: Final = re.compile(rf"\b({'|'.join(SPLITS)}) (?=\w)", re.IGNORECASE)
_NAME: Final = re.compile(r"[^\W\d][\w/@^.()%\- ]*")
_COUNT: Final = re.compile(r"(\d{1,15})(?:/(\d{1,15}))?")
_VALUE: Final = re.compile(r"([-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?|nan|NaN|-?inf)(?: ?[%s])?")
_MOST_COLUMNS: Final = 40
_LABEL_COLUMNS: Final = frozenset({"data", "mode", "model", "name", "phase", "set", "split", "stage"})
_REMARK: Final = re.compile(r"[+*]|\(.*\)")
_FLAG_COLUMNS: Final = frozenset({"cp", "best", "saved"})
"""These columns have a flag in some rows and are blank in the others."""
_FACTORS: Final = {"k": 10**3, "m": 10**6, "b": 10**9, "g": 10**9}
_COUNTER_NAME: Final = rf"(?i:{'|'.join(COUNTERS)}|it)"
_LONG_COUNT: Final = (
    r"(?:\d{1,3}(?:[_'\u2019\u00a0\u2009\u202f]\d{3}){1,4}"
    r"|\d(?:\.\d{1,15})?e\+?\d\d?"
    r"|\d{1,15}(?:,\d{3}){0,4}(?:\.\d{1,15})?"
    # In "step 3 k=5", the letter is a name, and in "step 3m 20s" a unit of time.
    r"(?:[kKMBG]|m(?! \d+s)| [kKM](?! ?[:=]? ?\d)|st|nd|rd|th)?)(?!\w|\.\d)"
)
_ANY_COUNT: Final = re.compile(_LONG_COUNT)
_OF_TOTAL: Final = rf" {{0,8}}(?:/|of) {{0,8}}{_LONG_COUNT}"
_ABBREVIATED: Final = re.compile(
    rf"(?<![\w/-])(?<!per ){_COUNTER_NAME}['\"]?[ \t:=#\[('\"]{{1,12}}{_LONG_COUNT}(?:{_OF_TOTAL})?"
    rf"|(?<=[Aa]fter ){_LONG_COUNT}(?= {_COUNTER_NAME})"
    rf"|(?:^|\[) {{0,8}}{_LONG_COUNT}{_OF_TOTAL}(?=[\] :])"
)
_SPACED: Final = re.compile(
    r"(\b(?:step|iter|iteration)[ :=]{1,8})(\d{1,3}(?: \d{3}){1,3})"
    r"(?=[ :,|]{1,3}((?:\w+ )?\w+)[ :=]{1,3}-?\d)",
    re.IGNORECASE,
)
_AMOUNT: Final = re.compile(r"\b(\w{1,60})(['\"]?[ :=]{1,8}['\"]?-?)(\d{1,15}(?:\.\d{1,15})?[kKMB])(?![\w/])")
_COUNTED: Final = ("tokens", "samples", "examples", "images", "frames", "steps", "seen", "return")
_ABBREVIATION_CUE: Final = re.compile(r"\d(?:[^\d.,:/ ]| [kKM\d])")


class _Shape(NamedTuple):
    """What all lines of one shape have in common.

    Attributes
    ----------
    cut : callable
        Cuts a line into text and numbers.
    wholes : tuple of bool
        Whether each number consists only of digits.
    layout : Layout or None
        None if it may differ between the lines.
    """

    cut: _Cut
    wholes: tuple[bool, ...]
    layout: Layout | None


_shapes: dict[bytes, _Shape] = {}


def read_line(line: str) -> tuple[Layout, Sequence[str]]:
    """Return the layout of a line that has no control characters, and its numbers as text."""
    if len(line) > LONGEST_LINE:
        return NOTHING, ()
    shape = line.encode("ascii", "replace").translate(_SHAPE)
    known = _shapes.get(shape)
    if known is None:
        if not _has_cue(shape):
            return NOTHING, ()
        simpler = _ID.sub("~", line)  # every id would give its line a new shape
        simpler = with_plain_counts(simpler)
        if simpler != line:
            return read_line(simpler)
        known = remember(_shapes, shape, _analysis(line, shape), most=_MOST_SHAPES)
    cut, wholes, layout = known
    parts = cut(line)  # text and numbers alternate
    if layout is not None:
        return layout, parts[1::2]
    numbers = [_without_commas(number) if "," in number else number for number in parts[1::2]]
    return _layout_of("\0".join(parts[::2]), wholes), numbers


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


def _analysis(line: str, shape: bytes) -> _Shape:
    edges = [edge for number in _NUMBER.finditer(shape) for edge in number.span()]
    cut: _Cut = _uncut
    if edges:
        slices = starmap(slice, pairwise([0, *edges, len(shape)]))
        cut = itemgetter(*slices)
    parts = cut(line)
    wholes = tuple(number.replace(",", "").isdigit() for number in parts[1::2])
    layout = _layout_of("\0".join(parts[::2]), wholes)
    # A shape hides which digits a name has (top1, top5), and all characters that are not ASCII.
    names = layout.label + "".join(pair.key for pair in layout.pairs) + repr(layout.headers)
    may_differ = any(map(str.isdigit, names)) or b"?" in shape
    has_commas = "," in "".join(parts[1::2])
    return _Shape(cut, wholes, None if may_differ or has_commas else layout)


def _uncut(line: str) -> Sequence[str]:
    return (line,)


@lru_cache(maxsize=512)
def _layout_of(template: str, wholes: tuple[bool, ...]) -> Layout:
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
    template, masked = in_usual_order(template, _masked(template), wholes)
    counters, text = _counters(template, masked)
    unnamed = _UNNAMED.fullmatch(text)
    if unnamed:
        return _unnamed_layout(template, unnamed, counters)
    settings, text = _settings(template, masked, text)
    text = without_phrases(text)
    pairs = _distinct(pairs_in(template, text, is_counted=counters != NOTHING))
    has_score = any(is_score(pair.key) for pair in pairs)
    if _lists_settings(masked, counters, has_score=has_score):
        return NOTHING
    if counters != NOTHING and not has_score:
        pairs = tuple(pair._replace(is_sure=False) for pair in pairs)
        counters = counters._replace(is_doubtful=bool(pairs))
    if not pairs:
        return counters if counters != NOTHING else NOTHING  # callers compare with it by identity
    label = _label(template, text, pairs[0]) or _later_label(text)
    return counters._replace(pairs=pairs, label=label, settings=settings, form=form_of(counters, pairs))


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
    first = position(template, unnamed.start("values"))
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
        settings.append(Pair(key_of(setting[1]), position(template, setting.start(2))))
        return "|" * len(setting[0])

    head = _SETTING.sub(take, text[:stop])
    return tuple(settings), head + text[stop:]


def _lists_settings(masked: str, counters: Layout, *, has_score: bool) -> bool:
    """Return whether a line lists settings, among which may be ``batch=32`` or ``focal_loss=1.5``."""
    if not has_score and _SETTINGS_HEADING.search(masked.partition("\0")[0]):
        return True
    if counters.epoch >= 0 or counters.steps >= 0 or counters.axis not in ("", "step"):
        return False
    names = {key_of(name) for name, _ in _SETTING.findall(masked)}
    has_settings = not all(name == "batch" or is_measure(name) for name in names)
    if counters.step >= 0:
        return has_settings and bool(_BATCH_SIZE.search(masked))
    return has_settings and not has_score


def _label(template: str, text: str, first: Pair) -> str:
    """Return the words before the first metric that are not a part of its name."""
    starts = [number.start() for number in re.finditer("\0", template)]
    head = text[: starts[first.at]]
    prefix = _BEFORE_LABEL.match(head)
    if prefix:
        head = head[prefix.end() :]
    head = _WITH_UNIT.sub("", head)
    name = {*re.split(r"[\W_]+", first.key), first.key}
    words = re.findall(r"(?<![\w~\0])[^\W\d]\w*", head.lower().replace("²", "2"))
    words = [word for word in words if word not in name and not first.key.endswith(f"_{word}")]
    return _label_of(words)


def _later_label(text: str) -> str:
    """Return a label that follows the numbers, as in ``model=cnn`` or ``accuracy: 0.9 (forest)``."""
    found = _NAMED_LABEL.search(text) or _LAST_LABEL.search(text)
    words = [] if found is None else re.findall(r"\w+", found[1].lower())
    return "" if any(map(EVENT.fullmatch, words)) else _label_of([word for word in words if word != "data"])


def _label_of(words: list[str]) -> str:
    words = [word for word in words if word not in SPLITS and not FILLER.fullmatch(word)]
    return "_".join(words[:MOST_WORDS])


def _trial_layout(template: str, trial: re.Match[str]) -> Layout:
    """Return the layout of Optuna's line, whose parameters are not metrics."""
    step = position(template, trial.start(1))
    n_values = trial[2].count("\0")
    keys = ["value"] if n_values == 1 else [f"value_{index}" for index in range(n_values)]
    pairs = [Pair(key, at) for at, key in enumerate(keys, step + 1)]
    best = _BEST_TRIAL.search(template)
    if best:
        pairs.append(Pair("best_value", position(template, best.start(1))))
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
        key = key_of((found["name"] or "").rpartition(":")[2])
        is_value = is_score(key) or is_setting(key) or key in REPEATS
        is_counter = _COUNTER.search(found[0])
        level = LEVEL.search(template, max(0, found.start() - 24), found.start() + 6)
        is_first = level or template.startswith(f"[{found[0]}]")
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
        at = position(template, index)
        total_at = position(template, total_index)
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


class Row(NamedTuple):
    """The cells of a row.

    Attributes
    ----------
    counters : dict
        The count and its total, which may be empty, by axis.
    values : dict
        The text of each number, by key.
    label : str
        The model or the part of the data that the row is about.
    """

    counters: dict[str, tuple[str, str]]
    values: dict[str, str]
    label: str


def headers_in(line: str) -> tuple[tuple[str, ...], ...]:
    """Return the ways to read a line as a header. Only the rows show whether a name may contain a space."""
    headers = []
    for gap in (_WIDE_GAP, _GAP):
        names = gap.split(_AFTER_SPLIT.sub(r"\1_", line.strip(_BORDERS)))
        if not 2 <= len(names) <= _MOST_COLUMNS or not all(map(_NAME.fullmatch, names)):
            continue
        keys = [key_of(name.removesuffix("(%)")) for name in names]
        keys = [key.removesuffix("s") if key.removesuffix("s") in COUNTERS else key for key in keys]
        is_prose = any(FILLER.fullmatch(key) or key in SPLITS for key in keys) and gap is _GAP
        if not is_prose and len(set(keys)) == len(keys) and not COUNTERS.keys().isdisjoint(keys):
            headers.append(tuple(key for key in keys if key not in _FLAG_COLUMNS))
    return tuple(dict.fromkeys(headers))


def is_any_header(line: str) -> bool:
    """Return whether a line consists of names in columns, and so ends the table before it."""
    names = _WIDE_GAP.split(line.strip(_BORDERS))
    return "," not in line and len(names) > 1 and all(name.replace("_", "").isalpha() for name in names)


def read_row(headers: Sequence[Sequence[str]], line: str) -> Row | None:
    """Return the cells of a line, or None unless it has exactly one for each column of a header."""
    for gap in (_GAP, _WIDE_GAP):
        cells = [cell for cell in gap.split(line.strip(_BORDERS)) if not _REMARK.fullmatch(cell)]
        for keys in headers:
            if len(keys) == len(cells) and (row := _row(keys, cells)) is not None:
                return row
    return None


def _row(keys: Sequence[str], cells: Sequence[str]) -> Row | None:
    counters = {}
    values = {}
    labels = []
    n_unread = 0
    for key, cell in zip(keys, cells, strict=True):
        if key in COUNTERS:
            count = _COUNT.fullmatch(cell)
            if count is None:
                return None
            counters[COUNTERS[key]] = (count[1], count[2] or "")
        elif key in _LABEL_COLUMNS:
            labels.append(key_of(cell))
        elif value := _VALUE.fullmatch(cell):
            if not is_never_metric(key):
                values[key] = value[1]
        else:
            n_unread += 1
    if not values or n_unread > len(values) + 1:
        return None
    return Row(counters, values, "_".join(labels))


def with_plain_counts(line: str) -> str:
    """Return a line in which each counter and its total consist of digits."""
    if not _ABBREVIATION_CUE.search(line):
        return line
    line = _AMOUNT.sub(_plain_amount, line)
    line = _SPACED.sub(_without_spaces, line)
    return _ABBREVIATED.sub(lambda counter: _ANY_COUNT.sub(_plain, counter[0]), line)


def _plain_amount(amount: re.Match[str]) -> str:
    """Write out ``tokens=2M`` and ``reward 1.2k``. After another name, the letter may be a unit."""
    name, separator, number = amount.groups()
    if not (is_score(key_of(name)) or name.lower().endswith(_COUNTED)):
        return amount[0]
    return name + separator + _ANY_COUNT.sub(_plain, number)


def _without_spaces(counter: re.Match[str]) -> str:
    """Join the digits in ``step 1 500 loss 0.4``, but not in ``step 1 500 ms loss 0.4``."""
    name, digits, following = counter.groups()
    first = key_of(following.split()[0])
    return name + digits.replace(" ", "") if is_score(first) or first in SPLITS else counter[0]


def _plain(count: re.Match[str]) -> str:
    text = re.sub(r"[^\d.ekmbg]", "", count[0].lower())
    if text[-1] in _FACTORS:
        return str(round(float(text[:-1]) * _FACTORS[text[-1]]))
    if "e" in text and float(text).is_integer():
        return str(round(float(text)))
    return count[0] if "," in count[0] or "e" in text else text
