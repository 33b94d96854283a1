"""`FLAGS` has no pickle. Each process has its own, whose values travel as a setting."""

from __future__ import annotations

import sys
from typing import Any

from lakeshore.functions.completions import COMPLETIONS, Sender


def _reduce(values: Any, sender: Sender) -> tuple[Any, ...] | None:
    flags = sys.modules["absl.flags"]
    return (getattr, (flags, "FLAGS")) if values is flags.FLAGS else None


COMPLETIONS.add("absl.flags:FlagValues", _reduce)
