"""A cheap checksum of a batch, which shows whether a loader's workers produce the same data again."""

from __future__ import annotations

import contextlib
import itertools
import sys
import zlib
from collections.abc import Iterator, Mapping
from typing import Any, Final

from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations import libraries
from lakeshore.cells import arrays

_NUMBERS: Final = 64
"""How many numbers of each tensor are read. Reading all of them would slow the loop."""
_PARTS: Final = 16
"""How many items of a container, and how many tensors and other values of a batch, are read."""
_DEPTH: Final = 5
_TEXT: Final = 256


def checksum(batch: object, previous: int) -> int:
    """Continue a checksum with a sample of a batch."""
    result = previous
    with contextlib.suppress(Exception):  # a batch may be any object, such as a sparse tensor
        for sample in itertools.islice(_samples(batch, _DEPTH), _PARTS):
            result = zlib.crc32(ascii(sample).encode(), result)
    return result


def _samples(value: Any, depth: int) -> Iterator[object]:
    if libraries.is_instance(value, "torch", "Tensor"):
        if value.is_cpu:
            count = value.numel()
            positions = sys.modules["torch"].arange(0, count, _stride(count), device="cpu")
            yield tuple(value.shape), value.detach().take(positions).tolist()
    elif arrays.is_array(value):
        yield value.shape, value.flat[:: _stride(value.size)].tobytes()
    elif type(value) in (str, bytes):
        yield value[:_TEXT]
    elif type(value) in ATOMS:
        yield value
    elif depth:
        for part in itertools.islice(_parts(value), _PARTS):
            yield from _samples(part, depth - 1)


def _stride(count: int) -> int:
    """Return an odd stride. An even one would often read the same corner of each image."""
    return count // _NUMBERS | 1


def _parts(value: Any) -> Any:
    if isinstance(value, (list, tuple)):
        return value
    if isinstance(value, Mapping):
        # The order of the keys may come from a set, and then differs between processes.
        return (value[key] for key in sorted(value, key=str))
    return libraries.attributes_of(value).values()
