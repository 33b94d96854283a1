"""What the commands read and change in the directories of kernels, on this machine or through ssh."""

from __future__ import annotations

import base64
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

from lakeshore.kernel.host import inbox, recovery
from lakeshore.kernel.host.journal import Journal
from lakeshore.kernel.host.ledger import Ledger
from lakeshore.kernel.messages import Message
from lakeshore.kernel.options import KernelFolder
from lakeshore.kernel.packets import ORDERS, Request, packed
from lakeshore.kernel.saving.head import latest


class Survey(NamedTuple):
    """The state of a kernel's directory. It `has_earlier` variables if it was restarted."""

    size_bytes: int
    n_cells: int
    n_unsaved: int
    saved_at: float | None
    missing: dict[str, str]
    has_earlier: bool
    generation: int


def _survey(folder: KernelFolder) -> Survey:
    ledger = Ledger(folder.ledger)
    save = latest(folder.saves(ledger.facts.variables))
    return Survey(
        size_bytes=folder.size_bytes(),
        n_cells=len(ledger.unfinished()) + sum(each.is_cell for each in inbox.read(folder, removes=False)),
        n_unsaved=len(recovery.unsaved(ledger, save)),
        saved_at=None if save is None else save.saved_at,
        missing={} if save is None else save.missing,
        has_earlier=ledger.facts.earlier_variables is not None,
        generation=ledger.facts.generation,
    )


VISITS: Final[dict[str, Callable[[KernelFolder], Any]]] = {
    "survey": _survey,
    "output": lambda folder: [output.message for output in Journal(folder.journal).after(0)],
    "stop": lambda folder: inbox.put(folder, Request(Message.new(ORDERS, "stop"))),
    "remove": lambda folder: shutil.rmtree(folder.path, ignore_errors=True),
}


def main(parent: str, verb: str, *ids: str) -> None:
    """Print the results of one visit to several kernels."""
    results = [VISITS[verb](KernelFolder(Path(parent, id))) for id in ids]
    sys.stdout.buffer.write(base64.b64encode(packed(results)))
