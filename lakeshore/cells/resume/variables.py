"""Pickle the variables and the position of a running cell, and restore them in place."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from lakeshore.cells.clients import credentials
from lakeshore.cells.ending import apply, client_obstacle, variables_in
from lakeshore.cells.parcel import Packer, Parcel, unpack
from lakeshore.cells.pickling import set_order
from lakeshore.cells.pickling.changes import names_holding
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resident.job_variables import Preview
from lakeshore.cells.resume import live
from lakeshore.cells.resume.aspects import Aspect, Rebuild
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.cells.resume.position import ITEMS, ITERATOR, Position
from lakeshore.context import run
from lakeshore.operations.stored import Ending
from lakeshore.wire.parcel_records import UPDATES, Kind, label_of


class Saved(Protocol):
    """The part of `JobVariables` that snapshots need. A submitted call has its own."""

    table: Table

    def preview(self, table: Table, more: Mapping[str, Any]) -> Preview:
        """Pack the variables, and `more` values, with a fork of the table."""
        ...

    def note_replaced(self, numbers: list[int]) -> None:
        """Record which inputs a restored snapshot has replaced with changed copies."""
        ...


def pack(job_variables: Saved, aspects: Sequence[Aspect], position: Position) -> Preview:
    """Pickle the cell's changes so far, its position, and the objects of the aspects.

    Raises
    ------
    Obstacle
        If anything would be missing.
    """
    values = position.values | {name_of(aspect): aspect.objects() for aspect in aspects}
    table = job_variables.table.fork(functools.partial(reduce_with, aspects))
    preview = job_variables.preview(table, values)
    ending = preview.ending
    for name, why in ending["refused"].items():
        if name not in position.dispensable:
            raise refusal(name, why, position)
    if ending["lost"]:
        raise Obstacle(_lost_change(ending["lost"], table))
    for note in ending["notes"]:
        raise Obstacle(note)
    for aspect in aspects:
        aspect.check(table.objects)
    credentials.keep_for_next_attempt(run.invocation_id or "")
    return preview


def reduce_with(aspects: Sequence[Aspect], obj: object) -> Any:
    """Return what the first aspect that knows an object pickles it as, or None."""
    for aspect in aspects:
        rebuild = aspect.reduce(obj)
        if isinstance(rebuild, Rebuild):
            return live.reduction(obj, rebuild)
        if rebuild is not None:
            return rebuild
    return None


def refusal(name: str, why: str, position: Position) -> Obstacle:
    """Return the obstacle for a value that cannot be pickled."""
    return Obstacle(_explained(_subject(name, position), why.replace(name, label_of(name))))


def name_of(aspect: Aspect) -> str:
    """Return the name of an aspect's objects in the parcel, and of its facts in the snapshot."""
    return Kind.CELL.name_for(type(aspect).__name__)


def _subject(name: str, position: Position) -> str:
    if Kind.VARIABLE.includes(name):
        return f"`{name}`"
    return position.subjects.get(name, "the state of the process")


def _explained(subject: str, why: str) -> str:
    if ". " in why:  # an aspect's own obstacle, which gives its fix
        return f"{subject}: {why}"
    fix = "Create it within the loop, and delete it after each use"
    if subject.startswith(ITERATOR):
        fix = "Loop over a list of its items, or over a range of their indexes"
    elif subject.startswith(ITEMS):
        fix = "Loop over a list, and collect only values that can be pickled"
    return f"{subject} cannot be saved: {why}. {fix}"


def _lost_change(numbers: list[int], table: Table) -> str:
    names = names_holding(numbers, variables_in(table.namespace), table)
    subject = f"`{names[0]}`" if names else "one of the notebook's objects"
    why = client_obstacle(table.objects[numbers[0]], table)
    if why is not None:
        return _explained(subject, why)
    return (
        f"{subject} cannot be saved, since the cell has put an object into it that cannot be pickled. Remove "
        "that object after each use"
    )


def restore(
    job_variables: Saved, ending: Ending, parcel: Parcel, note: Callable[[str], None]
) -> dict[str, Any]:
    """Give the cell the variables of a snapshot. Return the other values of its parcel."""
    table = job_variables.table.fork()  # the notebook does not know the objects that the parcel adds
    with live.resuming():
        applied = apply(ending, parcel, table, table.namespace)
    for name, error in applied.errors.items():
        if isinstance(error, CannotResume):
            raise error
        subject = "its changes to the notebook's objects" if name == UPDATES else f"`{label_of(name)}`"
        raise CannotResume(f"{subject} could not be loaded ({type(error).__name__}: {error})")
    if applied.stale:
        raise CannotResume("its changes to the notebook's objects could not be applied")
    job_variables.note_replaced(ending["replaced"])
    if sets := set_order.take_unarranged(variables_in(table.namespace).values()):
        note(_reordering(sets, table))
    return {name: value for name, value in applied.others.items() if Kind.CELL.includes(name)}


def _reordering(sets: list[Any], table: Table) -> str:
    numbers = [table.numbers[key] for key in map(id, sets) if key in table.numbers]
    names = names_holding(numbers, variables_in(table.namespace), table)
    subject = ", ".join(f"`{name}`" for name in names) or "the cell's variables"
    return (
        f"the sets in {subject} may have another order since the cell resumed. Use `sorted` if that matters"
    )


def pack_alone(value: Any, namespace: dict[str, Any]) -> Parcel:
    """Pickle a value that shares nothing with the variables. Raise `Obstacle` if that is not possible."""
    packer = Packer(Table(namespace))
    packer.add("checkpoint", value)
    parcel = packer.pack()
    for why in packer.refused.values():
        raise Obstacle(f"the training's checkpoint cannot be saved: {why}")
    return parcel


def load_alone(parcel: Parcel, namespace: dict[str, Any]) -> Any:
    """Return the value in a result of `pack_alone`, or None if it cannot be loaded."""
    (loaded,) = unpack(parcel, Table(namespace))
    return loaded.value
