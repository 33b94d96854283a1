"""Let the commands inspect and stop kernels without attaching to them, on this machine or through ssh."""

from __future__ import annotations

import base64
import contextlib
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from lakeshore.kernel.host import address, recovery
from lakeshore.kernel.host.address import Address, runs_elsewhere
from lakeshore.kernel.host.journal import Journal
from lakeshore.kernel.host.ledger import CellLedger
from lakeshore.kernel.messages import Message
from lakeshore.kernel.options import KernelFolder
from lakeshore.kernel.packets import ORDERS, Request, packed
from lakeshore.kernel.saving.head import Save, heads
from lakeshore.kernel.saving.history import History
from lakeshore.kernel.saving.index import Damaged, Moment, index_of
from lakeshore.kernel.saving.pythons import newest_python
from lakeshore.shipping.removed import bytes_in


class Survey(NamedTuple):
    """The state of a kernel's directory. It `has_earlier` variables if it was restarted."""

    size_bytes: int
    n_cells: int
    n_unsaved: int
    saved_at: float | None
    missing: dict[str, str]
    has_earlier: bool
    generation: int
    kept_times: Sequence[int] = ()
    stays_for: Mapping[str, str] = {}
    unused: float | None = None  # hosts of other releases send the fields by position
    saved_bytes: int | None = None
    is_running: bool = False


def _survey(folder: KernelFolder) -> Survey:
    from lakeshore.kernel.files.depot import sent_bytes

    ledger = CellLedger(folder.ledger)
    head = next(heads(folder.saves(ledger.facts.variables)), None)
    save = None if head is None else head.save
    saved_bytes = 0
    with contextlib.suppress(Damaged):
        saved_bytes = 0 if head is None else index_of(head).size_bytes
    return Survey(
        size_bytes=bytes_in(folder.path) + bytes_in(folder.link) + sent_bytes(folder.path),
        n_cells=len(ledger.unfinished()) + sum(each.is_cell for each in address.read(folder, removes=False)),
        n_unsaved=len(recovery.unsaved(ledger, save)),
        saved_at=None if save is None else save.saved_at,
        missing={} if save is None else save.missing,
        has_earlier=ledger.facts.earlier_variables is not None,
        generation=ledger.facts.generation,
        kept_times=folder.kept_times(),
        stays_for=ledger.facts.stays_for,
        saved_bytes=saved_bytes,
        is_running=_has_keeper(folder),
    )


def _history(folder: KernelFolder) -> list[tuple[Moment, Save, int]]:
    states = History(folder.saves(CellLedger(folder.ledger).facts.variables)).states()
    return [(each.moment, each.head.save, each.size_bytes) for each in reversed(states) if each.moment]


def _pythons(folder: KernelFolder) -> tuple[str | None, str | None, list[tuple[int, str | None]]]:
    """Return the Python of the present variables, of those from before a restart, and of each kept save."""
    facts = CellLedger(folder.ledger).facts
    earlier = (
        None if facts.earlier_variables is None else newest_python(folder.saves(facts.earlier_variables))
    )
    kept = [(time, newest_python(folder.kept(time))) for time in folder.kept_times()]
    return newest_python(folder.saves(facts.variables)), earlier, kept


def _has_keeper(folder: KernelFolder) -> bool:
    """Return whether a keeper is running. One on a compute node may be, even if it cannot be reached."""
    address = Address.of(folder)
    if address is None or address.gate is not None or runs_elsewhere(folder):
        return address is not None
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(address.socket) == 0


def _stop(folder: KernelFolder) -> bool:
    """Ask the keeper to end, and return whether there is one."""
    has_keeper = _has_keeper(folder)
    if has_keeper:
        address.put(folder, Request(Message.new(ORDERS, "stop")))
    return has_keeper


def _remove(folder: KernelFolder) -> None:
    if _has_keeper(folder):
        folder.address.unlink(missing_ok=True)
        time.sleep(1.0)  # the keeper notices that, and kills its process
    folder.delete()


VISITS: Final[dict[str, Callable[[KernelFolder], Any]]] = {
    "survey": _survey,
    "output": lambda folder: [output.message for output in Journal(folder.journal).after(0)],
    "history": _history,
    "pythons": _pythons,
    "stop": _stop,
    "remove": _remove,
}


def main(parent: str, verb: str, *ids: str) -> None:
    """Print the results of one visit to several kernels."""
    results = [VISITS[verb](KernelFolder(Path(parent, id))) for id in ids]
    sys.stdout.buffer.write(base64.b64encode(packed(results)))
