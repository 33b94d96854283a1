"""Finds names that are not directly before their numbers, as in ``loss at step 3: 0.4`` or ``0.4 (train)``.

All functions take a template (see `lakeshore.metrics.lines`), in which counters are overwritten with ``|``.
"""

from __future__ import annotations

import re
from typing import Final

from lakeshore.metrics.names import SPLITS, is_score, key_of

FILLER: Final = re.compile(
    r"a|after|an|and|are|at|batches|by|completed?|debug|done|ended|epochs|finished|for|from|has|in|info|is|it"
    r"|of|on|reached|results?|set|stats|steps|summary|the|to|vs|was|with|\w+/(?:s|sec|it|step|batch)",
    re.IGNORECASE,
)
EVENT: Final = re.compile(
    r"sav(?:e|ed|ing)|checkpoint\w*|improv\w+|best|better|worse|done|finished|patience|stop\w*|reduc\w+"
)
"""Matches a word that reports an event in a loop, and so does not name a model."""
_ANY_SPLIT: Final = "|".join(SPLITS)
_PHRASE: Final = re.compile(
    r"(?<![\w/@.\-])(?P<name>[^\W\d][\w/@^\-]{0,40})(?: (?:value|rate))?"
    r"(?: ?[(\[](?P<remark>[\w |%]{1,30})[)\]]| (?=(?:after|at|during|for|in|is|of|on|over|so|was|@) |\|))"
    r"(?P<phrase>(?:[\w |#@'-]|\0(?= [a-z])){0,60}?)"
    r"(?:[:=]| (?:is|was)|(?<=\bis)|(?<=\bwas)|(?<=\bnow)|(?<=\bof)|(?<=\|))"
    r" {0,8}(?=\0(?! (?:\w+ )?(?:images|samples|examples)))",
    re.IGNORECASE,
)
_PHRASE_FILLER: Final = re.compile(
    r"all|current|data|dataset|during|end|epoch|examples|far|images|iteration|last|model|my|network"
    r"|now|our|over|run|samples|so|split|step|that|this|whole",
    re.IGNORECASE,
)
_MOST_QUALIFIERS: Final = 2
_MARK: Final = re.compile(
    r"(?:\0%?[ ,|-]{1,4}(?:[(\[]|(?:on|for|in) (?:the )?)?|\0%?[(\[]"
    r"|\b(?:split|phase|mode|stage|set|data|dataset)['\"]? ?[:=] ?['\"]?)"
    rf"({_ANY_SPLIT})(?=(?: (?:set|data|dataset|split|samples|images))?"
    r"(?: *(?:$|[)\],.;|/'\"])| and | \w+=))",
    re.IGNORECASE,
)
_ALTERNATIVES: Final = re.compile(r"\b[^\W\d]\w*(?:(?: ?/ ?[^\W\d]\w*)+|\([^\W\d]\w*\))")


def without_phrases(text: str) -> str:
    """Move the name of each score next to its number. The positions of the named numbers do not change."""
    done = []
    end = 0
    found = _PHRASE.search(text)
    while found:
        name = _name_of(found)
        if name:
            done += [text[end : found.start()], name.ljust(len(found[0]))]
            end = found.end()
        found = _PHRASE.search(text, found.end() if name else found.end("name"))
    return "".join(done) + text[end:]


def _name_of(found: re.Match[str]) -> str:
    """Return the name and the separator that replace a phrase, or an empty string to leave it alone."""
    if not is_score(key_of(found["name"])):
        return ""
    phrase = f"{found['remark'] or ''} {found['phrase']}"
    words = re.findall(r"\w+", phrase)
    words = [word for word in words if not FILLER.fullmatch(word) and not _PHRASE_FILLER.fullmatch(word)]
    if len(words) > _MOST_QUALIFIERS or any(is_score(key_of(word)) for word in words):
        return ""
    # The number in "on 10000 test images" is a size, but other numbers may tell different scores apart.
    is_size = "last \0" in phrase or bool(words and words[-1].lower() in SPLITS)
    if "\0" in phrase and not is_size:
        return ""
    name = "_".join([*words, found["name"]])
    is_assigned = found[0].rstrip().endswith((":", "="))
    name += ":" if is_assigned else " "
    return name if len(name) <= len(found[0]) else ""


def split_marks(text: str, start: int) -> list[tuple[int, str]]:
    """Return the index and the word of each remark after `start`, like ``(train)`` or ``on the test set``."""
    return [(mark.start(), mark[1].lower()) for mark in _MARK.finditer(text, start)]


def shared_names(text: str, n_values: int) -> list[str]:
    """Return a name for each value after a text such as ``train/val loss: ``, or none if they are unclear."""
    clause = re.split(r"[,;|\0]", text)[-1]
    names = [key_of(name) for name in clause.strip(" :=([").split("/")]
    if len(names) == n_values and all(is_score(name) and name.count("_") == 1 for name in names):
        return names  # as in "train loss/val loss"
    for found in _ALTERNATIVES.finditer(clause):
        parts = [key_of(part) for part in re.findall(r"\w+", found[0])]
        if len(parts) != n_values:
            continue
        others = re.findall(r"[^\W\d][\w@-]*", clause[: found.start()] + " " + clause[found.end() :])
        others = [key_of(word) for word in others if not FILLER.fullmatch(word)]
        if all(map(is_score, parts)):
            qualifiers = [word for word in others if word not in SPLITS][-_MOST_QUALIFIERS:]
            return ["_".join([*qualifiers, part]) for part in parts]
        if not others or "/" not in found[0] or any(map(is_score, parts)):
            continue
        if is_score(others[-1]) or all(part in SPLITS for part in parts):
            return [f"{part}_{others[-1]}" for part in parts]
    return []
