"""The root of a connected host, which SLURM nodes share although their file locks may be local.

This uses the lock and the files of `lakeshore.shipping.cluster_sharing`, in a directory of the ledger.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator
from pathlib import Path

from lakeshore import settings
from lakeshore.outputs.location import IN_ROOT
from lakeshore.shipping.cluster_sharing import STATE, Neighbours, Use, forget_ended


def prepare(root: Path) -> None:
    """Make all workers of an agent use one ledger, whatever their homes are."""
    with contextlib.suppress(OSError):  # an agent must start on a full disk
        (root / IN_ROOT / STATE).mkdir(parents=True, exist_ok=True)


def forget_ended_writers(root: Path, active: Collection[str]) -> None:
    """Let jobs take the keys of all allocations but the `active` ones."""
    forget_ended(root / IN_ROOT, active)


@contextlib.contextmanager
def excluding_others(ledger: Path) -> Iterator[None]:
    """Exclude the other allocations from a ledger, and tell them that this one exists."""
    allocation = settings.allocation()
    if allocation is None or not (ledger / STATE).exists():
        yield
        return
    neighbours = Neighbours(ledger / STATE, allocation)
    with neighbours.locked():
        neighbours.publish({allocation: Use(folder="", paths=[])})
        yield


def is_other_and_active(ledger: Path, allocation: str) -> bool:
    """Return whether an allocation has not ended, and is not the one of this process."""
    return bool(allocation) and allocation in Neighbours(ledger / STATE, settings.allocation() or "").uses()
