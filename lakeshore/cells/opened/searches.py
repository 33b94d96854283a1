"""Find the files of readers that do not keep a path, among the files that this process has open."""

from __future__ import annotations

import contextlib
import json
import os
import stat
import sys
import weakref
from pathlib import Path
from typing import Any, Final

from lakeshore.cells.opened.sources import version_of
from lakeshore.cells.resume.obstacles import Obstacle

_LENGTH_BYTES: Final = 8
_MOST_HEADER_BYTES: Final = 100_000_000

_parquet_descriptors: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()


def is_regular(descriptor: int) -> bool:
    """Return whether a descriptor is that of a regular file."""
    return stat.S_ISREG(os.fstat(descriptor).st_mode)


def descriptor_of_parquet(file: Any) -> int:
    """Return a descriptor of the only open file that has the footer of a `ParquetFile`."""
    if file in _parquet_descriptors:
        return _parquet_descriptors[file]
    parquet = sys.modules["pyarrow.parquet"]
    matches = {}
    for descriptor in map(int, os.listdir("/dev/fd")):  # noqa: PTH208 - the names are numbers
        with contextlib.suppress(OSError, ValueError):  # it is closed, or is no Parquet file
            is_parquet = is_regular(descriptor) and os.pread(descriptor, 4, 0) == b"PAR1"
            if is_parquet and parquet.read_metadata(f"/dev/fd/{descriptor}").equals(file.metadata):
                matches[version_of(descriptor)] = descriptor
    if len(matches) != 1:
        raise Obstacle("it has a Parquet file open whose path is unknown")
    (descriptor,) = matches.values()
    own = os.dup(descriptor)  # the original may belong to another reader of the same file
    weakref.finalize(file, os.close, own)
    _parquet_descriptors[file] = own
    return own


def path_of_safetensors(reader: Any) -> str:
    """Return the only mapped file that has the tensors of a `safe_open`. Only Linux lists these files."""
    names = set(reader.keys())
    paths: set[str] = set()
    with contextlib.suppress(OSError):
        lines = Path("/proc/self/maps").read_text(errors="surrogateescape").splitlines()
        paths = {line[line.index("/") :] for line in lines if "/" in line}
    matches = [path for path in paths if _may_have(path, names)]
    if len(matches) != 1 or not Path(matches[0]).exists():
        raise Obstacle("it has a safetensors file open whose path is unknown, or which has been replaced")
    return matches[0]


def _may_have(path: str, names: set[str]) -> bool:
    """Compare the names in a header: https://github.com/huggingface/safetensors#format."""
    if not Path(path).is_file():  # one that was replaced or deleted can no longer be read
        return ".safetensors" in path
    with contextlib.suppress(OSError, ValueError), Path(path).open("rb") as file:
        length = int.from_bytes(file.read(_LENGTH_BYTES), "little")
        if length <= _MOST_HEADER_BYTES and file.peek(1).startswith(b"{"):
            return set(json.loads(file.read(length))) - {"__metadata__"} == names
    return False
