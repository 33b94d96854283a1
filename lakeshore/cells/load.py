"""Load the variables that a cell's job assigned or changed, or those in the snapshot of a call."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Collection, Sequence
from functools import partial
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, NamedTuple

from lakeshore import wire
from lakeshore.base.install import install_command
from lakeshore.base.stored_code import check_python
from lakeshore.base.text import nearest
from lakeshore.base.warning import warn_user
from lakeshore.cells import rebuild
from lakeshore.cells.consent import has_consent
from lakeshore.cells.ending import Applied, apply, variables_in
from lakeshore.cells.parcel import Parcel, unpack
from lakeshore.cells.pickling.changes import names_holding
from lakeshore.cells.pickling.picklers import digest_of
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.request import FORMATS, Cell, cell_of
from lakeshore.cells.resident.group_parcels import apply_group, read_parcel, table_of
from lakeshore.cells.resident.request import is_value_name
from lakeshore.cells.resume import inspection
from lakeshore.cells.resume.calls.inspection import assign_locals, assign_script_variables
from lakeshore.cells.resume.position import StoredFrame
from lakeshore.cells.settings import process_settings
from lakeshore.cells.stored import Stored, parcel_in
from lakeshore.errors import DispatchError, PickleRefused, UnpackError
from lakeshore.functions.transport import check_runtime
from lakeshore.operations.saving import may_have_snapshots
from lakeshore.operations.stored import Ending
from lakeshore.operations.summary import is_resumable_call
from lakeshore.planes.base import capabilities, existing_row
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.space import check_variables
from lakeshore.states import TERMINAL, State
from lakeshore.wire.held_records import HeldGroup
from lakeshore.wire.parcel_records import Kind, Record, records_from_stored


class Loaded(NamedTuple):
    """The variables of a job.

    Attributes
    ----------
    values : dict
        The loaded values, by name.
    missing : dict
        For each variable that is not available, the reason.
    snapshot : str or None
        If the values are those of a snapshot, a phrase that says how old it is.
    notes : list of str
        Sentences about the values that lack a part.
    left_globals : list of str
        The global variables of a call that were not asked for.
    """

    values: dict[str, Any]
    missing: dict[str, str]
    snapshot: str | None
    notes: list[str]
    left_globals: list[str]


class _Source(NamedTuple):
    """The changes of a job. `snapshot` is that of `Loaded`. A snapshot has `frames`."""

    ending: Ending
    parcel: Callable[[], Parcel]
    snapshot: str | None
    frames: Sequence[StoredFrame] = ()
    is_call: bool = False


class _Group(NamedTuple):
    """A held group with copies of its base. It `is_new` if the job has changed it."""

    description: HeldGroup
    base: list[Any]
    is_new: bool

    def numbers(self, indexes: list[int], table: Table) -> list[int]:
        """Return the numbers in the job's table of some objects of the base."""
        return table.numbers_of(self.base[index] for index in indexes)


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
        return {name: value for name, value, error in unpack(parcel, table, is_input=True) if error is None}


def is_input(record: Record) -> bool:
    """Return whether a record is a variable, or contains objects that variables may refer to."""
    return Kind.VARIABLE.includes(record.name) or bool(record.slots)


def _read(plane: Plane, id: str, *, now: bool) -> _Source:
    """Return the final variables of a job, or else its latest snapshot. Raise if it has neither."""
    row = existing_row(plane, id)
    check_variables(row)
    if row["state"] in TERMINAL:
        return _read_finished(plane, row)
    if not now:
        raise DispatchError(
            f"job {id} is still {row['state']}. Its variables are not stored until it finishes. Wait for "
            "the job, or get its latest snapshot with now=True (--now for %lakeshore load)."
        )
    source = _read_snapshot(plane, row)
    if source is not None:
        return source
    row = existing_row(plane, id)
    if row["state"] in TERMINAL:  # a job deletes its snapshot when it succeeds
        return _read_finished(plane, row)
    why = inspection.why_none(plane, row, cell_of(_envelope(plane, id)))
    raise DispatchError(f"job {id} ({row['state']}) has no snapshot: {why}.")


def _envelope(plane: Plane, id: str) -> wire.Envelope:
    return wire.Envelope.from_bytes(plane.envelope(id) or b"", copy=False)


def _read_finished(plane: Plane, row: JobRow) -> _Source:
    id, has_succeeded = row["id"], row["state"] == State.SUCCEEDED
    stored = Stored(plane, id)
    # Only the snapshot of a call has its local variables.
    is_call = not has_succeeded and is_resumable_call(plane, id) and "keep" not in _envelope(plane, id).cfg
    if is_call:
        stored.read()
    else:
        stored.read_all(row)  # a cancelled cell may still be storing its variables
    if (is_call or not (has_succeeded or stored.is_complete)) and (source := _read_snapshot(plane, row)):
        return source
    if stored.is_complete:
        assert stored.ending is not None
        return _Source(stored.ending, stored.parcel, snapshot=None)
    why = (
        ". A cell stores them when it ends or takes a snapshot, and a call stores only the notebook's "
        f"variables that it has changed. `%lakeshore result {id}` gives what it has returned."
    )
    if is_call:
        why = (
            ", because it ended without a snapshot. If the job has raised an exception, "
            f"`%lakeshore debug {id}` shows its variables."
        )
    raise DispatchError(f"job {id} ({row['state']}) has no stored variables{why}")


def _read_snapshot(plane: Plane, row: JobRow) -> _Source | None:
    is_call = is_resumable_call(plane, row["id"])
    found = inspection.download(plane, row["id"]) if is_call or may_have_snapshots(row) else None
    if found is None:
        return None
    head, parcel = found
    described = head.describe(row, with_age=True)
    return _Source(head.ending, lambda: parcel, described, head.state["frames"], is_call)


def load(
    plane: Plane,
    id: str,
    names: Collection[str],
    namespace: dict[str, Any],
    check_trust: Callable[[], None],
    *,
    now: bool,
) -> Loaded:
    """Return the variables of a job: those in `names`, or all of them if `names` is empty.

    A job that was killed has those of its latest snapshot. So has an unfinished job, if `now` is true.
    A call has its local variables, and its copies of globals only if they are among the `names`.

    Loaded functions use `namespace` as their globals; it is not modified. `check_trust` is called after the
    variables have been read, and raises if they must not be unpickled.
    """
    source = _read(plane, id, now=now)
    ending = source.ending
    check_trust()
    if ending["format"] not in FORMATS:
        raise UnpackError(
            f"the variables of job {id} were stored by a newer version of lakeshore. "
            f"Upgrade: {install_command(upgrade=True)}"
        )
    envelope = _envelope(plane, id)
    check_python(f"the variables of job {id}", envelope.fn.get("runtime"))
    check_runtime(envelope.name, envelope.fn.get("runtime"), exact=False)
    table = Table(namespace)
    values: dict[str, Any] = {}
    cell = cell_of(envelope)
    if cell is not None:  # under `run`, a job stores only its changes to the inputs
        process_settings.import_all(cell["imports"])
        values = variables_in(inputs_of(plane, envelope, cell, table, is_input))
    with rebuild.keeping_modules():
        applied = apply(ending, source.parcel(), table, values)
    if not source.is_call:
        assign_script_variables(list(source.frames), applied, values)
    else:
        assign_locals(list(source.frames), applied, values)
        of_cell = envelope.cfg.get("keep", {}).get("assigned", ())
        wanted = dict.fromkeys([*names, *of_cell])
        applied.assigned += [name for name in wanted if name in values and name not in applied.assigned]
    inspection.drop_live(applied, values)
    updated = list(ending.get("changed", ()))
    objects = list(table.objects)
    for group in _groups_of(ending, cell, table):
        description = group.description
        is_wanted = not description["variables"].keys().isdisjoint(names) if names else group.is_new
        if is_wanted or description["outdated"]:
            objects += _apply_group(plane, group, table, values, applied).objects
        applied.stale += group.numbers(description["unkept"], table)
        if group.is_new:
            updated += group.numbers(description["outdated"], table)
    stale = names_holding(applied.stale, values, table)
    missing = applied.missing | dict.fromkeys(stale, "the cell changed a part of it that was not stored")
    changed = {
        *(name for name in applied.assigned if not is_value_name(name)),
        *names_holding(updated, values, table),
    }
    for name in names:
        if name not in values or name in missing:
            known = f"Available variables: {', '.join(sorted(changed)) or 'none'}.{nearest(name, changed)}"
            raise DispatchError(
                f"job {id} has no variable {name!r}: {missing.get(name) or 'the job did not store it'}. "
                f"{known}"
            )
    chosen = {name: values[name] for name in names or sorted(changed) if name not in missing}
    _use_own_classes(objects, namespace, chosen)
    notes = [] if source.snapshot is None else inspection.incomplete_notes(chosen, namespace)
    left = [] if names or not source.is_call else _globals_among(values, chosen)
    return Loaded(chosen, {} if names else missing, source.snapshot, notes, left)


def _globals_among(values: dict[str, Any], local: Collection[str]) -> list[str]:
    """Return the globals of a call that hold data."""
    code = (type, FunctionType, BuiltinFunctionType, ModuleType)
    data = (name for name, value in variables_in(values).items() if not issubclass(type(value), code))
    return sorted(name for name in data if name not in local)


def _groups_of(ending: Ending, cell: Cell | None, table: Table) -> list[_Group]:
    """Return the held groups that were current when a job had finished."""
    if cell is None or "resident" not in cell or "resided" not in ending:
        return []
    resided = ending["resided"]
    unchanged = [
        _Group(given["group"], table.objects[given["base_number"]], is_new=False)
        for given in cell["resident"]["groups"]
        if given["group"]["version"] not in resided["superseded"]
    ]
    new = [
        _Group(group, [table.objects[n] for n in group["base"]], is_new=True) for group in resided["groups"]
    ]
    return unchanged + new


def _apply_group(
    plane: Plane, group: _Group, table: Table, values: dict[str, Any], applied: Applied
) -> Table:
    """Add the variables of a held group to `values`, and its outcome to `applied`. Return its table."""
    store = capabilities(plane).content_store
    description = group.description
    of_group = table_of(group.base, table)
    if store is None:  # then nothing of it was stored
        return of_group
    names = [name for name in description["variables"] if not is_value_name(name)]
    parcel = read_parcel(description["index"], partial(store.load, label=", ".join(names) or "variables"))
    loaded: dict[str, Any] = {}
    with rebuild.keeping_modules():
        result = apply_group(description, parcel, of_group, loaded)
    values.update((name, loaded[name]) for name in names if name in loaded)
    applied.missing |= result.missing
    applied.stale += group.numbers([number - 1 for number in result.stale], table)
    if group.is_new:
        applied.assigned += [name for name in names if name in loaded]
    return of_group


def _use_own_classes(objects: list[Any], namespace: dict[str, Any], chosen: dict[str, Any]) -> None:
    """Make loaded objects instances of the namespace's classes, if those are identical to the job's."""
    own = {}
    for copy in objects:
        if not issubclass(type(copy), type) or copy.__name__ in chosen:
            continue
        cls = namespace.get(copy.__name__)
        if issubclass(type(cls), type):
            digest = digest_of(cls, namespace)
            if digest is not None and digest == digest_of(copy, namespace):
                own[id(copy)] = cls
    if not own:
        return
    for obj in objects:
        if id(type(obj)) in own:
            with contextlib.suppress(TypeError):  # the layouts differ; it stays an instance of the copy
                object.__setattr__(obj, "__class__", own[id(type(obj))])


def variables(
    plane: Plane, id: str, names: Collection[str], *, now: bool, allow_pickled: bool
) -> dict[str, Any]:
    """Return the variables of a job for `SyncQueue.variables`."""

    def check_trust() -> None:
        if not (allow_pickled or has_consent(plane, id)):
            raise PickleRefused(
                "the variables were not loaded, because other users can write to this store or control "
                "plane. Variables are stored as pickles, and loading a pickle can run arbitrary code. If "
                "you trust those users, pass allow_pickled=True."
            )

    loaded = load(plane, id, names, vars(sys.modules["__main__"]), check_trust, now=now)
    for name, why in loaded.missing.items():
        warn_user(f"the variable {name!r} of job {id} is not available: {why}")
    for note in loaded.notes:
        warn_user(f"job {id}: {note}")
    return loaded.values
