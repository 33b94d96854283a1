"""Decide whether a named value is a credential.

There are two predicates, because the two mistakes have different costs:

- `is_possible_credential` is for values that are sent on a guess, or only shown. Leaving one out costs
  little.
- `is_certain_credential` is for values that code needs. A mistake would refuse a cell or lose a variable, so
  a wider rule would break notebooks that work.

Each certain credential is also a possible one. Both predicates look into containers and into the attributes
of objects, within fixed limits, and run none of the user's code. `lakeshore.shipping.credentials` judges the
names of files.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import io
import math
import os
import re
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice, pairwise
from pathlib import PurePath
from types import (
    FunctionType,
    GetSetDescriptorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, Final, NamedTuple

SCHEMES: Final = ("bearer", "basic", "token", "bot", "key", "apikey", "api-key")
"""The words that precede a credential in a header."""
SHORTEST_SECRET: Final = 6
"""A shorter text occurs in other data by chance."""
_SHORTEST_MASKED: Final = 16


def is_possible_credential(name: str, value: object) -> bool:
    """Return whether a value may be a credential, or may contain one. The name may be empty or dotted."""
    return any(map(_is_possible, _texts_in(name, value)))


def is_certain_credential(name: str, value: object) -> bool:
    """Return whether a value is a credential beyond reasonable doubt, or contains one."""
    return any(map(_is_certain, _texts_in(name, value)))


def is_private_variable(name: str, value: str | None) -> bool:
    """Return whether an environment variable must not be stored.

    People keep their secrets there, so the name in ``APP_KEY=swordfish`` is reason enough. A variable that is
    withheld still reaches the workers on the same machine.
    """
    if not value:
        return False
    is_setting = _SWITCH.fullmatch(value) or _MARKER.fullmatch(value) or value.isdecimal()
    return is_possible_credential(name, value) or (suggests_credential(name) and not is_setting)


def secrets_among(
    variables: Mapping[str, str | None], inherited: Mapping[str, str], sent: Collection[str] = ()
) -> set[str]:
    """Return the values of the environment variables that nothing saved or shown may contain.

    A mistake may cost a Python variable, so a merely possible credential needs more evidence: it was `sent`
    on purpose, or it has a telling name and was not just `inherited`.
    """
    found = set()
    for name, value in variables.items():
        if not value or len(value) < SHORTEST_SECRET or value.startswith(("/", "~", ".")):
            continue
        is_opaque = is_possible_credential("", value)
        is_word = value.isalpha() and not is_opaque  # a word also occurs by chance
        is_chosen = value != inherited.get(name) and not is_word
        has_evidence = name in sent or (suggests_credential(name) and (is_chosen or is_opaque))
        is_certain = is_certain_credential(name, value) and not is_word
        if is_certain or (has_evidence and is_possible_credential(name, value)):
            found.add(value)
    return found


def own_secrets() -> list[str]:
    """Return the `secrets_among` the environment variables of this process, longest first."""
    return _own_secrets(tuple(getattr(os.environ, "_data", os.environ).items()))


@functools.lru_cache(maxsize=1)  # decoding and judging all variables is slow
def _own_secrets(state: object) -> list[str]:
    variables = os.environ.copy()  # a job cannot tell which of them the user has chosen
    of_programs = {name: value for name, value in variables.items() if "SESSION" in name}
    return sorted(secrets_among(variables, of_programs), key=len, reverse=True)


def suggests_credential(name: str) -> bool:
    """Return whether a name gives any reason to doubt its value, as ``model_key`` does."""
    return _hint_of(name) >= _Hint.VAGUE


def is_credential_name(name: str) -> bool:
    """Return whether a name announces a credential, as ``api_key`` does."""
    return _hint_of(name) >= _Hint.LIKELY


def has_credential_form(text: str) -> bool:
    """Return whether a text shows that it has a credential, as ``?token=…`` does and a random id does not."""
    return _is_possible(_Text(text[:_MOST_CHARACTERS], _Hint.PUBLIC, is_data=False))


def is_placeholder(text: str) -> bool:
    """Return whether a text is what people pass to a server that needs no key, because the client insists."""
    return _PLACEHOLDER.fullmatch(text) is not None


def redacted(text: str) -> str:
    """Return a program's output without the words that may be credentials."""
    text = _ASSIGNMENT.sub(_without_value, text)
    text = _LONG_RUN.sub(lambda found: "***" if _is_random(found[0]) else found[0], text)
    return masked_text(text)


def masked_text(text: str) -> str:
    """Return an error or a title without credentials. Unlike `redacted`, this keeps ids, hashes and code."""
    for secret in own_secrets():
        text = text.replace(secret, "***")
    text = _CERTAIN_FORM.sub(lambda found: f"{found['user']}***@" if found["user"] else "***", text)
    return _ASSIGNMENT.sub(_without_credential, _POSSIBLE_FORM.sub("***", text))


def masked(name: str, value: Any) -> Any:
    """Return an argument for display, with ``***`` for each possible credential in it."""
    kind = type(value)
    if kind is str and (text := masked_text(value)) != value:
        return "***" if is_possible_credential(name, text.replace("***", "")) else text
    if kind is str and len(value) < _SHORTEST_MASKED and (value in SCHEMES or not is_credential_name(name)):
        return value  # a table needs labels such as ``session="sub-01"``
    if not is_possible_credential(name, value) and not any(each in repr(value) for each in own_secrets()):
        return value
    if kind is dict:
        return {masked("", key): masked(f"{name}.{key}", item) for key, item in value.items()}
    if kind in (list, tuple) and (items := kind(masked(name, item) for item in value)) != value:
        return items
    return "***"


def _without_credential(found: re.Match[str]) -> str:
    """Hide the value of an assignment, unless that may be code such as ``token=args.token``."""
    if re.match(r"\+[\w.]+($|[\[(+])", found["value"]) and found["sign"].endswith(("'", '"')):  # "?key="+key
        return found[0]
    is_literal = found["sign"].endswith(("'", '"')) or found.string.endswith(("?", "&"), 0, found.start())
    is_data = (is_literal or _GENERATED.fullmatch(found["value"])) and found["value"].lower() not in SCHEMES
    return f"{found['start']}***" if is_data and any(map(_is_possible, _assigned_in(found[0]))) else found[0]


def redacted_lines(lines: Iterable[str], file: str, *, is_private: bool) -> list[str]:
    """Return the lines of a source or a configuration file of any format, without possible credentials.

    Their name may be on the line of an enclosing block or section. In a file that `is_private`, none needs
    one. In Python, only values and comments are hidden, since ``for token in text`` is ordinary code.
    """
    found = []
    outer = -2.0 if is_private else math.inf  # the indentation of the block that has credentials
    for whole in lines:
        line = whole[:_MOST_OF_LINE]
        depth = (
            -1
            if line.startswith("[")
            else len(line) - len(line.lstrip(" \t")) + line.lstrip().startswith("-") / 2
        )
        if depth <= outer:
            outer = depth if any(map(is_credential_name, _NAME.findall(line))) else math.inf
        is_code = file.endswith(".py") and not _PLAIN_SETTING.fullmatch(line)
        is_named = outer < math.inf and (is_code or not file.endswith(".py"))
        line = (_LITERAL if is_code else _SETTING).sub(functools.partial(_without_text, is_named), line)
        found.append(_POSSIBLE_FORM.sub("***", _CERTAIN_FORM.sub("***", line)))
    return found


def _without_text(is_named: bool, found: re.Match[str]) -> str:
    name = "".join(_NAME.findall(found.string, 0, found.start("text"))[-1:])
    text = found["text"].strip(" \"',")
    is_hidden = is_named or is_possible_credential(name, text) or (" " in text and redacted(text) != text)
    return f"{found['start']}***{found['end']}" if is_hidden and text else found[0]


def _without_value(found: re.Match[str]) -> str:
    return f"{found['start']}***" if _hint_of(found["name"]) >= _Hint.VAGUE else found[0]


# Names


class _Hint(enum.IntEnum):
    """What a name says about its value."""

    PUBLIC = 0  # `revision`, whose value looks random without being secret
    NONE = 1
    VAGUE = 2  # `key` or `token_file`
    LIKELY = 3  # `auth` or `password_of_db`
    SECRET = 4  # `api_key`
    PIN = 5  # also `db_pass`. Such short words have other meanings too
    PASSWORD = 6  # a person chooses it, so it may have any form


_WORD: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_HARMLESS: Final = re.compile(
    r"""\b(
      (pad|padding|[bes]os|eo[dt]|unk|unknown|oov|cls|sep|mask|blank|special|start|end|stop|image
       |max|max\ new|min|num|n|next|page|continuation) \ tokens?
    | (sort|primary|foreign|partition|group|join|index|cache|dict|label|metric|public) \ keys?
    | (forward|backward|first|second|last|single|multi|low|high|band|per|num|n) \ pass
    | pin \ memory | pass \ (at|rate|through)
    )\b""",
    re.VERBOSE,
)
_DESCRIPTIONS: Final = "col|column|field|name|label|word|len|length|mode|type|file|path|dir|env|var|prompt"
"""The last words of names that only say something about a credential."""
_PASSWORD: Final = r"\w*passw(?:or)?ds?"  # noqa: S105 - a pattern for names
_PIN: Final = r"\w*(?:(?<!by)(?<!com)(?<!low)(?<!high)(?<!band)pass|passphrase|passcode|pwd)|pw|pin"
_SECRET: Final = r"\w*secrets?|authorization|\w*(?:api|access|private) ?keys?"  # noqa: S105 - likewise
_LIKELY: Final = (
    r"\w*(?:credentials?|auth)|creds|cookies?|userinfo|pat|(?:access|api|auth|github|hf) ?tokens"
    r"|\w*(?:auth|secret|license|subscription|signing|encryption|master|account) ?keys?"
)
_VAGUE: Final = r"\w*(?:key|token)s?|session(?:id)?|private|signature|webhooks?|^login$"
_HINTS: Final = (
    (_Hint.PASSWORD, re.compile(rf"\b(?:{_PASSWORD})$")),
    (_Hint.PIN, re.compile(rf"\b(?:{_PIN})$")),
    (_Hint.SECRET, re.compile(rf"\b(?:{_SECRET}|secret key|\w*token)$")),
    (_Hint.LIKELY, re.compile(rf"\b(?:{_LIKELY}|auth headers?|x .*key)$")),
    (_Hint.LIKELY, re.compile(rf"\b(?:{_PASSWORD}|{_SECRET})\b(?!.*\b(?:{_DESCRIPTIONS})s?$)")),
    (_Hint.VAGUE, re.compile(rf"\b(?:{_PASSWORD}|{_PIN}|{_SECRET}|{_LIKELY}|{_VAGUE})\b")),
)
"""The first match counts. The last word of a name says most about its value."""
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
    default = _Hint.PUBLIC if _PUBLIC.search(words) else _Hint.NONE
    hint = next((hint for hint, pattern in _HINTS if pattern.search(subject)), default)
    return max(hint, _inherited(_hint_of(owner))) if owner else hint


def _inherited(hint: _Hint) -> _Hint:
    """Return what the name of a container says about its items. Those of ``tokens`` are just words."""
    return hint if hint >= _Hint.LIKELY else _Hint.PUBLIC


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


_FILLED: Final = r"(?![{<*?]|:[a-z_]+\b(?!-)|%[s(]|\$[{(]|\$[A-Z_]+\b)"
"""What follows is a value, and not a gap in a template."""
_CERTAIN_FORM: Final = re.compile(
    rf"""
      (?P<user> ://[^/@\s:]{{0,200}}: ) {_FILLED} [^/@\s]{{1,2000}} @
    | (?<![\w-]) (?: sk-|hf_|gh[pos]_|xox\w- ) (?=[\w-]{{0,100}}(?:\d|[A-Z]|[a-z]{{16}})) [\w-]{{16,}}
    | \b AKIA [A-Z0-9]{{16}}
    """,
    re.VERBOSE,
)
_POSSIBLE_FORM: Final = re.compile(
    r"""
      (?<![\w-]) (?: [sr]k_(?:live|test)_|gh[ru]_|github_pat_|glpat-|gsk_|pypi-Ag|AIza ) [\w-]{16,}
    | (?<![\w-]) eyJ [\w-]{8,}+ \. [\w-]{8,}+ \. [\w-]*
    | -----BEGIN\ [A-Z\ ]{0,20} PRIVATE\ KEY
    | (?: hooks\.slack\.com/services | discord(?:app)?\.com/api/webhooks ) / \w \S*
    | (?<!\S) (?:-u|--user) \  [\w.@-]{1,200} : (?![{$%<]|\d+\b) \S+
    | \b jdbc:oracle:\w+: \w{1,200} / (?![{$%<]) [^\s@]{1,200} @
    | \b Bearer\ (?=[a-z]{0,100}[\dA-Z._-]\w) [\w.+/=-]{8,}
    """,
    re.VERBOSE,
)
_ASSIGNMENT: Final = re.compile(
    rf"""
    (?P<start> (?<![\w-]) (?P<name> [\w-]{{0,60}} (?:key|token|secret|pass\w{{0,6}}|pwd|sig|auth\w{{0,9}}) )
      (?P<sign> ["'\]\ ]{{0,3}} [=:] \ {{0,3}} ["']? ) (?: (?:{"|".join(SCHEMES)})\ )? )
    {_FILLED} (?!=) (?P<value> (?: [^\s"',;)&] | ;(?!\w+=|\s|$) )+ )
    """,
    re.VERBOSE | re.IGNORECASE,
)
"""A named value within a text, such as a connection string, the query of a URL, or JSON."""
_NAME: Final = re.compile(r"[\w-]+")
_MOST_OF_LINE: Final = 1000
_SETTING: Final = re.compile(
    r"""^(?P<start>[\s"'<{-]*+(?:[\w.-]++["']?\s*(?::(?!//)|[=>])\s*)?)(?P<text>.*)(?P<end>)"""
)
_PLAIN_SETTING: Final = re.compile(r"""\s*[\w.-]++\s*[:=]\s*[^\s(["']+""")
_LITERAL: Final = re.compile(r"""(?P<start>(["'])|#)(?P<text>.*?)(?P<end>\2|$)""")
_SIGN: Final = re.compile("[=:]")
_SCHEME: Final = re.compile(f"(?i)^({'|'.join(SCHEMES)}) ")
_PLACEHOLDER: Final = re.compile(
    r"(?i).?|empty|none|n/?a|dummy|fake|test|unused|anything|ollama|lm-studio|(sk-)?not?.(key.)?(needed|required)"
)
_SWITCH: Final = re.compile(r"(?i)\d{0,2}|true|false|yes|no|on|off|none|pass(ed)?")
_MARKER: Final = re.compile(r"(?s)\s*+(<.*>|\[\w*\]|[A-Z]{2,5}|\W*+)\s*|.*(\\[wsdpb]|\[\^?\w-\w).*")
"""A special token of a tokenizer, or its regular expression."""
_PLAIN: Final = re.compile(
    r"(?:[^\W\d_]{1,15}\d{0,2}(?:[_./ ]+|$)){1,5}(?:(?<=_)\d{1,4}[a-z]?)?"
    r"|-?\d{1,9}(\.\d+)?|[^\W\d_]+(,? [^\W\d_]+){3,}\W*"
)
"""A word, the name of a column or a file, a small number, or a sentence."""
_GENERATED: Final = re.compile(r"(?=.*[\d-])[\w+/=.:-]{8,}")
_HTTP_USER: Final = re.compile(r"https?://[^/@\s:{]+@")
_PATH: Final = re.compile(r"[/~.]|[A-Za-z]:\\|[\w./-]+\.[a-z][a-z\d]{0,11}$")
_REPOSITORY: Final = re.compile(r"(?=.*/)(?=.*[-_.])[A-Za-z0-9]{1,12}([-_./][A-Za-z0-9]{1,12})+")
"""A relative path or a model's name, such as ``Qwen/Qwen2.5-0.5B``, which consists of short words."""
_RUN: Final = re.compile(r"[A-Za-z0-9]+")
_LONG_RUN: Final = re.compile(r"(?<![A-Za-z0-9])(?!0x)[A-Za-z0-9]{24,}+\b(?![/.]\w)")
_PIECE: Final = re.compile(rf"{_WORD.pattern}|\d+")
_HEXADECIMAL: Final = re.compile(
    r"(?i)(?<![a-z\d])(?=\d*[a-f])(?=[a-f]*\d)[a-f\d]{16}|[a-f\d]{8}(-[a-f\d]{4}){3}-[a-f\d]{12}"
)
_RANDOM_LENGTHS: Final = range(16, 4096)


def _is_certain(found: _Text) -> bool:
    text, hint, is_data = found
    if _CERTAIN_FORM.search(text):
        return True
    if hint <= _Hint.NONE or is_placeholder(text) or _SWITCH.fullmatch(text):
        return False
    if hint is _Hint.PASSWORD:
        return not (is_data and _PLAIN.fullmatch(text))
    word = _SCHEME.sub("", text).strip()
    if hint is _Hint.SECRET and _GENERATED.fullmatch(word):
        return True
    return not (is_data and hint is _Hint.VAGUE) and "://" not in word and _is_opaque(word)


def _is_possible(found: _Text) -> bool:
    text, hint, is_data = found
    if _is_certain(found) or _POSSIBLE_FORM.search(text) or any(map(_is_possible, _assigned_in(text))):
        return True
    if _SWITCH.fullmatch(text):
        return False
    if is_data:
        is_word = _PLAIN.fullmatch(text) or _MARKER.fullmatch(text)
        return hint >= _Hint.LIKELY and not is_word
    if hint is _Hint.PASSWORD or _HTTP_USER.search(text):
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
        yield _Text(_SIGN.sub("-", found["value"][:_LONGEST_NAME]), hint, is_data=is_prose)


def _is_opaque(text: str) -> bool:
    """Return whether a text is one word that a machine seems to have drawn at random."""
    if len(text) not in _RANDOM_LENGTHS or not text.isascii() or len(text.split()) > 1:
        return False
    is_alphabet = len(set(text)) == len(text) and ("abcdef" in text.lower() or "012345" in text)
    if is_alphabet or _PATH.match(text) or _REPOSITORY.fullmatch(text):
        return False
    return any(map(_is_random, (text, *_RUN.findall(text))))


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
_LEAST_CHARACTERS: Final = 300
"""How much of each text is read even after that."""
_MOST_ENTRIES: Final = 500
_MOST_ITEMS: Final = 50
"""How much of one mapping, and of one sequence, is searched."""
_FEW_ENTRIES: Final = 64
_FEW_ITEMS: Final = 8
"""A larger mapping, or a longer sequence, holds data rather than settings."""
_SEQUENCES: Final = (list, tuple, set, frozenset, deque)
_STREAM: Final = io.IOBase.__mro__[1]  # a test for `IOBase` itself would call the hooks of its subclasses
_WITHOUT_TEXT: Final = (type, ModuleType, FunctionType, PurePath, _STREAM, int, float, type(None))
_RECORDS: Final = (SimpleNamespace, functools.partial, MethodType)
"""The classes whose `__reduce__` keeps their attributes. That of a logger, for example, only gives a name."""
_PINS: Final = range(100, 10**9)


def _texts_in(name: str, value: object) -> Iterator[_Text]:
    waiting = [_Part(value, _hint_of(name[-_LONGEST_NAME:]), is_data=False)]
    seen = set()
    room = _MOST_CHARACTERS
    for part in islice(waiting, _MOST_PARTS):
        text = _beginning_of(part.value, max(room // 2, _LEAST_CHARACTERS))
        if text is not None:
            room -= len(text)
            yield _Text(text, part.hint, part.is_data)
        elif type(part.value) is int:
            if part.hint >= _Hint.PIN and part.value in _PINS:
                yield _Text(str(part.value), _Hint.PIN, part.is_data)
        elif len(waiting) < _MOST_PARTS and (id(part.value), part.hint) not in seen:
            seen.add((id(part.value), part.hint))
            with contextlib.suppress(RuntimeError):  # another thread has changed the container
                waiting += _parts_of(part)


def _beginning_of(value: Any, length: int) -> str | None:
    """Return the first characters of a string or of bytes, and None for any other value."""
    kind = type(value)
    if issubclass(kind, str):
        return str.__getitem__(value, slice(length))
    if issubclass(kind, bytes):
        return bytes.__getitem__(value, slice(length)).decode("latin-1")
    if issubclass(kind, bytearray):
        return bytearray.__getitem__(value, slice(length)).decode("latin-1")
    return None


def _parts_of(part: _Part) -> Iterator[_Part]:
    value = part.value
    kind = type(value)
    if issubclass(kind, _WITHOUT_TEXT):
        return
    if issubclass(kind, dict):
        entries = list(islice(dict.items(value), _MOST_ENTRIES))
        is_vocabulary = all(type(item) is int for _, item in entries) and len(entries) > 1
        has_verdicts = any(type(key) is str and key.lower() == "fail" for key, _ in entries)  # beside "pass"
        yield from _entries(
            entries, part, is_data=is_vocabulary or has_verdicts or len(entries) > _FEW_ENTRIES
        )
        yield from (_Part(key, _Hint.NONE, is_data=True) for key, _ in entries if _may_be_address(key))
    for base in _SEQUENCES:
        if issubclass(kind, base):
            items = list(islice(base.__iter__(value), _MOST_ITEMS))
            fields = _class_attribute(kind, "_fields")
            if type(fields) is tuple and len(fields) == len(items):
                yield from _entries(zip(fields, items, strict=True), part, is_data=False)
            else:
                yield from _items(items, part)
    if issubclass(kind, enum.Enum):
        yield from (part._replace(value=item) for name, item in _attributes_of(value) if name == "_value_")
    elif issubclass(kind, _RECORDS) or _class_attribute(kind, "__reduce__") is object.__reduce__:
        yield from _entries(_attributes_of(value), part, is_data=False)


def _may_be_address(key: object) -> bool:
    return type(key) is str and len(key) >= _RANDOM_LENGTHS.start


def _entries(entries: Iterable[tuple[Any, Any]], owner: _Part, *, is_data: bool) -> Iterator[_Part]:
    for key, item in entries:
        name = key.decode("latin-1") if type(key) is bytes else key
        hint = _hint_of(name[-_LONGEST_NAME:]) if type(name) is str else _Hint.NONE
        is_in_row = owner.is_data and hint is not _Hint.PASSWORD
        is_column = type(name) is str and name == "token"  # nobody issues a plain word as a token
        yield _Part(item, max(hint, _inherited(owner.hint)), is_data or is_in_row or is_column)


def _items(items: list[Any], owner: _Part) -> Iterator[_Part]:
    is_words = owner.hint is _Hint.VAGUE and len(items) != 2  # a pair may be a login
    hint = _Hint.NONE if is_words else owner.hint
    is_data = owner.is_data or len(items) > _FEW_ITEMS
    if len(items) == 2 and type(items[0]) in (str, bytes):  # a header, but perhaps just two words
        yield from _entries([(items[0], items[1])], owner, is_data=True)
    for previous, item in pairwise([None, *items]):
        if type(previous) is str and previous.startswith("--") and type(item) is str:  # a program's option
            yield from _entries([(previous, item)], owner, is_data=False)
        else:
            yield _Part(item, hint, is_data)


def _namespaces_of(kind: type) -> list[Any]:
    """Return the dictionaries of a class and its bases, without asking its metaclass."""
    return [vars(type)["__dict__"].__get__(base) for base in vars(type)["__mro__"].__get__(kind)]


def _class_attribute(kind: type, name: str) -> object:
    return next((names[name] for names in _namespaces_of(kind) if name in names), None)


def _attributes_of(value: object) -> Iterator[tuple[Any, Any]]:
    """Yield what an object stores in its dictionary and its slots."""
    for names in _namespaces_of(type(value)):
        has_slots = "__slots__" in names or issubclass(type(value), _RECORDS)
        for name in list(names) if has_slots else ("__dict__",):
            member = names.get(name)
            is_dictionary = name == "__dict__" and type(member) is GetSetDescriptorType
            if not (is_dictionary or type(member) is MemberDescriptorType):
                continue
            with contextlib.suppress(AttributeError, TypeError):  # the slot is empty, or of another class
                stored = member.__get__(value)
                if name == "__dict__" and issubclass(type(stored), dict):
                    yield from islice(dict.items(stored), _MOST_ENTRIES)
                else:
                    yield name, stored
