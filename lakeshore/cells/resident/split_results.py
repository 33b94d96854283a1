"""Decide which of a cell's results return to the notebook at once, and which form held groups.

Each variable is a *result*, and so are the updates of each input. Results return, the smallest first, until
their total size reaches a limit. All others are held, and so is whatever shares much memory with a large
result, such as one layer of a model. Held results that share any object or memory form one group.

A variable with very many small containers counts as large, since returning it takes time for each of them.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from lakeshore.analysis.search import DEFINITIONS
from lakeshore.base.graphs import reached_from
from lakeshore.cells import arrays
from lakeshore.cells.bulks.columns import ids_of
from lakeshore.cells.parcel import Packer
from lakeshore.cells.pickling.changes import NoHash, try_to_read
from lakeshore.cells.pickling.links import links_of
from lakeshore.cells.pickling.picklers import Probe
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.reachable import referents
from lakeshore.cells.resident.live_groups import Footprint, Surveyor
from lakeshore.cells.resident.mirror import MOST_OBJECTS
from lakeshore.cells.updates import (
    MANY_UPDATES,
    Update,
    in_columns,
    set_items,
    set_state,
    set_vars,
    target_of,
)
from lakeshore.wire.parcel_records import UPDATES

NOT_KEPT: Final = "--keep excluded it"
_SHARED_FRACTION: Final = 32
"""A result is held with a large one if they share more than the limit divided by this number."""
_BYTES_PER_PART: Final = 640
"""What each container within a bulk counts for. About `MOST_OBJECTS` of them reach the default limit."""
_BATCHED: Final = (dict.update, set_items, set_vars)
_MOST_BYTES_PER_BATCHED: Final = 4096

Keep = Collection[str] | int | None


@dataclass(slots=True, eq=False)
class Piece:
    """A variable's value, an update, or an input that can no longer be pickled.

    Attributes
    ----------
    name : str or None
        The variable, if it is one.
    footprint : Footprint
        Its objects, apart from the job's inputs.
    why_not_stored : str or None
        The reason, if it will exist only in this process.
    memory : dict
        The size of each new block of memory that it has a view of, by the `id` of an array of that block.
    depends_on : set of int
        The `id` of each block that it has only a part of, and of each owner that it has a link to. If that
        is held, the piece must not return, since it would become a copy.
    probe : Probe or None
        The probe that has read it, until it is packed.
    """

    name: str | None
    value: Any
    footprint: Footprint
    size_bytes: int = 0
    why_not_stored: str | None = None
    is_update: bool = False
    memory: dict[int, int] = field(default_factory=dict)
    depends_on: set[int] = field(default_factory=set)
    probe: Probe | None = None

    @property
    def n_parts(self) -> int:
        """The number of containers and instances within the bulks of a variable."""
        if self.probe is None:
            return 0
        return sum(len(bulk.parts) + bulk.n_private for bulk in self.probe.bulks.values())

    def release(self) -> None:
        """Forget what was read, which may have large temporary objects."""
        self.footprint = Footprint()
        self.probe = None

    @property
    def target(self) -> Any:
        """The input that the piece is about, or None for a variable."""
        if self.name is not None:
            return None
        return target_of(self.value) if self.is_update else self.value


@dataclass(slots=True)
class _Result:
    """Pieces that are returned or held together, and the variable that the user knows them by."""

    name: str | None
    pieces: list[Piece]

    @property
    def size_bytes(self) -> int:
        memory = self.memory()
        return max(sum(piece.size_bytes for piece in self.pieces), sum(memory.values()))

    @property
    def weight_bytes(self) -> int:
        """The size that counts toward the limit."""
        n_parts = sum(piece.n_parts for piece in self.pieces)
        return max(self.size_bytes, n_parts * _BYTES_PER_PART if n_parts > MOST_OBJECTS else 0)

    def memory(self) -> dict[int, int]:
        return {key: size for piece in self.pieces for key, size in piece.memory.items()}


class Pieces:
    """Collects the pieces of a cell's outcome.

    Attributes
    ----------
    all : list of Piece
        The pieces so far.
    batch : Piece or None
        The one among them that stands for the updates of many small containers. It always returns.
    """

    def __init__(self, table: Table) -> None:
        self.all: list[Piece] = []
        self.surveyor = Surveyor(table.namespace)
        self.batch: Piece | None = None
        self._table = table.for_one_pass()
        self._slicing = table.for_one_pass(sliced={})

    def add_variables(self, values: Mapping[str, Any]) -> None:
        """Add variables."""
        packer = Packer(self._slicing, hasher=NoHash)
        for name, value in values.items():
            probe = packer.add(name, value)
            if probe is None:
                footprint = self.surveyor.references([value], self._table.numbers)
                self.all.append(Piece(name, value, footprint, why_not_stored=packer.refused[name]))
            else:
                self.all.append(Piece(name, value, self.surveyor.of_probe(probe), probe.size, probe=probe))

    def add_changes(self, updates: list[Update], lost: Iterable[Any], keep: Keep) -> None:
        """Add the updates of inputs, and the inputs that can no longer be pickled."""
        anchors = self._table.anchors()
        lost = list(lost)
        if keep is None:
            updates = self._add_batch(updates, anchors)
        for update in map(_complete, updates):
            reader = Probe(self._table, anchors, hasher=NoHash())
            if try_to_read(reader, update):
                self.all.append(
                    Piece(None, update, self.surveyor.of_probe(reader), reader.size, is_update=True)
                )
            else:
                lost.append(target_of(update))
        for obj in lost:
            footprint = self.surveyor.references(referents(obj), self._table.numbers)
            self.all.append(Piece(None, obj, footprint, why_not_stored="it can no longer be pickled"))

    def _add_batch(self, updates: list[Update], anchors: arrays.Anchors) -> list[Update]:
        """Make the `batch`, if that is worthwhile. Return the other updates."""
        plain = [update for update in updates if self._is_batched(update)]
        if len(plain) < MANY_UPDATES:
            return updates
        reader = Probe(self._table, anchors, len(plain) * _MOST_BYTES_PER_BATCHED, NoHash())
        if not try_to_read(reader, in_columns(plain)):
            return updates
        # A view may have to be held with the array that it is of.
        if any(array.base is not None for array in reader.arrays):
            return updates
        others = [update for update in updates if not self._is_batched(update)]
        self.batch = Piece(None, plain, self.surveyor.of_probe(reader), probe=None if others else reader)
        self.all.append(self.batch)
        return others

    def _is_batched(self, update: Update) -> bool:
        if update[0] is set_state:
            return type(target_of(update)) in self._table.slotted
        return update[0] in _BATCHED

    @property
    def weight_bytes(self) -> int:
        """The total size that counts toward the limit."""
        return _Result(None, self.all).weight_bytes

    def add_if_large(self, name: str, value: object, least_bytes: int) -> None:
        """Add a variable if it can be pickled, and if its pickle has at least this size."""
        probe = Packer(self._slicing, hasher=NoHash).add(name, value)
        if probe is not None and probe.size >= least_bytes:
            self.all.append(Piece(name, value, self.surveyor.of_probe(probe), probe.size, probe=probe))


def _complete(update: Update) -> Update:
    """Return an update that refers to all parts of its target, as that of a held group must."""
    target = target_of(update)
    return (set_items, target, dict(target)) if update[0] is dict.update else update


@dataclass(slots=True)
class ResultSplit:
    """The pieces that return to the notebook, and the pieces of each held group."""

    returned: list[Piece]
    groups: list[list[Piece]]

    def returned_updates(self, updates: list[Update]) -> list[Update]:
        """Return the updates whose targets no group has."""
        held = {id(piece.target) for group in self.groups for piece in group}
        keys = ids_of(map(target_of, updates))
        return [update for update, key in zip(updates, keys, strict=True) if key not in held]

    def returned_probes(self, names: Collection[str]) -> dict[str, Probe]:
        """Return `Outcome.probes` for these variables. What returns may be updated, so it has no slices."""
        return {
            piece.name or UPDATES: piece.probe
            for piece in self.returned
            if piece.name is None or piece.name in names
            if piece.probe is not None and not any(bulk.slices for bulk in piece.probe.bulks.values())
        }


def divide(
    pieces: Pieces, table: Table, inputs: Mapping[str, Any], large_bytes: int, keep: Keep
) -> ResultSplit:
    """Divide the pieces of a cell whose other variables are `inputs`."""
    _find_memory(pieces.all, table)
    results = _results(pieces, table, inputs, large_bytes if keep is None else 0)
    results.sort(key=lambda result: result.size_bytes)
    if keep is not None:
        results = _kept(results, keep)
    large = [result for result in results if result.weight_bytes >= large_bytes]
    of_held = {key for result in large for key in result.memory()}

    batch = set() if pieces.batch is None else {pieces.batch}
    candidates = results
    while True:
        returned = batch | _fitting(candidates, of_held, large_bytes)
        # A view that returned without the held array that it is of would be a copy.
        viewed = _only_viewed(pieces.all, returned)
        dependent = _depending_on_held(pieces.all, returned) - batch
        if viewed <= of_held and not dependent:
            break
        of_held |= viewed
        candidates = [result for result in candidates if dependent.isdisjoint(result.pieces)]
    held = [piece for piece in pieces.all if piece not in returned]
    in_order = [piece for piece in pieces.all if piece in returned]
    return ResultSplit(in_order, _groups(held, in_order, results, table))


def _fitting(results: list[_Result], of_held: set[int], large_bytes: int) -> set[Piece]:
    """Return the pieces of the first results that fit the limit, and that have little memory `of_held`."""
    returned: set[Piece] = set()
    room = large_bytes
    for result in results:
        shared = sum(size for key, size in result.memory().items() if key in of_held)
        new = _Result(result.name, [piece for piece in result.pieces if piece not in returned])
        if new.weight_bytes < room and shared * _SHARED_FRACTION < large_bytes:
            room -= new.weight_bytes
            returned.update(new.pieces)
    return returned


def _only_viewed(pieces: list[Piece], returned: set[Piece]) -> set[int]:
    """Return the blocks of memory of held pieces, of which the returned pieces have only views."""
    of_held = {key for piece in pieces if piece not in returned for key in piece.memory}
    viewed = {key for piece in returned for key in piece.memory}
    whole = {id(array) for piece in returned for array in piece.footprint.arrays}
    return (of_held & viewed) - whole


def _depending_on_held(pieces: list[Piece], returned: set[Piece]) -> set[Piece]:
    """Return the returned pieces that depend on something which only held pieces have."""
    needed = {key for piece in returned for key in piece.depends_on}
    if not needed:
        return set()
    absent: set[int] = set()
    for piece in pieces:
        if piece not in returned and piece.why_not_stored is None:
            absent |= needed & piece.memory.keys() | needed & piece.footprint.objects.keys()
    for piece in returned:
        absent -= (piece.memory.keys() - piece.depends_on) | (absent & piece.footprint.objects.keys())
    return {piece for piece in returned if not absent.isdisjoint(piece.depends_on)}


def _find_memory(pieces: list[Piece], table: Table) -> None:
    """Fill in `memory` and `depends_on`. A small view of a large new array is as large as that array."""
    known = table.anchors()
    anchors = known.extended(array for piece in pieces for array in piece.footprint.arrays)
    for piece in pieces:
        whole = set()
        for array in piece.footprint.arrays:
            if known.around(array) is None and arrays.original_of(array, known) is None:
                anchor = anchors.around(array)
                block = array if anchor is None else anchor
                piece.memory[id(block)] = block.nbytes
                if array.nbytes >= block.nbytes:
                    whole.add(id(block))
        owners = {id(link.owner) for link in links_of(piece.footprint.objects.values())}
        piece.depends_on = (piece.memory.keys() - whole) | (owners - table.numbers.keys())


def _results(pieces: Pieces, table: Table, inputs: Mapping[str, Any], large_bytes: int) -> list[_Result]:
    """Return the results that can be stored."""
    storable = [piece for piece in pieces.all if piece.why_not_stored is None]
    results = [_Result(piece.name, [piece]) for piece in storable if piece.name is not None]
    updates = {id(piece.target): piece for piece in storable if piece.is_update}
    if not updates:
        return results
    unowned = dict(updates)
    if _Result(None, list(updates.values())).size_bytes * _SHARED_FRACTION >= large_bytes:
        anchors = table.anchors()
        values = {**inputs, **{piece.name: piece.value for piece in storable if piece.name is not None}}
        for name, value in values.items():
            footprint = pieces.surveyor.footprint(value)
            keys = {*footprint.objects, *(id(anchors.around(array)) for array in footprint.arrays)}
            owned = [piece for key, piece in updates.items() if key in keys]
            if owned:
                results.append(_Result(name, owned))
            for piece in owned:
                unowned.pop(id(piece.target), None)
    if unowned:
        results.append(_Result(None, list(unowned.values())))
    return results


def _kept(results: list[_Result], keep: Collection[str] | int) -> list[_Result]:
    """Return those of the ordered results that ``--keep`` allows, and mark the pieces of the others."""
    room = keep if isinstance(keep, int) else math.inf
    kept = []
    for result in results:
        is_definition = all(issubclass(type(piece.value), DEFINITIONS) for piece in result.pieces)
        is_named = isinstance(keep, int) or result.name in keep
        if is_definition or (is_named and result.size_bytes <= room):
            kept.append(result)
            room -= result.size_bytes
    allowed = {piece for result in kept for piece in result.pieces}
    for result in results:
        for piece in result.pieces:
            if piece not in allowed:
                piece.why_not_stored = NOT_KEPT
    return kept


def _groups(
    held: list[Piece], returned: list[Piece], results: list[_Result], table: Table
) -> list[list[Piece]]:
    """Group the held pieces that share an object, memory or a result."""
    if not held:
        return []
    # What the notebook has becomes the base of each group that refers to it, and does not join groups.
    in_notebook: set[Hashable] = set(table.numbers)
    for piece in returned:
        in_notebook.update(_keys(piece))
    in_notebook -= _only_viewed([*held, *returned], set(returned))
    keys = {piece: set(_keys(piece)) - in_notebook for piece in held}
    for result in results:
        for piece in result.pieces:
            if piece in keys:
                keys[piece].add(("result", result.name))

    # A piece may have millions of keys, so it is only linked to the first piece that has each.
    first_with: dict[Hashable, Piece] = {}
    links: dict[Piece, set[Piece]] = {}
    for piece in held:
        links[piece] = {first_with.setdefault(key, piece) for key in keys[piece]} - {piece}
        for earlier in links[piece]:
            links[earlier].add(piece)
    leaders: dict[Piece, Piece] = {}
    groups: dict[Piece, list[Piece]] = {}
    for piece in held:
        if piece not in leaders:
            leaders |= dict.fromkeys(reached_from([piece], links.get), piece)
        groups.setdefault(leaders[piece], []).append(piece)
    return list(groups.values())


def _keys(piece: Piece) -> Iterable[Hashable]:
    """Return what identifies the objects and the memory of a piece."""
    footprint = piece.footprint
    objects = (key for key, obj in footprint.objects.items() if not _is_temporary(obj))
    return [*objects, *piece.memory, *piece.depends_on, *footprint.storages]


def _is_temporary(obj: Any) -> bool:
    return arrays.is_array(obj) and type(obj.base) is arrays.Span
