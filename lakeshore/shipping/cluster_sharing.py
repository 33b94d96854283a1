"""Let the jobs of different SLURM allocations share directories, without file locks between machines.

Each allocation publishes what its jobs use, in a file beside the ledger of `lakeshore.shipping.host_copies`.
The lock is a symbolic link to the allocation's id, since creating one is atomic on network file systems.
Nothing expires by time: the agent removes an allocation's file and lock when SLURM says that it has ended.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final, NotRequired, TypedDict

STATE: Final = ".lakeshore"
"""The directory of the ledger, in the root directory of the workers."""
_LOCK: Final = "copies.lock"
_SUFFIX: Final = ".uses"
_LOOK_SECONDS: Final = 0.02


class Use(TypedDict):
    """The directory of a running job, and the files and directories that must stay in place for it.

    The `unnamed` ones among them may be replaced with newer versions, as local files would be. Each rank of a
    job has a use of its own, with the same `group`.
    """

    folder: str
    paths: list[str]
    unnamed: NotRequired[list[str]]
    group: NotRequired[str]


Uses = dict[str, Use]
"""The uses of running jobs, by an id for each."""


class Neighbours:
    """The other allocations, as one sees them. Only one of its processes may use this at a time."""

    def __init__(self, state: Path, allocation: str) -> None:
        self._state = state
        self._allocation = allocation
        self._own = state / f"{allocation}{_SUFFIX}"

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Exclude the other allocations during the block."""
        lock = self._state / _LOCK
        # The link may be left from a killed job of this allocation, and NFS may report a failure after it has
        # created the link, so its target decides.
        while _holder(lock) != self._allocation:
            try:
                lock.symlink_to(self._allocation)
            except FileExistsError:
                time.sleep(_LOOK_SECONDS)
        try:
            yield
        finally:
            lock.unlink()

    def uses(self) -> Uses:
        """Return what the jobs of the other allocations use."""
        uses: Uses = {}
        for path in self._state.glob(f"*{_SUFFIX}"):
            if path != self._own:
                with contextlib.suppress(FileNotFoundError):  # that allocation has ended
                    uses |= json.loads(path.read_bytes())
        return uses

    def publish(self, uses: Uses) -> None:
        """Record what the jobs of this allocation use."""
        if uses:
            draft = self._state / "uses.new"
            draft.write_text(json.dumps(uses))
            draft.replace(self._own)
        else:
            self._own.unlink(missing_ok=True)


def forget_ended(root: Path, active: Collection[str]) -> None:
    """Remove what the allocations other than the `active` ones have left under the workers' root."""
    for path in (root / STATE).glob(f"*{_SUFFIX}"):
        if path.stem not in active:
            path.unlink(missing_ok=True)
    lock = root / STATE / _LOCK
    holder = _holder(lock)
    if holder is not None and holder not in active:
        lock.unlink()


def _holder(lock: Path) -> str | None:
    try:
        return str(lock.readlink())
    except FileNotFoundError:
        return None
