"""Decide whether a named value is a credential.

There are two predicates, because the two mistakes have different costs:

- `is_possible_credential` is for values that are sent on a guess, or only shown. Leaving one out costs
  little.
- `is_certain_credential` is for values that code needs. A mistake would refuse a cell or lose a variable.

Each certain credential is also a possible one. Both predicates look into containers and into the attributes
of objects, within fixed limits, and run none of the user's code. `lakeshore.shipping.credentials` judges the
names of files.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import re
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from types import FunctionType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any, Final, NamedTuple

SCHEMES: Final = ("bearer", "basic", "token", "bot", "key", "apikey", "api-key")
"""The words that precede a credential in a header."""


def is_possible_credential(name: str, value: object) -> bool:
    """Return whether a value may be a credential, or may contain one. The name may be empty or dotted."""
    return any(map(_is_possible, _texts_in(name, value)))


def is_certain_credential(name: str, value: object) -> bool:
    """Return whether a value is a credential beyond reasonable doubt, or contains one."""
    return any(map(_is_certain, _texts_in(name, value)))


def is_credential_name(name: str) -> bool:
    """Return whether a name alone announces a credential, as ``api_key`` does and ``sort_key`` does not."""
    return _hint_of(name) >= _Hint.SECRET


def is_placeholder(text: str) -> bool:
    """Return whether a text is what people pass to a server that needs no key, because the client insists."""
    return _PLACEHOLDER.fullmatch(text) is not None


def redacted(text: str) -> str:
    """Return a program's output without the words that may be credentials."""
    text = _SELF_EVIDENT.sub(_masked, _ASSIGNMENT.sub(_without_value, text))
    return _LONG_RUN.sub(lambda found: "***" if _is_random(found[0]) else found[0], text)


def _without_value(found: re.Match[str]) -> str:
    return f"{found['start']}***" if _hint_of(found["name"]) >= _Hint.VAGUE else found[0]


def _masked(found: re.Match[str]) -> str:
    return f"{found['user']}***@" if found["user"] else "***"


# Names


class _Hint(enum.IntEnum):
    """What a name says about its value."""

    PUBLIC = 0  # `revision`, whose value looks random without being secret
    NONE = 1
    VAGUE = 2  # `key` or `token_file`
    LIKELY = 3  # `lab_token`
    SECRET = 4  # `api_key`
    PASSWORD = 5  # a person chooses it, so it may have any form


_WORD: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_HARMLESS: Final = re.compile(
    r"""\b(
      (pad|padding|[bes]os|eo[dt]|unk|unknown|oov|cls|sep|mask|blank|special|start|end|stop|image|new
       |max|min|num|n) \ tokens?
    | (sort|primary|foreign|partition|group|join|index|cache|dict|label|metric|public) \ keys?
    | (forward|backward|first|second|last|single|multi|low|high|band|per|num|n) \ pass
    | pin \ memory | pass \ (at|rate|through)
    )\b""",
    re.VERBOSE,
)
_PASSWORD: Final = r"\w*pass(?:word|wd|phrase|code)s?|(?:db|pg|ssh|smtp)?(?:pass|pwd?)|pin"  # noqa: S105 - names
_SECRET: Final = (
    r"\w*(?:secret|credential)s?|creds|(?:basic|o)?auth|authorization|cookies?|userinfo|pat|^token"  # noqa: S105
    r"|\w*(?:api|access|auth|private|secret|license|subscription|signing|encryption|master|account) ?keys?"
    r"|(?:access|\bad|api|auth|bearer|bot|github|hf|hub|refresh|session) ?tokens?|auth headers?"
)
_VAGUE: Final = r"\w*(?:key|token)s?|session(?:id)?|private|signature|webhooks?|login"
_SUBJECTS: Final = (
    (_Hint.PASSWORD, re.compile(rf"\b(?:{_PASSWORD})$")),
    (_Hint.SECRET, re.compile(rf"\b(?:{_SECRET})$")),
    (_Hint.LIKELY, re.compile(r"token$")),
)
"""The last word of a name says what the value is."""
_ANYWHERE: Final = re.compile(rf"\b(?:{_PASSWORD}|{_SECRET}|{_VAGUE})\b")
_STAGE: Final = re.compile(r"( (prod|production|dev|staging|test|old|new|str|value|b))+$")
_PUBLIC: Final = re.compile(
    r"\b(revision|rev|commit|sha|md|hash|hashes|digest|checksum|fingerprint|etag|uuid|ids?|version|model"
    r"|checkpoint|ckpt|dataset|project|experiment|run|name|path|dir|folder|file|pattern|regex|smiles"
    r"|alphabet|chars|charset|vocab|devices|cache key)$"
)
_LONGEST_NAME: Final = 200


@functools.lru_cache(maxsize=4096)
def _hint_of(name: str) -> _Hint:
    owner, _, last = name.rpartition(".")
    words = " ".join(_WORD.findall(last)).lower()
    subject = _STAGE.sub("", _HARMLESS.sub("-", words))
    hint = next((hint for hint, pattern in _SUBJECTS if pattern.search(subject)), _Hint.NONE)
    if last.lower().startswith("x-") and last.lower().endswith(("-key", "-token")):  # an HTTP header
        hint = _Hint.SECRET
    elif hint is _Hint.NONE and _ANYWHERE.search(subject):
        hint = _Hint.VAGUE
    elif hint is _Hint.NONE and _PUBLIC.search(words):
        hint = _Hint.PUBLIC
    return max(hint, _inherited(_hint_of(owner))) if owner else hint


def _inherited(hint: _Hint) -> _Hint:
    """Return what the name of a container says about its items. Those of ``tokens`` are just words."""
    return hint if hint >= _Hint.SECRET else _Hint.PUBLIC


# Texts


class _Text(NamedTuple):
    """A text within a value.

    Attributes
    ----------
    is_data : bool
        Whether it is one of many items, as in a vocabulary or a list of ids.
    """

    text: str
    hint: _Hint
    is_data: bool


_FILLED: Final = r"(?![{<*]|%[s(]|\$[{(]|\$[A-Z_]+\b)"
"""What follows is a value, and not a gap in a template."""
_SELF_EVIDENT: Final = re.compile(
    rf"""
      (?P<user> ://[^/@\s:]{{0,200}}: ) {_FILLED} [^/@\s]{{1,500}} @
    | (?<![\w-]) (?: sk-|[sr]k_(?:live|test)_|hf_|gh[oprsu]_|github_pat_|glpat-|gsk_|xox\w-|pypi-|AIza )
      (?=[\w-]{{0,100}}(?:\d|[A-Z]|[a-z]{{16}})) [\w-]{{16,}}
    | \b (?:AKIA|ASIA) [A-Z0-9]{{16}} \b
    | (?<![\w-]) eyJ [\w-]{{8,}}+ \. [\w-]{{8,}}+ \. [\w-]*
    | -----BEGIN\ [A-Z\ ]{{0,20}} PRIVATE\ KEY
    | (?: hooks\.slack\.com/services | discord(?:app)?\.com/api/webhooks ) / \w \S*
    | \b Bearer\ (?=[a-z]{{0,100}}[\dA-Z._-]\w) [\w.+/=-]{{8,}}
    """,
    re.VERBOSE,
)
"""The forms that only credentials have."""
_ASSIGNMENT: Final = re.compile(
    rf"""
    (?P<start> (?<![\w-]) (?P<name> [\w-]{{0,60}} (?:key|token|secret|pass\w{{0,6}}|pwd|sig|auth\w{{0,9}}) )
      (?P<sign> ["'\]\ ]{{0,3}} [=:] \ {{0,3}} ["']? ) (?: (?:{"|".join(SCHEMES)})\ )? )
    {_FILLED} (?P<value> [^\s"',;)&=]+ )
    """,
    re.VERBOSE | re.IGNORECASE,
)
"""A named value within a text, such as a connection string, the query of a URL, or JSON."""
_SCHEME: Final = re.compile(f"(?i)^({'|'.join(SCHEMES)}) ")
_PLACEHOLDER: Final = re.compile(
    r"(?i).?|empty|none|n/?a|dummy|fake|test|unused|anything|ollama|lm-studio|(sk-)?not?.(key.)?(needed|required)"
)
_SWITCH: Final = re.compile(r"(?i)[01]?|true|false|yes|no|on|off|none|pass(ed)?")
_MARKER: Final = re.compile(r"(?s)\s*(<.*>|\[\w*\]|\W*)\s*")
"""A special token of a tokenizer."""
_PLAIN: Final = re.compile(
    r"(?:[^\W\d_]{1,15}\d{0,2}(?:[_./ ]+|$)){1,5}|-?\d{1,5}(\.\d+)?|[^\W\d_]+(,? [^\W\d_]+){3,}\W*"
)
"""A word, the name of a column or a file, a small number, or a sentence."""
_GENERATED: Final = re.compile(r"(?=.*[\d-])[\w+/=.:-]{8,}")
_HTTP_USER: Final = re.compile(r"https?://[^/@\s:{]+@")
_PATH: Final = re.compile(r"[/~.]|[A-Za-z]:\\|[\w./-]+\.[a-z]\w{0,11}$")
_RUN: Final = re.compile(r"[A-Za-z0-9]+")
_LONG_RUN: Final = re.compile(r"(?<![A-Za-z0-9])(?!0x)[A-Za-z0-9]{24,}+\b(?![/.]\w)")
_PIECE: Final = re.compile(rf"{_WORD.pattern}|\d+")
_HEXADECIMAL: Final = re.compile(
    r"(?i)(?<![a-z\d])(?=\d*[a-f])(?=[a-f]*\d)[a-f\d]{16}|[a-f\d]{8}(-[a-f\d]{4}){3}-[a-f\d]{12}"
)
_RANDOM_LENGTHS: Final = range(16, 4096)


def _is_certain(found: _Text) -> bool:
    text, hint, is_data = found
    if _SELF_EVIDENT.search(text) or any(map(_is_certain, _assigned_in(text))):
        return True
    if hint <= _Hint.NONE or is_placeholder(text) or _SWITCH.fullmatch(text):
        return False
    if hint is _Hint.PASSWORD:
        return not (is_data and _PLAIN.fullmatch(text))
    word = _SCHEME.sub("", text).strip()
    if hint is _Hint.VAGUE or _PATH.match(word):
        return not is_data and _is_opaque(word) and "://" not in word
    return _is_opaque(word) or _GENERATED.fullmatch(word) is not None


def _is_possible(found: _Text) -> bool:
    text, hint, is_data = found
    if _is_certain(found):
        return True
    if is_data or _SWITCH.fullmatch(text):
        return False
    if hint is _Hint.PASSWORD or _HTTP_USER.search(text) or any(map(_is_possible, _assigned_in(text))):
        return True
    if _MARKER.fullmatch(text):
        return False
    if hint is _Hint.VAGUE:
        return _PLAIN.fullmatch(text) is None
    return hint > _Hint.VAGUE or (hint is _Hint.NONE and _is_opaque(_SCHEME.sub("", text).strip()))


def _assigned_in(text: str) -> Iterator[_Text]:
    if "=" not in text and ":" not in text:
        return
    for found in _ASSIGNMENT.finditer(text):
        is_signature = found["name"].lower() == "sig"
        hint = _Hint.SECRET if is_signature else _hint_of(found["name"])
        is_prose = found["sign"].rstrip() == ":"  # as in "password: the user's password"
        yield _Text(found["value"][:_LONGEST_NAME].replace(":", "-"), hint, is_data=is_prose)


def _is_opaque(text: str) -> bool:
    """Return whether a text is one word that a machine seems to have drawn at random, and not a path."""
    if len(text) not in _RANDOM_LENGTHS or not text.isascii() or len(text.split()) > 1 or _PATH.match(text):
        return False
    is_alphabet = len(set(text)) == len(text) and ("abcdef" in text.lower() or "012345" in text)
    return not is_alphabet and any(map(_is_random, (text, *_RUN.findall(text))))


def _is_random(text: str) -> bool:
    """Return whether a text changes between digits and the cases of letters more often than names do."""
    if len(text) not in _RANDOM_LENGTHS:
        return False
    runs = _RUN.findall(text)
    n_changes = len(_PIECE.findall(text)) - len(runs)
    n_digits = sum(map(str.isdigit, text))
    if _HEXADECIMAL.search(text) or (len(runs) == 1 and n_changes >= 1 and n_digits >= 6):
        return True
    return n_changes >= max(5, sum(map(len, runs)) / 5)


# Containers


class _Part(NamedTuple):
    """A value that remains to be searched, with the fields of `_Text`."""

    value: Any
    hint: _Hint
    is_data: bool


_MOST_PARTS: Final = 2000
_MOST_CHARACTERS: Final = 100_000
"""How much of a value is searched, beginning with its outer parts."""
_MOST_ITEMS: Final = 500
"""How many items of one container are searched."""
_FEW_ENTRIES: Final = 64
_FEW_ITEMS: Final = 8
"""A larger mapping, or a longer sequence, holds data rather than settings."""
_SEQUENCES: Final = (list, tuple, set, frozenset, deque)
_WITHOUT_TEXT: Final = (type, ModuleType, FunctionType, int, float, type(None))
_NUMERIC_PASSWORDS: Final = range(100, 10**20)


def _texts_in(name: str, value: object) -> Iterator[_Text]:
    waiting = [_Part(value, _hint_of(name[-_LONGEST_NAME:]), is_data=False)]
    seen = set()
    room = _MOST_CHARACTERS
    for part in islice(waiting, _MOST_PARTS):
        text = _text_of(part, room)
        if text is not None:
            room -= min(len(text), room // 2)  # the texts after a long one are still read
            yield _Text(text, part.hint, part.is_data)
        elif len(waiting) < _MOST_PARTS and (id(part.value), part.hint) not in seen:
            seen.add((id(part.value), part.hint))
            with contextlib.suppress(RuntimeError):  # another thread has changed the container
                waiting += _parts_of(part)


def _text_of(part: _Part, length: int) -> str | None:
    """Return the beginning of a value that is a text, or a password of digits. Otherwise return None."""
    value = part.value
    kind = type(value)
    beginning = slice(max(length // 2, 500))
    if issubclass(kind, str):
        return str.__getitem__(value, beginning)
    for base in (bytes, bytearray):
        if issubclass(kind, base):
            return base.__getitem__(value, beginning).decode("latin-1")  # type: ignore[arg-type]
    if kind is int and part.hint is _Hint.PASSWORD and not part.is_data and value in _NUMERIC_PASSWORDS:
        return str(value)
    return None


def _parts_of(part: _Part) -> Iterator[_Part]:
    value = part.value
    kind = type(value)
    if issubclass(kind, _WITHOUT_TEXT):
        return
    if issubclass(kind, dict):
        entries = list(islice(dict.items(value), _MOST_ITEMS))
        is_vocabulary = all(type(item) is int for _, item in entries) and len(entries) > 1
        yield from _entries(entries, part, is_data=is_vocabulary or len(entries) > _FEW_ENTRIES)
        yield from (_Part(key, _Hint.NONE, is_data=True) for key, _ in entries if _may_be_address(key))
    for base in _SEQUENCES:
        if issubclass(kind, base):
            items = list(islice(base.__iter__(value), _MOST_ITEMS))  # type: ignore[arg-type]
            fields = _class_attribute(kind, "_fields")
            if type(fields) is tuple and len(fields) == len(items):
                yield from _entries(zip(fields, items, strict=True), part, is_data=False)
            else:
                yield from _items(items, part)
    if kind is not dict and not any(kind is base for base in _SEQUENCES):
        yield from _entries(_attributes_of(value), part, is_data=False)


def _may_be_address(key: object) -> bool:
    return type(key) is str and len(key) >= _RANDOM_LENGTHS.start


def _entries(entries: Iterable[tuple[Any, Any]], owner: _Part, *, is_data: bool) -> Iterator[_Part]:
    for key, item in entries:
        name = key.decode("latin-1") if type(key) is bytes else key
        hint = _hint_of(name[-_LONGEST_NAME:]) if type(name) is str else _Hint.NONE
        yield _Part(item, max(hint, _inherited(owner.hint)), is_data or owner.is_data)


def _items(items: list[Any], owner: _Part) -> Iterator[_Part]:
    hint = _Hint.NONE if owner.hint in (_Hint.VAGUE, _Hint.LIKELY) else owner.hint
    is_data = owner.is_data or len(items) > _FEW_ITEMS
    if len(items) == 2 and type(items[0]) in (str, bytes):  # a header, but perhaps just two words
        yield from _entries([(items[0], items[1])], owner, is_data=True)
    previous = None
    for item in items:
        if type(previous) is str and previous.startswith("--") and type(item) is str:  # a program's option
            yield from _entries([(previous, item)], owner, is_data=False)
        else:
            yield _Part(item, hint, is_data)
        previous = item


def _namespaces_of(kind: type) -> list[Any]:
    """Return the dictionaries of a class and its bases, without asking its metaclass."""
    return [vars(type)["__dict__"].__get__(base) for base in vars(type)["__mro__"].__get__(kind)]


def _class_attribute(kind: type, name: str) -> object:
    return next((names[name] for names in _namespaces_of(kind) if name in names), None)


def _attributes_of(value: object) -> Iterator[tuple[Any, Any]]:
    """Yield what an object stores in its dictionary and its slots."""
    for names in _namespaces_of(type(value)):
        for name in list(names) if "__slots__" in names else ("__dict__",):
            member = names.get(name)
            if type(member) not in (GetSetDescriptorType, MemberDescriptorType) or name == "__weakref__":
                continue
            with contextlib.suppress(AttributeError, TypeError):  # the slot is empty, or of another class
                stored = member.__get__(value)
                if name == "__dict__" and issubclass(type(stored), dict):
                    yield from islice(dict.items(stored), _MOST_ITEMS)
                else:
                    yield name, stored
