"""Load the variables that a cell's job assigned or changed, from any process and at any later time."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple

from lakeshore import wire
from lakeshore.cells import rebuild, surroundings
from lakeshore.cells.changes import names_holding
from lakeshore.cells.consent import has_consent
from lakeshore.cells.ending import Applied, apply, variables_in
from lakeshore.cells.parcel import unpack
from lakeshore.cells.picklers import digest_of
from lakeshore.cells.request import FORMATS, Cell, cell_of
from lakeshore.cells.resident.group_parcels import apply_group, read_parcel, table_of
from lakeshore.cells.resident.request import is_value_name
from lakeshore.cells.stored import Stored, parcel_in
from lakeshore.cells.table import Table
from lakeshore.errors import DispatchError, PickleRefused, UnknownInvocation, UnpackError
from lakeshore.functions.transport import check_runtime
from lakeshore.install import install_command
from lakeshore.operations.stored import Ending
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.states import TERMINAL
from lakeshore.text import nearest
from lakeshore.warning import warn_user
from lakeshore.wire.parcel_records import Kind, Record, records_from_stored


class Loaded(NamedTuple):
    """The variables of a job.

    Attributes
    ----------
    values : dict
        The loaded values, by name.
    missing : dict
        For each variable that is not available, the reason.
    """

    values: dict[str, Any]
    missing: dict[str, str]


def inputs_of(
    plane: Plane,
    envelope: wire.Envelope,
    cell: Cell,
    table: Table,
    is_wanted: Callable[[Record], object],
) -> dict[str, Any]:
    """Load copies of a cell job's input values, and number their objects as the job did.

    The table must already contain the objects of all records that precede the wanted ones.
    """
    if not any(map(is_wanted, records_from_stored(cell["records"]))):
        return {}
    whole = parcel_in(plane, cell["records"], envelope.args, 0)  # the first argument of `run_cell`
    parcel = whole.only(is_wanted).opened(plane)
    with rebuild.keeping_modules():
        return {name: value for name, value, error in unpack(parcel, table) if error is None}


def is_input(record: Record) -> bool:
    """Return whether a record is a variable, or contains objects that variables may refer to."""
    return Kind.VARIABLE.includes(record.name) or bool(record.slots)


def _read_finished(plane: Plane, id: str) -> Stored:
    """Return the complete journal of a job. Raise if the job has no variables."""
    row = plane.get(id)
    if row is None:
        raise UnknownInvocation(
            f"job {id!r} not found. Check the id, and check that you are using the store or control plane "
            "that the job was submitted to."
        )
    if row["state"] not in TERMINAL:
        raise DispatchError(
            f"job {id} is still {row['state']}. Its variables are not stored until it finishes. Wait for "
            "the job, then try again."
        )
    stored = Stored(plane, id)
    stored.read_all(row)
    if not stored.is_complete:
        raise DispatchError(
            f"job {id} ({row['state']}) has no stored variables. A job stores variables only if it runs a "
            "single notebook cell, and only when that cell ends. A job that calls a function stores a "
            "result instead."
        )
    return stored


def load(
    plane: Plane, id: str, names: Collection[str], namespace: dict[str, Any], check_trust: Callable[[], None]
) -> Loaded:
    """Return the variables of a finished job: those in `names`, or all of them if `names` is empty.

    Loaded functions use `namespace` as their globals; it is not modified. `check_trust` is called after the
    variables have been read, and raises if they must not be unpickled.
    """
    stored = _read_finished(plane, id)
    ending = stored.ending
    assert ending is not None
    check_trust()
    if ending["format"] not in FORMATS:
        raise UnpackError(
            f"the variables of job {id} were stored by a newer version of lakeshore. "
            f"Upgrade: {install_command(upgrade=True)}"
        )
    envelope = wire.Envelope.from_bytes(plane.envelope(id) or b"", copy=False)
    check_runtime(envelope.name, envelope.fn.get("runtime"), exact=False)
    table = Table(namespace)
    values: dict[str, Any] = {}
    cell = cell_of(envelope)
    if cell is not None:  # under `run`, a job stores only its changes to the inputs
        surroundings.import_all(cell["imports"])
        values = variables_in(inputs_of(plane, envelope, cell, table, is_input))
    applied = apply(ending, stored.parcel(), table, values)
    held = _apply_groups(plane, ending, cell, table, values, applied, names)
    stale = names_holding(applied.stale, values, table)
    missing = applied.missing | dict.fromkeys(stale, "the cell changed a part of it that cannot be pickled")
    changed = {
        *(name for name in applied.assigned if not is_value_name(name)),
        *names_holding([*ending.get("changed", ()), *held], values, table),
    }
    for name in names:
        if name not in values or name in missing:
            known = f"Available variables: {', '.join(sorted(changed)) or 'none'}.{nearest(name, changed)}"
            raise DispatchError(
                f"job {id} has no variable {name!r}: {missing.get(name) or 'the job did not store it'}. "
                f"{known}"
            )
    chosen = {name: values[name] for name in names or sorted(changed) if name not in missing}
    _use_own_classes(table, namespace, chosen)
    return Loaded(chosen, {} if names else missing)


def _apply_groups(
    plane: Plane,
    ending: Ending,
    cell: Cell | None,
    table: Table,
    values: dict[str, Any],
    applied: Applied,
    names: Collection[str],
) -> list[int]:
    """Apply the held groups of a job that `names` may need. Return the numbers of the inputs that it changed."""
    if cell is None or "resident" not in cell or "resided" not in ending:
        return []
    store = capabilities(plane).content_store
    groups = [
        (given["group"], table.objects[given["base_number"]])
        for given in cell["resident"]["groups"]
        if given["group"]["version"] not in ending["resided"]["superseded"]
    ]
    groups += [(group, [table.objects[n] for n in group["base"]]) for group in ending["resided"]["groups"]]
    changed = []
    for group, base in groups:
        is_new = group in ending["resided"]["groups"]
        applied.stale += [table.numbers[id(base[index])] for index in group["unkept"]]
        own = [name for name in group["variables"] if not is_value_name(name)]
        is_wanted = not set(names).isdisjoint(own) if names else is_new
        if store is None or not (is_wanted or group["outdated"]):
            continue
        loaded: dict[str, Any] = {}
        parcel = read_parcel(group["index"], partial(store.load, label=", ".join(own) or "variables"))
        result = apply_group(group, parcel, table_of(base, table), loaded)
        values.update((name, loaded[name]) for name in own if name in loaded)
        applied.missing |= result.missing
        applied.stale += [table.numbers[id(base[n - 1])] for n in result.stale]
        if is_new:
            applied.assigned += [name for name in own if name in loaded]
            changed += [table.numbers[id(base[index])] for index in group["outdated"]]
    return changed


def _use_own_classes(table: Table, namespace: dict[str, Any], chosen: dict[str, Any]) -> None:
    """Make loaded objects instances of the namespace's classes, if those are identical to the job's."""
    own = {}
    for copy in table.objects:
        if not issubclass(type(copy), type) or copy.__name__ in chosen:
            continue
        cls = namespace.get(copy.__name__)
        if issubclass(type(cls), type):
            digest = digest_of(cls, namespace)
            if digest is not None and digest == digest_of(copy, namespace):
                own[id(copy)] = cls
    if not own:
        return
    for obj in table.objects:
        if id(type(obj)) in own:
            with contextlib.suppress(TypeError):  # the layouts differ; it stays an instance of the copy
                object.__setattr__(obj, "__class__", own[id(type(obj))])


def variables(plane: Plane, id: str, names: Collection[str], *, allow_pickled: bool) -> dict[str, Any]:
    """Return the variables of a job for `SyncQueue.variables`."""

    def check_trust() -> None:
        if not (allow_pickled or has_consent(plane, id)):
            raise PickleRefused(
                "the variables were not loaded, because other users can write to this store or control "
                "plane. Variables are stored as pickles, and loading a pickle can run arbitrary code. If "
                "you trust those users, pass allow_pickled=True."
            )

    loaded = load(plane, id, names, vars(sys.modules["__main__"]), check_trust)
    for name, why in loaded.missing.items():
        warn_user(f"the variable {name!r} of job {id} is not available: {why}")
    return loaded.values
