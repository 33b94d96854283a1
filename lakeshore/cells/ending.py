"""The outcome of a cell: its new variables and changes, which the job packs and the notebook applies."""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from lakeshore.cells.changes import Changes
from lakeshore.cells.descriptions import descriptions
from lakeshore.cells.parcel import Packer, Parcel, unpack
from lakeshore.cells.picklers import can_pickle, digest_of
from lakeshore.cells.stored import write_ending
from lakeshore.cells.table import ATOMS, MISSING, Table
from lakeshore.text import first_line, size
from lakeshore.worker.os_process import process_token
from lakeshore.worker.output import Sink

UPDATES: Final = "cell:updates"
"""The parcel entry with the changes to the cell's inputs. The colon prevents a clash with a variable."""
_NOT_VARIABLES: Final = re.compile(r"__\w+__|get_ipython|exit|quit")


def variables_in(namespace: Mapping[str, Any]) -> dict[str, Any]:
    """Return the user's variables in a namespace, without the names that Python and IPython add."""
    return {
        name: value
        for name, value in list(namespace.items())
        if isinstance(name, str) and ":" not in name and not _NOT_VARIABLES.fullmatch(name)
    }


def pack_changes(
    table: Table, before: Mapping[str, Any], changes: Changes, more: Mapping[str, Any]
) -> tuple[dict[str, Any], Parcel]:
    """Return the summary and the parcel of the changes by a cell that started with the variables `before`.

    `more` contains other values to include. Each of their names contains a colon.
    """
    now, packer, lost = variables_in(table.namespace), Packer(table), list(changes.lost)
    if changes.updates and packer.add(UPDATES, changes.updates) is None:
        fit = [can_pickle(update, table) for update in changes.updates]
        packer.add(UPDATES, [update for update, fits in zip(changes.updates, fit, strict=True) if fits])
        lost += [
            table.numbers[id(each[1])] for each, fits in zip(changes.updates, fit, strict=True) if not fits
        ]
    for name, value in now.items():
        may_hold_replaced = changes.replaced and type(value) not in ATOMS and id(value) not in table.numbers
        if before.get(name, MISSING) is not value or may_hold_replaced:
            packer.add(name, value)
    for name, value in more.items():
        packer.add(name, value, loose=True)
    parcel = packer.pack(first=(UPDATES,))
    changed = [table.numbers[id(update[1])] for update in changes.updates]
    refused = {name: why for name, why in packer.refused.items() if ":" not in name}
    ending = {
        "changed": changed,
        "replaced": changes.replaced,
        "lost": lost + (changed if UPDATES in packer.refused else []),
        "deleted": sorted(before.keys() - now.keys()),
        "refused": {name: why for name, why in refused.items() if before.get(name, MISSING) is not now[name]},
        "descriptions": descriptions(now, packer.probes, [update[1] for update in changes.updates]),
    }
    return ending, parcel


@contextlib.contextmanager
def keeping(namespace: dict[str, Any], keep: Mapping[str, Any], sink: Sink) -> Iterator[None]:
    """Store the variables that a submitted cell assigns or changes in the block, even if it raises.

    Parameters
    ----------
    keep : mapping
        ``"names"`` selects the variables. ``"bytes"`` limits their total size; the smallest are kept first.
    """
    wanted: Collection[str] | None = keep.get("names")

    def chosen() -> dict[str, Any]:
        return {
            name: value for name, value in variables_in(namespace).items() if not wanted or name in wanted
        }

    def store() -> None:
        now = chosen()
        changed = {
            name: value
            for name, value in now.items()
            if name not in before or before[name] != (id(value), digest_of(value, namespace))
        }
        refused, parcel = _pack_up_to(changed, Table(namespace), keep.get("bytes") or math.inf)
        ending = {"deleted": sorted(before.keys() - now.keys()), "refused": refused}
        write_ending(sink, {**ending, "descriptions": descriptions(now, changed)}, parcel)

    before = {name: (id(value), digest_of(value, namespace)) for name, value in chosen().items()}
    try:
        yield
    finally:
        if sink.process == process_token():  # not in a process that the cell forked
            sink.finish()
            store()


def _pack_up_to(values: Mapping[str, Any], table: Table, most: float) -> tuple[dict[str, str], Parcel]:
    packer, over = Packer(table), {}
    for name, value in values.items():
        packer.add(name, value, limit=most)
    room = most
    for name, probe in sorted(packer.probes.items(), key=lambda item: item[1].size):
        room -= probe.size
        if room < 0:
            packer.drop(name)
            over[name] = f"the total size of the variables exceeds {size(most)}"
    parcel = packer.pack()
    return packer.refused | over, parcel


@dataclass(slots=True)
class Applied:
    """The result of `apply`.

    Attributes
    ----------
    assigned : list of str
        The variables that were set.
    missing : dict
        For each variable that the cell assigned but that could not be loaded, the reason.
    stale : list of int
        The numbers of objects that the cell changed, but that could not be updated in this process.
    displaced : list
        The former attributes of objects that could only be updated as a whole, such as a Keras model.
    more : dict
        The other values of the parcel.
    """

    assigned: list[str] = field(default_factory=list)
    missing: dict[str, str] = field(default_factory=dict)
    stale: list[int] = field(default_factory=list)
    displaced: list[Any] = field(default_factory=list)
    more: dict[str, Any] = field(default_factory=dict)


def apply(ending: Mapping[str, Any], parcel: Parcel, table: Table, into: dict[str, Any]) -> Applied:
    """Update the objects of a table in place, and set and delete the variables of `into`.

    A variable that could not be loaded is also deleted, since its old value would look like the cell's.
    """
    applied = Applied(missing=dict(ending["refused"]), stale=list(ending.get("lost", ())))
    for name, value, error in unpack(parcel, table):
        if name == UPDATES and error is not None:
            applied.stale += ending["changed"]
        elif name == UPDATES:
            _update_all(value, table, applied)
        elif ":" in name:
            if error is None:
                applied.more[name] = value
        elif error is None:
            into[name] = value
            applied.assigned.append(name)
        else:
            applied.missing[name] = first_line(f"loading it raised {type(error).__name__}: {error}", 200)
    for name in (*ending["deleted"], *applied.missing):
        into.pop(name, None)
    return applied


def _update_all(updates: list[tuple[Any, ...]], table: Table, applied: Applied) -> None:
    for update, target, *arguments in updates:
        try:
            if (displaced := update(target, *arguments)) is not None:
                applied.displaced.append(displaced)
        except Exception:  # noqa: BLE001 - it runs the `__setstate__` of the user's classes
            applied.stale.append(table.numbers[id(target)])
