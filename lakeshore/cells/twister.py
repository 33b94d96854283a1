"""Tell from a state of Python's random generator whether it was given a seed.

`random.seed` repeats its argument until it fills the state, whereas an unseeded generator is filled with
entropy. Both the filling and the later steps can be reversed. The constants are those of ``init_by_array``
and ``genrand_uint32`` in CPython's ``Modules/_randommodule.c``.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any, Final

_WORDS: Final = 624
_OFFSET: Final = 397
_TOP_BIT: Final = 0x80000000
_MASK: Final = 0xFFFFFFFF
_MOST_BLOCKS: Final = 100
"""A seed is found after up to about 30,000 calls of `random.random`."""


@functools.lru_cache(maxsize=1)
def follows_from_seed(state: tuple[Any, ...]) -> bool:
    """Return whether a result of `random.getstate` comes from a recent seed."""
    _, (*block, _), _ = state
    for _ in range(_MOST_BLOCKS):
        if _has_repeated_key(block):
            return True
        if block[0] == _TOP_BIT:  # nothing has been drawn yet
            return False
        block = _previous(block)
    return False


def _mixed(word: int, factor: int) -> int:
    return (word ^ word >> 30) * factor & _MASK


@functools.cache
def _before_seeding() -> list[int]:
    block = [19650218]
    for index in range(1, _WORDS):
        block.append((_mixed(block[-1], 1812433253) + index) & _MASK)
    return block


def _has_repeated_key(block: Sequence[int]) -> bool:
    """Undo both passes of the seeding. The first four words come out wrong, which does not matter."""
    blank = _before_seeding()
    keyed = [((block[n] + n) & _MASK) ^ _mixed(block[n - 1], 1566083941) for n in range(_WORDS)]
    key = {(keyed[n] - (blank[n] ^ _mixed(keyed[n - 1], 1664525))) & _MASK for n in range(_WORDS)}
    return len(key) < _WORDS // 2


def _previous(block: Sequence[int]) -> list[int]:
    words = [0] * _WORDS + list(block)

    def source_of(index: int) -> int:
        """Return the top bit of a word, with the other bits of the next word."""
        twisted = words[index + _WORDS] ^ words[index + _OFFSET]
        return (twisted ^ 0x9908B0DF) << 1 | 1 if twisted & _TOP_BIT else twisted << 1

    for index in reversed(range(_WORDS)):
        words[index] = source_of(index) & _TOP_BIT | source_of(index - 1) & ~_TOP_BIT
    return words[:_WORDS]
