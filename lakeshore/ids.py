"""New ids of jobs: ULIDs, which sort by the time they were made.

The format is https://github.com/ulid/spec. A library takes 40 ms to import, and twice as long for an id.
"""

from __future__ import annotations

import os
import time
from typing import Final

from lakeshore.locks import Lock

_DIGITS: Final = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
_PAIRS: Final = [one + other for one in _DIGITS for other in _DIGITS]
_SHIFTS: Final = tuple(range(120, -1, -10))
_lock = Lock()
_last = _maker = 0


def new_id(reserve: int = 0) -> str:
    """Return a new ULID, greater than those that this process made before; `reserve` more follow it."""
    global _last, _maker
    now, process = time.time_ns() // 1_000_000, os.getpid()
    with _lock:
        value = _last + 1
        if now > _last >> 80 or process != _maker:
            random = int.from_bytes(os.urandom(10))
            # a forked process takes a random step, or it would make the ids that its parent makes
            value = max(now << 80 | random, value + (random & 0xFFFFFFFF))
        _last, _maker = value + reserve, process
    return _written(value)


def ids_from(first: str, count: int) -> list[str]:
    """Return `count` consecutive ids from `first` on; raises `ValueError` where that is no ULID."""
    if len(first) != 2 * len(_SHIFTS):
        raise ValueError(f"{first[:40]!r} is no ULID")
    value = sum(_DIGITS.index(digit) << 5 * place for place, digit in enumerate(reversed(first)))
    return [_written(value + n) for n in range(count)]


def _written(value: int) -> str:
    return "".join([_PAIRS[value >> shift & 1023] for shift in _SHIFTS])
