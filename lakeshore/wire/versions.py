"""The rule for mixed versions: which worker may run a job, and which client may use a server.

An envelope's version is the number of the release that has submitted it, such as 7 for 0.7, and a worker
takes no job with a higher version than its own. Nobody has to decide whether a change affects older workers.

The exception is a *plain call*, which has version 1, so that any worker runs it, including those of
dreamlake-lakeshore. The lists below say what it may contain. Never extend them: whatever a release adds then
makes a call need that release.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any, Final

import msgpack

from lakeshore.version import __version__
from lakeshore.wire import registry

_PLAIN_REFERENCE: Final = frozenset({"kind", "module", "qualname", "src_hash", "uses"})
_PLAIN_PICKLE: Final = frozenset(
    {
        "kind",
        "blob",
        "hash",
        "runtime",
        "qualname",
        "where",
        "source",
        "sources",
        "modules",
        "uses",
    }
)
_PLAIN_OPTIONS: Final = frozenset(
    {"name", "retries", "backoff", "timeout", "log", "logging", "params", "code", "sweep", "identity"}
)
_PLAIN_LEAVES: Final = (1, 2, 3)
"""The codes of an array, a tensor and an image."""
_TUPLE: Final = 5
_OWN_MODULE: Final = re.compile(rb"lakeshore(?![ /\\_-])")
"""Finds the names of our modules in a pickle, but not the file names of functions."""
_MAY_HAVE_EXT: Final = re.compile(rb"[\xc7-\xc9\xd4-\xd8]")
UPGRADE: Final = "pip install -U git+REPOSITORY"
"""The documented command, for messages about another machine, where `install_command` does not apply."""
_PER_MAJOR: Final = 1000
_FIRST_NUMBERED: Final = 7
"""The releases before 0.7 read the versions 1 and 2, which adds content."""

is_for_legacy_client: Final = ContextVar("lakeshore_is_for_legacy_client", default=False)
"""Whether a worker is packing a value for dreamlake-lakeshore, which reads only plain tensors."""


def release_number(version: str) -> int | None:
    """Return 7 for ``"0.7.2"`` and 1002 for ``"1.2.0"``, or None if the text is not a version."""
    match = re.match(r"([0-9]{1,2})\.([0-9]{1,3})\b", version)
    return None if match is None else _PER_MAJOR * int(match[1]) + int(match[2])


def release_name(number: int) -> str:
    """Return ``"0.7"`` for 7."""
    return "{}.{}".format(*divmod(number, _PER_MAJOR))


def newest_read_by(version: str) -> int:
    """Return the highest version of the jobs that a worker runs. Legacy workers report no `version`."""
    number = release_number(version)
    if number is None:
        return 1
    return number if number >= _FIRST_NUMBERED else 2


WIRE_VERSION: Final = newest_read_by(__version__)
"""The version of this release's envelopes, and the highest that it reads."""
SERVED: Final = (WIRE_VERSION - 1, WIRE_VERSION)
"""The numbers of the releases whose clients and workers a server accepts."""


def is_plain_call(fn: Mapping[str, Any], cfg: Mapping[str, Any], *packed: bytes) -> bool:
    """Return whether every worker runs a call faithfully, given its `packed` arguments."""
    match fn:
        case {"kind": "ref", "module": str(module)}:
            is_plain = fn.keys() <= _PLAIN_REFERENCE and module.partition(".")[0] != "lakeshore"
        case {"kind": "pickle", "blob": bytes(blob)}:
            is_plain = fn.keys() <= _PLAIN_PICKLE and _OWN_MODULE.search(blob) is None
        case _:
            return False
    return is_plain and cfg.keys() <= _PLAIN_OPTIONS and all(map(_has_plain_types, packed))


def _has_plain_types(packed: bytes) -> bool:
    """Return whether a value lacks our own types, which a legacy worker would pass on undecoded."""
    if _MAY_HAVE_EXT.search(packed) is None:
        return True
    leaves: list[tuple[int, bytes]] = []
    msgpack.unpackb(packed, raw=True, strict_map_key=False, ext_hook=lambda *leaf: leaves.append(leaf))
    return all(
        _has_plain_types(body) if code == _TUPLE else code in _PLAIN_LEAVES or code in registry.USER_CODES
        for code, body in leaves
    )
