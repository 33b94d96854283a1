"""Pack and describe the held groups that a cell leaves."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Iterable
from typing import Any

from lakeshore.analysis import bytecode, dynamic
from lakeshore.base.file_names import is_usable_path
from lakeshore.cells import updates
from lakeshore.cells.bulks.slices import Known
from lakeshore.cells.descriptions import descriptions
from lakeshore.cells.ending import variables_in
from lakeshore.cells.pickling.changes import names_holding
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.reachable import referents
from lakeshore.cells.resident.group_parcels import split_off
from lakeshore.cells.resident.live_groups import (
    Footprint,
    LiveGroup,
    Surveyor,
    layout_of,
    pack_group,
    storage_of,
    tensors_among,
)
from lakeshore.cells.resident.mirror import MOST_OBJECTS
from lakeshore.cells.resident.split_results import Piece
from lakeshore.wire.content import Split
from lakeshore.wire.held_records import HeldCode, HeldGroup, HeldVariable
from lakeshore.wire.parcel_records import UPDATES


class GroupMaker:
    """Makes the groups of one job, after the objects that return to the notebook were added to its `table`.

    Parameters
    ----------
    count : int
        The number of the job's cell.
    earlier : list
        The groups that the new ones replace.
    split : Split
        Collects the content to store.

    Attributes
    ----------
    left_behind : set of str
        See `Packer.left_behind`.
    """

    def __init__(
        self, table: Table, job: str, count: int, earlier: list[tuple[HeldGroup, LiveGroup]], split: Split
    ) -> None:
        self._table = table
        self._job = job
        self._count = count
        self._earlier = earlier
        self._split = split
        self._surveyor = Surveyor(table.namespace)
        self._n_made = 0
        self.left_behind: set[str] = set()

    def make(self, pieces: list[Piece]) -> tuple[HeldGroup, LiveGroup]:
        """Return the description of a group, and what the process keeps of it."""
        sliced = _slices_for(pieces)
        group = self._outline(pieces)
        base = [self._table.objects[n] for n in group["base"]]
        stored = [piece for piece in pieces if piece.why_not_stored is None]
        stored_values = {piece.name: piece.value for piece in stored if piece.name is not None}
        stored_updates = [piece.value for piece in stored if piece.is_update]
        packed = pack_group(base, stored_values, stored_updates, self._table, sliced)
        if packed.table.sliced is not None:
            group["is_sliced"] = True
        for piece in stored:  # pickling may fail although the probe has succeeded
            piece.why_not_stored = packed.refused.get(piece.name or UPDATES)
        self.left_behind.update(packed.left_behind)

        values = {}
        for piece in pieces:
            if piece.name is not None:
                values[piece.name] = piece.value
                group["variables"][piece.name] = self._variable(piece.name, piece)
        _add_changes(group, pieces, base)
        group["changed_names"] = self._names_holding(pieces)
        group["size_bytes"] = packed.parcel.size
        if packed.parcel.records:
            group["index"], group["contents"] = split_off(packed.parcel, self._split)
        return group, LiveGroup(group, base, values, packed.table, layout_of(packed.parcel))

    def _outline(self, pieces: list[Piece]) -> HeldGroup:
        """Return the parts of a group's description that depend on the objects in it."""
        footprints = [self._footprint(piece) for piece in pieces]
        for piece, footprint in zip(pieces, footprints, strict=True):
            piece.release()
            if piece.why_not_stored is not None:
                _flush_files(footprint)
        tensors = [tensor for footprint in footprints for tensor in footprint.tensors()]
        self._n_made += 1
        return HeldGroup(
            version=f"{self._job}.{self._n_made}",
            cell=self._count,
            variables={},
            base=self._base_numbers(pieces, footprints),
            outdated=[],
            rebuilt=[],
            unkept=[],
            lost=[],
            changed_names=[],
            index=None,
            contents=[],
            size_bytes=0,
            code=code_of(footprints),
            has_graph=any(tensor.grad_fn is not None for tensor in tensors),
            has_leaves=any(tensor.requires_grad and tensor.is_leaf for tensor in tensors),
            counts_by_content=True,
        )

    def _footprint(self, piece: Piece) -> Footprint:
        """Return the footprint of a piece up to the objects that the notebook has."""
        numbers = self._table.numbers
        if piece.why_not_stored is not None:
            values = [piece.value] if piece.target is None else referents(piece.target)
            return self._surveyor.references(values, numbers)
        if numbers.keys().isdisjoint(piece.footprint.objects):  # none of its objects has returned
            return piece.footprint
        sliced = None if piece.probe is None else piece.probe.table.sliced
        return self._surveyor.boundary(piece.value, self._table.for_one_pass(sliced))

    def _base_numbers(self, pieces: list[Piece], footprints: list[Footprint]) -> list[int]:
        table = self._table
        anchors = table.anchors()
        keys = {id(piece.target) for piece in pieces}
        storages = set()
        for piece, footprint in zip(pieces, footprints, strict=True):
            keys.update(footprint.objects)
            keys.update(id(table.objects[n]) for n in footprint.numbered)
            keys.update(id(anchors.around(array)) for array in footprint.arrays)
            if piece.why_not_stored is not None:
                storages |= footprint.storages
        if storages:  # an object that is not stored may have a view of one of the notebook's tensors
            keys.update(
                id(tensor) for tensor in tensors_among(table.objects) if storage_of(tensor) in storages
            )
        return sorted({table.numbers[key] for key in keys if key in table.numbers} - {0})

    def _names_holding(self, pieces: list[Piece]) -> list[str]:
        """Return the variables that have an input whose change is not stored."""
        unstored = [piece for piece in pieces if piece.name is None and piece.why_not_stored is not None]
        numbers = self._table.numbers_of(piece.target for piece in unstored)
        return names_holding(numbers, variables_in(self._table.namespace), self._table)

    def _variable(self, name: str, piece: Piece) -> HeldVariable:
        cell = self._count
        for group, live in self._earlier:
            if live.had(name, piece.value):
                cell = group["variables"][name]["cell"]
        description = descriptions({name: piece.value}, [name])[name]
        return HeldVariable(description=description, cell=cell, why_not_stored=piece.why_not_stored)


def _slices_for(pieces: list[Piece]) -> Known | None:
    """Return the slices that the probes of a group have made, or None if it must know all its objects.

    It must if the kernel will mirror them after fetching the group.
    """
    probes = [piece.probe for piece in pieces if piece.probe is not None and piece.why_not_stored is None]
    if len(probes) < len(pieces) or all(piece.n_parts <= MOST_OBJECTS for piece in pieces):
        return None
    return probes[0].table.sliced


def _flush_files(footprint: Footprint) -> None:
    """Flush the files that stay open, because the notebook may read them and the process may be killed."""
    for obj in footprint.objects.values():
        if issubclass(type(obj), io.IOBase):
            with contextlib.suppress(Exception):  # it is closed, or of a user's class
                obj.flush()


def _add_changes(group: HeldGroup, pieces: list[Piece], base: list[Any]) -> None:
    """Record which objects of a group's base have changed."""
    indexes = {id(obj): index for index, obj in enumerate(base)}
    for piece in pieces:
        if piece.name is not None:
            continue
        index = indexes[id(piece.target)]
        if not piece.is_update:
            group["lost"].append(index)
            continue
        if piece.why_not_stored is None:
            group["outdated"].append(index)
        else:
            group["unkept"].append(index)
        if piece.value[0] is updates.take_over:
            group["rebuilt"].append(index)


def code_of(footprints: Iterable[Footprint]) -> HeldCode:
    """Return what the code in some values needs."""
    reads: set[str] = set()
    texts: set[str] = set()
    own_modules: set[str] = set()
    used: set[str] = set()
    reads_any = False
    for footprint in footprints:
        own_modules |= footprint.own_modules
        used |= footprint.used
        for code in footprint.codes:
            reads |= bytecode.globals_read(code)
            texts |= bytecode.string_constants(code)
            reads_any |= dynamic.reads_any_global(code)
    return HeldCode(
        reads=sorted(reads),
        texts=sorted(text for text in texts if is_usable_path(text)),
        reads_any=reads_any,
        own_modules=sorted(own_modules),
        used=sorted(filter(None, used)),
    )
