"""Recognize a cell that only has ``%lakeshore undo`` or ``%lakeshore kernel restore``.

The magic's own parser would load the extension, which makes all later cells slower.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

_IGNORED: Final = re.compile(r"(^|\s)#.*|^\s*%load_ext\s+lakeshore\b", re.MULTILINE)
_COMMAND: Final = re.compile(
    r"%lakeshore (?:(?P<undo>undo)|kernel restore(?: \[?(?P<count>\d{1,7})\]?| .+)?)"
)
"""The id of a kernel has eight characters, so it is not mistaken for an execution count."""


class Command(NamedTuple):
    """A request for other variables. With neither `is_undo` nor an `execution_count`, the relay serves it."""

    is_undo: bool
    execution_count: int | None
    is_forced: bool

    @property
    def is_of_history(self) -> bool:
        """Whether the kernel's process serves it."""
        return self.is_undo or self.execution_count is not None


def command_in(code: str) -> Command | None:
    """Return the command of a cell that has nothing else."""
    line = _IGNORED.sub("", code).strip() if "%lakeshore" in code else ""
    words = line.split()
    match = _COMMAND.fullmatch(" ".join(word for word in words if word != "--force"))
    if match is None or "\n" in line:
        return None
    return Command(bool(match["undo"]), int(match["count"]) if match["count"] else None, "--force" in words)
