"""Put the stored runs into a copy of their notebook.

A run belongs to the cell with its id. Only if the front end or the file has no lasting ids, the cell is found
by its code and its place. A run that may belong to several cells goes into none of them, and is appended.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Hashable, Iterator
from typing import Final, NamedTuple

from lakeshore.kernel.cell_reference import CellReference, are_positions, saved_cells, unique_ids
from lakeshore.kernel.client.transcript import CellRun, Json
from lakeshore.kernel.senders import is_shell

_APPENDED: Final = "lakeshore_run"
"""The metadata by which a second export into the notebook itself recognizes an appended cell."""


class _Place(NamedTuple):
    """The index of a run's cell. Unless it `is_of_cell`, the same code may have been typed into a console."""

    index_in_file: int
    is_of_cell: bool = True


class _File:
    """The cells of a notebook as it is now."""

    def __init__(self, cells: list[Json]) -> None:
        self.cells = saved_cells(cells)
        ids = unique_ids(cells)
        self._by_id = {id: index for index, id in enumerate(ids) if id}
        self._all_ids = [cell.get("id") for cell in cells]
        self._is_numbered = are_positions(ids)
        self._twins: dict[str, list[int]] = defaultdict(list)
        for index, cell in self.cells.items():
            self._twins[cell.code].append(index)

    def twins_of(self, run: CellRun) -> list[int]:
        """Return the indexes of the cells that have the code of a run."""
        return self._twins[run.code]

    def has_code_of(self, run: CellRun, index: int) -> bool:
        """Return whether a cell still has the code that has run."""
        return index in self._twins[run.code]

    def has_dropped(self, run: CellRun) -> bool:
        """Return whether a run without a place is of a deleted cell. That of a page may just be unsaved."""
        reference = run.reference
        return reference is not None and (self._lacks(reference) or not self._twins[run.code])

    def _lacks(self, reference: CellReference) -> bool:
        keeps_ids = not self._is_numbered and any(id in self._by_id for id in reference.nearby_ids)
        return keeps_ids and reference.id is not None and reference.id not in self._all_ids

    def places(self, runs: list[CellRun]) -> Iterator[tuple[CellRun, _Place]]:
        """Yield those runs of one client whose cells are known."""
        keeps_ids = not self._is_numbered and any(run.cell_id in self._by_id for run in runs)
        without_ids = []
        for run in runs:
            index = self._by_id.get(run.cell_id or "")
            is_missing = keeps_ids and not (run.cell_id and run.cell_id in self._all_ids)
            if run.reference is not None:
                if (index := self._find(run.reference, run.code)) is not None:
                    yield run, _Place(index)
            elif index is not None and (keeps_ids or self.has_code_of(run, index)):
                yield run, _Place(index)
            elif not (is_missing or run.is_other_code):
                without_ids.append(run)
        yield from self._by_code(without_ids)

    def _find(self, reference: CellReference, code: str) -> int | None:
        if reference.id in self._by_id and not self._is_numbered:
            return self._by_id[reference.id]
        if self._lacks(reference):
            return None
        twins = self._twins[code]
        for index in twins:
            if reference.follows is not None and self.cells[index].reference.follows == reference.follows:
                return index
        return twins[reference.rank] if len(twins) == reference.n_twins else None

    def _by_code(self, runs: list[CellRun]) -> Iterator[tuple[CellRun, _Place]]:
        if len(runs) > 1 and (indexes := self._only_sequence([run.code for run in runs])):
            yield from zip(runs, map(_Place, indexes), strict=True)
            return
        # For each code, the client's own cells in the order of their first runs.
        ranks: dict[str, dict[Hashable, int]] = defaultdict(dict)
        for run in runs:
            ranks[run.code].setdefault(_cell_of(run), len(ranks[run.code]))
        for run in runs:
            twins = self._twins[run.code]
            is_of_cell = run.cell_id is not None or (is_shell(run.session) and len(runs) > 1)
            if len(twins) == len(ranks[run.code]):
                yield run, _Place(twins[ranks[run.code][_cell_of(run)]], is_of_cell)
            elif len(twins) == 1:
                yield run, _Place(twins[0], is_of_cell)

    def _only_sequence(self, codes: list[str]) -> list[int]:
        """Return the consecutive cells that have these codes, unless there are several such sequences."""
        indexes = list(self.cells)
        present = [cell.code for cell in self.cells.values()]
        spans = (slice(start, start + len(codes)) for start, code in enumerate(present) if code == codes[0])
        found = [indexes[span] for span in spans if present[span] == codes]
        return found[0] if len(found) == 1 else []


def _cell_of(run: CellRun) -> Hashable:
    """Return what the runs of one cell have in common."""
    if run.reference is not None:
        return run.reference.id or (run.code, run.reference.rank)
    return run.cell_id or run


def _places(file: _File, cells: list[Json], runs: list[CellRun]) -> dict[CellRun, _Place]:
    by_client: dict[str, list[CellRun]] = defaultdict(list)
    for run in runs:
        by_client[run.session].append(run)
    places = {run: place for own in by_client.values() for run, place in file.places(own)}
    appended = {cell.get("metadata", {}).get(_APPENDED): index for index, cell in enumerate(cells)}
    return places | {run: _Place(appended[run.id]) for run in runs if run.id in appended}


def fill(notebook: Json, runs: list[CellRun]) -> None:
    """Give the cells of a notebook the output of their latest runs. Code that the file lacks is appended."""
    cells = notebook["cells"]
    file = _File(cells)
    places = _places(file, cells, runs)
    latest: dict[int, CellRun] = {}
    unplaced: dict[Hashable, CellRun] = {}
    for run in runs:
        unplaced.pop(_cell_of(run), None)
        place = places.get(run)
        earlier = None if place is None else latest.get(place.index_in_file)
        if place is not None and (place.is_of_cell or earlier is None or not places[earlier].is_of_cell):
            latest[place.index_in_file] = run
        elif not file.has_dropped(run):
            unplaced[_cell_of(run)] = run

    order = {run: n for n, run in enumerate(runs)}

    def is_superseded(run: CellRun) -> bool:
        """Return whether each cell that a shell's run may belong to has run with it, or after it."""
        rivals = [latest.get(index) for index in file.twins_of(run)]
        return all(each and (each.session == run.session or order[each] > order[run]) for each in rivals)

    others = {run for run in unplaced.values() if run.reference is None or not is_superseded(run)}
    for index, run in latest.items():
        if file.has_code_of(run, index):
            cells[index].update(outputs=run.outputs, execution_count=run.count)
        else:
            others.add(run)
    cells += [_new_cell(run, has_id=notebook["nbformat_minor"] >= 5) for run in runs if run in others]


def _new_cell(run: CellRun, *, has_id: bool) -> Json:
    cell: Json = {"cell_type": "code", "metadata": {_APPENDED: run.id}, "source": run.code}
    if has_id:
        cell["id"] = os.urandom(8).hex()
    return cell | {"outputs": run.outputs, "execution_count": run.count}
