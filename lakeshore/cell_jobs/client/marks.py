"""Marks of variables, which show whether the notebook has changed them while a job ran in the background."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.client.unloaded import Mark, is_same_cell
from lakeshore.cell_jobs.held.download import held_digest_of
from lakeshore.cell_jobs.held.placeholder import Placeholder, claim_of
from lakeshore.cell_jobs.held.variables import HeldVariables
from lakeshore.cell_jobs.reuse.kernel_jobs import CellKey
from lakeshore.cells.ending import variables_in
from lakeshore.cells.pickling.hashers import fast_digest
from lakeshore.cells.pickling.input_digests import input_digest


def mark_of(held_variables: HeldVariables, name: str) -> Mark:
    """Return the digest of a variable as a cell's identity has it, or else the `id` of its value."""
    namespace = held_variables.shell.user_ns
    value = namespace[name]
    if type(value) is Placeholder:
        return held_digest_of(held_variables, claim_of(value))
    return input_digest(value, namespace) or id(value)


def marks_at_start(
    held_variables: HeldVariables, changeable: Collection[str], known: Mapping[str, bytes]
) -> dict[str, Mark]:
    """Return a mark for each variable. Only `changeable` ones without a `known` digest are read."""
    marks: dict[str, Mark] = {}
    for name, value in variables_in(held_variables.shell.user_ns).items():
        if name in known:
            marks[name] = known[name]
        elif name in changeable:
            marks[name] = mark_of(held_variables, name)
        else:  # a function of the cell may still assign it
            marks[name] = id(value)
    return marks


def edited_among(
    held_variables: HeldVariables, job: str, cell: CellKey, names: Iterable[str], given: Mapping[str, bytes]
) -> set[str]:
    """Return the variables whose values would be lost if they got those of a job of this `cell`.

    Nothing is lost of a value that is unchanged since the cell ran, or has the digest of what the job was
    `given`. The same holds for the unchanged results of another job of the cell, which are an alternative.
    """
    namespace = held_variables.shell.user_ns
    unloaded = session_of(held_variables.shell).unloaded
    at_start = unloaded.marks.get(job, {})
    alternatives = {
        name: each.mark for name, each in unloaded.loaded.items() if is_same_cell(each.cell, cell)
    }
    edited = set()
    for name in namespace.keys() & set(names):
        known = {at_start.get(name), given.get(name), alternatives.get(name)}
        if id(namespace[name]) not in known and not has_mark(held_variables, name, known):
            edited.add(name)
    return edited


def has_mark(held_variables: HeldVariables, name: str, marks: Collection[Mark | None]) -> bool:
    """Return whether a variable has one of these marks, or had it before it was merely fetched."""
    namespace = held_variables.shell.user_ns
    if name not in namespace:
        return False
    fetched = held_variables.fetched.get(name)
    if fetched is not None and fetched.held in marks and type(namespace[name]) is not Placeholder:
        return fetched.digest == fast_digest(namespace[name], namespace)
    return mark_of(held_variables, name) in marks
