"""A checksum of a device's memory that is computed on the device, which is much faster than copying it.

It is the sum of all 32-bit words, each multiplied by a random 64-bit weight, modulo 2**64. A chunk reuses the
weights, and the sums of the chunks are kept apart. Any change, such as a swap or flipped signs, goes
unnoticed with a probability of at most 2**-32.
"""

from __future__ import annotations

import functools
import importlib
import sys
from typing import Any, Final

from lakeshore.base import locks

_WORD_BYTES: Final = 4
_CHUNK_WORDS: Final = 1 << 20
"""The weights and the products of a chunk take 16 MiB of each device's memory."""
_LEAST_BYTES: Final = 1 << 20
"""Below this size, a copy is as fast as the checksum."""


class _Summer:
    """The working memory for the checksums on one device."""

    def __init__(self, device: Any) -> None:
        numpy = importlib.import_module("numpy")
        self._torch = sys.modules["torch"]
        self._lock = locks.Lock()
        weights = numpy.random.Generator(numpy.random.PCG64(0)).bit_generator.random_raw(_CHUNK_WORDS)
        weights = weights.view("i8")
        self._weights = self._torch.from_numpy(weights).to(device)
        self._products = self._weights.clone()
        # PyTorch does not promise that integers wrap around, or that a device sums them exactly.
        sample = weights[: _CHUNK_WORDS // 2].view("i4")
        expected = int((sample * weights).sum())
        self.is_exact = self.sums(self._torch.from_numpy(sample).to(device)) == [expected]

    def sums(self, words: Any) -> list[int]:
        """Return the weighted sum of each chunk."""
        sums = []
        with self._lock:
            for chunk in words.split(_CHUNK_WORDS):
                products = self._products[: len(chunk)]
                products.copy_(chunk)
                products.mul_(self._weights[: len(chunk)])
                sums.append(products.sum())
            return [int(each) for each in self._torch.stack(sums).cpu()]


_summer_for: Final = functools.cache(_Summer)


def checksum(memory: Any) -> list[int] | None:
    """Return the checksum of a tensor of bytes, or None if the caller has to copy the bytes instead."""
    if len(memory) < _LEAST_BYTES:
        return None
    torch = sys.modules["torch"]
    whole_words = len(memory) - len(memory) % _WORD_BYTES
    try:
        with torch.inference_mode():  # the working memory must be writable whichever mode the cell has left
            summer = _summer_for(memory.device)
            if not summer.is_exact:
                return None
            sums = summer.sums(memory[:whole_words].view(torch.int32))
            if whole_words < len(memory):
                sums += memory[whole_words:].cpu().tolist()
    except (RuntimeError, TypeError):  # the device is full, or lacks 64-bit integers
        return None
    return sums
