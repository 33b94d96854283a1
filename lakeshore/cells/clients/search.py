"""Find the credentials in clients and configurations."""

from __future__ import annotations

import base64
import contextlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis.modules import is_users_definition
from lakeshore.base.credentials import (
    SCHEMES,
    has_credential_form,
    is_certain_credential,
    is_credential_name,
    is_placeholder,
    is_possible_credential,
    suggests_credential,
)
from lakeshore.base.integrations import libraries
from lakeshore.cells.clients import calls
from lakeshore.cells.clients.kinds import CLIENTS, has_own_pickle, known, remember

COOKIE: Final = "a cookie"
DISTINCT_LENGTH: Final = 12
"""A shorter text may occur in other data by chance."""
_REQUEST_PARTS: Final = re.compile(r"(?i)header|param|query|auth")
_PUBLIC_HEADERS: Final = re.compile(r"(?i)accept|user-agent|content-|host|origin|referer|.*(version|beta)$")
_SCHEME: Final = re.compile(f"(?i)^({'|'.join(SCHEMES)}) ")
_ONE_WORD: Final = re.compile(r"(?![/~.])\S{8,}")
_LONGEST_KEY: Final = 4096
_MOST_HOLDERS: Final = 20
_MOST_ITEMS: Final = 200
_MOST_LEVELS: Final = 10
_OWNER_LEVELS: Final = 3

_Path = tuple[str, ...]


def remember_owners(objects: Iterable[Any]) -> None:
    """Add the objects that have a client as an attribute. An SDK keeps its key beside its HTTP client."""
    candidates = [each for each in objects if type(each).__dictoffset__ and not _is_code(each)]
    for _ in range(_OWNER_LEVELS):
        ids = {key for key, each in list(known.items()) if not has_own_pickle(each)}
        for each in candidates:
            if not ids.isdisjoint(map(id, libraries.attributes_of(each).values())):
                remember(each)


def credentials_in(clients: Iterable[Any]) -> dict[str, str]:
    """Return the credentials of clients, each with what a message calls it."""
    of_environment = [text for text in private_environment() if len(text) >= DISTINCT_LENGTH]
    found: dict[str, str] = {}
    for client in clients:
        is_owner = CLIENTS.for_class(type(client)) is None
        for path, text in _texts_of_owner(client) if is_owner else _texts_in(client, (), set()):
            label = COOKIE if path[-1] == COOKIE else f"`{path[-1].lstrip('_')}`"
            secret = _SCHEME.sub("", text)
            rest = secret
            for each in of_environment:
                if each in rest:
                    found[each] = label
                    rest = rest.replace(each, "")
            if _is_secret_part(path, rest):
                found.setdefault(secret, label)
            user, password = basic_login(text) or ("", "")
            found |= {each: "login" for each in (user, password) if is_possible_credential("", each)}
            if password or user:  # a key may be given as the user
                found[password or user] = "password"
    return found


def is_key(name: str, text: str) -> bool:
    """Return whether a text outside any client is a credential that can be recognized in other data."""
    if not _ONE_WORD.fullmatch(text) or text.isdigit():
        return False
    if text.isalpha() and not is_possible_credential("", text):  # a word also occurs by chance
        return False
    is_named = is_credential_name(name) or name.endswith("KEY")  # the `key` of a row is just an id
    return is_named and is_certain_credential(name, text)


def keys_in(probes: Mapping[str, Any]) -> set[str]:
    """Return the credentials in the environment, and in variables such as a dict of headers."""
    named: list[tuple[Any, Any]] = list(os.environ.items())
    for name, probe in probes.items():
        named.append((name, probe.root))
        for _, obj in islice(probe.seen.values(), _MOST_HOLDERS):
            kind = type(obj)
            if kind is list or kind is tuple or kind is FunctionType:  # common, and without named items
                continue
            if kind is dict or _is_configuration(obj):
                entries = obj if issubclass(kind, dict) else dict(libraries.attributes_of(obj))
                named += list(islice(dict.items(entries), _MOST_ITEMS))
    texts = (
        (name, text) for name, text in named if type(name) is type(text) is str and len(text) < _LONGEST_KEY
    )
    words = ((name, _SCHEME.sub("", text).strip()) for name, text in texts)
    return {word for name, word in words if is_key(name, word)}


def basic_login(header: str) -> tuple[str, str] | None:
    """Return the user and the password in the value of an ``Authorization`` header, or None."""
    if header.startswith("Basic "):
        with contextlib.suppress(ValueError):
            user, password = base64.b64decode(header.removeprefix("Basic ")).decode().split(":", 1)
            return user, password
    return None


def private_environment() -> dict[str, str]:
    """Return the name of each environment variable that is called like a credential, by its value."""
    return {
        value: name
        for name, value in sorted(os.environ.items(), reverse=True)
        if suggests_credential(name)
        and not value.startswith(("/", "~", "."))
        and is_possible_credential(name, value)
    }


def _is_secret_part(path: _Path, text: str) -> bool:
    """Return whether a text in a client is a credential. What a client sends with each request is suspect."""
    name = path[-1]
    if is_placeholder(text):
        return False
    if name == COOKIE:
        return len(text) >= DISTINCT_LENGTH
    if _ONE_WORD.fullmatch(text) and has_credential_form(text):
        return True
    is_sent = any(map(_REQUEST_PARTS.search, path[:-1])) and not _PUBLIC_HEADERS.match(name)
    if is_sent and (name.lower() == "key" or is_possible_credential("", text)):
        return True
    return (is_credential_name(name) or name.lower().endswith("-key")) and is_possible_credential(name, text)


def _is_code(value: object) -> bool:
    return issubclass(type(value), (type, ModuleType, FunctionType))


def _texts_of_owner(owner: object) -> Iterator[tuple[_Path, str]]:
    """Yield the texts that may configure an owner's client. Its other attributes may be data of any size."""
    for name, value in dict(libraries.attributes_of(owner)).items():
        if type(value) is str or is_credential_name(name) or _REQUEST_PARTS.search(name):
            yield from _texts_in(value, (name,), set(known))


def _texts_in(value: Any, path: _Path, seen: set[int]) -> Iterator[tuple[_Path, str]]:
    """Yield each text in a value, with the names that lead to it."""
    if type(value) in (str, bytes):
        yield path or ("argument",), as_text(value)
    elif libraries.is_instance(value, "http.cookiejar", "Cookie"):
        yield (COOKIE,), value.value or ""
    elif id(value) not in seen and len(path) < _MOST_LEVELS and not _is_code(value):
        seen.add(id(value))
        for name, part in _parts_of(value, path[-1] if path else "argument"):
            yield from _texts_in(part, (*path, name), seen)


def _parts_of(value: Any, name: str) -> list[tuple[str, Any]]:
    """Return the parts of a value with their names. An item has the `name` of its container."""
    kind = type(value)
    if not issubclass(kind, (dict, list, tuple, set, frozenset)):
        if made := calls.calls_of(value):  # it is created again from these alone
            return [(name, call) for call in made]
        attributes = dict(libraries.attributes_of(value))
        attributes.pop("_connections", None)  # a pool's, which are not pickled
        return list(attributes.items())
    if len(value) > _MOST_ITEMS:
        return []
    if issubclass(kind, dict):
        return [(key if type(key) is str else name, part) for key, part in dict.copy(value).items()]
    if hasattr(kind, "_fields"):
        return list(zip(kind._fields, value, strict=False))
    if kind is tuple and len(value) > 1 and type(value[0]) in (str, bytes):
        # It is a login, a header or a keyword.
        return [(name if is_credential_name(name) else as_text(value[0]), value[-1])]
    return [(name, part) for part in list(value)]


def texts_of_variables(namespace: Mapping[str, Any]) -> set[str]:
    """Return the texts of the variables that are strings or small configurations."""
    level = [("", value) for name, value in dict(namespace).items() if not name.startswith("_")]
    texts = set()
    for _ in range(_OWNER_LEVELS + 1):
        texts |= {value for _, value in level if type(value) is str}
        holders = {id(value): value for _, value in level if _is_configuration(value)}
        level = [part for value in holders.values() for part in _parts_of(value, "")]
    return texts


def _is_configuration(value: object) -> bool:
    kind = type(value)
    if id(value) in known or _is_code(value):
        return False
    return issubclass(kind, (dict, list, tuple)) or "Namespace" in kind.__name__ or is_users_definition(kind)


def as_text(value: str | bytes) -> str:
    """Return a string, or the string from which `os.fsencode` gives these bytes."""
    return value if isinstance(value, str) else value.decode(errors="surrogateescape")
