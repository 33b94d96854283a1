"""`LastOutput`: the end of what a kernel's process writes, for the report of a failed start."""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections.abc import Mapping
from typing import Final

from lakeshore.base import credentials

_KEPT_BYTES: Final = 64 << 10
_MOST_LINES: Final = 40
_LONGEST_LINE: Final = 300
_END_SECONDS: Final = 2.0
"""The wait for the end of the pipe, which a program that the process has started may keep open."""
_SHORTEST_SECRET: Final = 6
_COLOR: Final = re.compile(r"\x1b\[[0-9;]*m")


class LastOutput:
    """A pipe whose data goes on to the job's log.

    Attributes
    ----------
    descriptor : int
        The end for writing. The caller closes it, once the process has its own copy.
    """

    def __init__(self, variables: Mapping[str, str]) -> None:
        self._variables = variables
        self._data = b""
        source, self.descriptor = os.pipe()
        self._thread = threading.Thread(target=self._copy, args=(source,), daemon=True)
        self._thread.start()

    def _copy(self, source: int) -> None:
        with open(source, "rb", buffering=0) as pipe:
            while data := pipe.read(_KEPT_BYTES):
                self._data = (self._data + data)[-_KEPT_BYTES:]
                with contextlib.suppress(OSError):
                    os.write(2, data)

    def report(self) -> str:
        """Wait for the rest of the output, and return a paragraph with its last lines."""
        self._thread.join(_END_SECONDS)
        text = _COLOR.sub("", self._data.decode(errors="replace"))
        lines = [
            line[:_LONGEST_LINE] for line in redacted(text, self._variables).splitlines() if line.strip()
        ]
        if not lines:
            return "\nIt has written no output."
        return "\n  ".join(["\nIts last output was:", *lines[-_MOST_LINES:]])


def redacted(text: str, variables: Mapping[str, str]) -> str:
    """Return a text without the private environment variables, and without what looks like a credential."""
    for name, value in sorted(variables.items(), key=lambda item: -len(item[1])):
        is_path = value.startswith(("/", "~", "."))
        if len(value) >= _SHORTEST_SECRET and not is_path and credentials.is_possible_credential(name, value):
            text = text.replace(value, "***")
    return credentials.redacted(text)
