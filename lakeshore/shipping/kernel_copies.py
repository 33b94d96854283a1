"""A host's record of the files that kernels share with the user's machine. They outlive any job."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Mapping, Set
from pathlib import Path
from typing import Final, Literal, NamedTuple

from lakeshore.base import posix
from lakeshore.base.locks import Lock
from lakeshore.ids import new_id
from lakeshore.shipping.returned import state_of

FOLDER: Final = "/"
"""The version of any directory."""
UNLISTED: Final = "(not sent by lakeshore yet)"
"""The name of the placeholder that stands for the entries of a directory."""

Kind = Literal["listed", "sent", "job's", "returned", "user's", "differs", "in use"]
"""What the host has: a placeholder, a copy, a copy that came with a job, the original of a downloaded file,
a file in the directory of ``--cd`` that must stay, a version that the user's machine lacks, or a file that
was being written when the user's version was offered."""


class Pair(NamedTuple):
    """The version of a file on the user's machine, and its `state_of` on the host, when last compared."""

    local: str
    far: str
    kind: Kind


class KernelCopies:
    """The `pairs` by their paths on the host. All kernels append to one file in the directory `state`."""

    def __init__(self, state: Path) -> None:
        self.pairs: dict[str, Pair] = {}
        self._file = state / "kernel-copies.jsonl"
        self._offset = 0
        self._heading = b""
        self._lock = Lock()

    def refresh(self) -> None:
        """Read what has been recorded since the last call."""
        with self._lock, contextlib.suppress(FileNotFoundError), self._file.open("rb") as file:
            heading = file.readline()
            pairs = self.pairs
            # The file has been rewritten, or the user has emptied the directory.
            if heading != self._heading or os.fstat(file.fileno()).st_size < self._offset:
                pairs = {}
                self._heading = heading
                self._offset = 0
            file.seek(self._offset)
            for line in file:
                if line.endswith(b"\n"):
                    self._offset += len(line)
                    with contextlib.suppress(ValueError):  # it is empty or the heading, or was cut short
                        changes = json.loads(line)
                        _apply({path: each and Pair(*each) for path, each in changes.items()}, pairs)
            self.pairs = pairs

    def rewrite(self, without: Set[str]) -> None:
        """Replace the file with one that has only the present pairs. Nobody may `record` meanwhile."""
        pairs = {path: pair for path, pair in self.pairs.items() if path not in without}
        with posix.replacing(self._file, draft=self._file.with_suffix(".new")) as file:
            file.write(f"# {new_id()}\n{json.dumps(pairs)}\n".encode())

    def record(self, changes: Mapping[str, Pair | None]) -> None:
        """Store pairs. None removes one."""
        changes = {path: pair for path, pair in changes.items() if self.pairs.get(path) != pair}
        if changes:
            with self._file.open("ab") as file:
                file.write(f"\n{json.dumps(changes)}\n".encode())
                posix.flush_to_disk(file)
            _apply(changes, self.pairs)

    def is_copy(self, path: str) -> bool:
        """Return whether a path is a placeholder or an unchanged copy that was sent to a kernel."""
        pair = self.pairs.get(path)
        return pair is not None and pair.kind in ("listed", "sent", "job's") and pair.far == state_of(path)


def _apply(changes: Mapping[str, Pair | None], pairs: dict[str, Pair]) -> None:
    for path, pair in changes.items():
        if pair is None:
            pairs.pop(path, None)
        else:
            pairs[path] = pair
