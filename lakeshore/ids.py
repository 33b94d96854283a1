"""Generate job ids. They are ULIDs, which sort by creation time.

See https://github.com/ulid/spec for the format. A ULID library would take 40 ms to import, and twice as long
to generate each id.
"""

from __future__ import annotations

import os
import sys
import time
from typing import Final

from lakeshore.base.locks import Lock

NEW_ID_EVENT: Final = "lakeshore.new_id"
"""The audit event that shows that the running code submits a job."""
_DIGITS: Final = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
_PAIRS: Final = [one + other for one in _DIGITS for other in _DIGITS]
_SHIFTS: Final = tuple(range(120, -1, -10))
_lock = Lock()
_last = _maker = 0


def new_id(reserve: int = 0) -> str:
    """Return a ULID greater than all earlier ones from this process, and reserve the next `reserve` ids."""
    global _last, _maker
    sys.audit(NEW_ID_EVENT)
    now, process = time.time_ns() // 1_000_000, os.getpid()
    with _lock:
        value = _last + 1
        if now > _last >> 80 or process != _maker:
            random = int.from_bytes(os.urandom(10))
            # A forked process skips ahead by a random amount, so that it does not repeat its parent's ids.
            value = max(now << 80 | random, value + (random & 0xFFFFFFFF))
        _last, _maker = value + reserve, process
    return _written(value)


def ids_from(first: str, count: int) -> list[str]:
    """Return `count` consecutive ids starting at `first`. Raise `ValueError` if `first` is not a ULID."""
    if len(first) != 2 * len(_SHIFTS):
        raise ValueError(f"expected a ULID, got {first[:40]!r}")
    value = sum(_DIGITS.index(digit) << 5 * place for place, digit in enumerate(reversed(first)))
    return [_written(value + n) for n in range(count)]


def time_of(id: str) -> float | None:
    """Return when a ULID was made, or None for any other id."""
    if len(id) != 2 * len(_SHIFTS) or not set(id) <= set(_DIGITS):
        return None
    return sum(_DIGITS.index(digit) << 5 * place for place, digit in enumerate(reversed(id[:10]))) / 1000


def _written(value: int) -> str:
    return "".join([_PAIRS[value >> shift & 1023] for shift in _SHIFTS])
