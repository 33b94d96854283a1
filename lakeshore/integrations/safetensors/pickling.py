"""Pickle a `safe_open` as a call that opens its file again."""

from __future__ import annotations

import contextlib
import json
import math
from pathlib import Path
from typing import Any, Final

from lakeshore.cells.opened import reducers as opened
from lakeshore.cells.pickling.reducers import Pickler
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.cells.resume.obstacles import Obstacle

_LENGTH_BYTES: Final = 8
_MOST_HEADER_BYTES: Final = 100_000_000


def _reduce(reader: Any, pickler: Pickler) -> Reduction | None:
    path = _path_of(reader)
    # It keeps its arguments to itself, so they are read from its smallest tensor.
    smallest = min(reader.keys(), key=lambda name: math.prod(reader.get_slice(name).get_shape()))
    tensor = reader.get_tensor(smallest)
    framework = type(tensor).__module__
    if framework not in ("numpy", "torch") or str(getattr(tensor, "device", "cpu")) != "cpu":
        return None
    with Path(path).open("rb") as file:
        source = opened.source_for(pickler, file.fileno(), path)
    return opened.open_with, ("safetensors", "safe_open", source, {"framework": framework})


def _path_of(reader: Any) -> str:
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


opened.add_reader("safetensors:safe_open", _reduce)
