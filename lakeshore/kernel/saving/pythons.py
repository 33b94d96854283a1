"""Tell which Python has made a save, without unpickling it. Commands use this, so it must be cheap to import.

A save has the bytecode of functions and the frames of generators. Loading those of another minor version can
crash the process: https://docs.python.org/3/library/marshal.html.
"""

from __future__ import annotations

import contextlib
import pickletools
import sysconfig
from itertools import islice
from pathlib import Path

from lakeshore.kernel.saving.head import Head, heads
from lakeshore.kernel.saving.index import Damaged, Index, content_of, index_of, read_piece


def python_of(head: Head, index: Index) -> str:
    """Return the version that has made a save, such as ``"3.11"``, or raise `Damaged`."""
    if index.python is not None:
        return index.python
    # The first release of the kernel has it only in the last value, whose pickle starts with three small
    # numbers: the format, and the major and minor version.
    size = index.records[-1].size_bytes
    names = list(index.pieces)
    data = b""
    while len(data) < size:
        data = read_piece(content_of(head.path.parent), names.pop()) + data
    numbers = (
        argument for opcode, argument, _ in pickletools.genops(data[-size:]) if opcode.name == "BININT1"
    )
    return ".".join(map(str, islice(numbers, 1, 3)))


def newest_python(saves: Path) -> str | None:
    """Return the version that has made the newest readable save in a directory, if there is one."""
    for head in heads(saves):
        with contextlib.suppress(Damaged):
            return python_of(head, index_of(head))
    return None


def mismatch(saved: str, running: str) -> str:
    """Return a clause that follows a subject such as "the variables"."""
    return f"were saved by Python {saved}, and this kernel runs Python {running}"


def check_python(head: Head, index: Index) -> None:
    """Raise `Damaged` unless this process can load a save."""
    saved = python_of(head, index)
    running = sysconfig.get_python_version()
    if saved != running:
        raise Damaged(f"they {mismatch(saved, running)}. Use a kernel with Python {saved}")
