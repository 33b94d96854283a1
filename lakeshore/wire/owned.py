"""Reads large arrays into memory of their own, since NumPy and PyTorch resize no other array in place.

This applies to values that one process reads, such as a result. The arguments of a job stay views of a memory
map instead, so that all jobs of a sweep share one copy.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class FillingOpener:
    """A `content.Opener` with which `unpack` gives each array memory of its own.

    Attributes
    ----------
    fill : callable
        Reads the named content into a view of its size.
    """

    open: Callable[[str], memoryview]
    fill: Callable[[str, memoryview], object]

    def __call__(self, name: str) -> memoryview:
        """Return the named content."""
        return self.open(name)


@dataclass(frozen=True, slots=True)
class Pending:
    """The bytes of an array, which its decoder reads once it has allocated the array. That saves a copy.

    Attributes
    ----------
    read_into : callable
        Fills a flat, writable view of `size` bytes.
    is_transposed : bool
        Whether the stored shape and bytes are those of the transposed array.
    """

    size: int
    read_into: Callable[[memoryview], None]
    is_transposed: bool

    def __len__(self) -> int:
        """Return the size in bytes."""
        return self.size
