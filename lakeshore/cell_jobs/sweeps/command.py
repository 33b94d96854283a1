"""Submit a job for each combination of a grid that has none yet, and show the sweep's table."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import math
import shlex
import sys
from collections.abc import Collection, Iterable, Iterator
from typing import Any, Protocol

from IPython.core.error import UsageError

from lakeshore import wire
from lakeshore.analysis.parsing import parse_source
from lakeshore.analysis.top_values import name_of
from lakeshore.cell_jobs.client import background
from lakeshore.cell_jobs.client.apply_result import held_variables_of, restore_inputs
from lakeshore.cell_jobs.client.inputs import Inputs
from lakeshore.cell_jobs.client.questions import ask_to_reuse, doubts
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.client.submission import Prepared, Submitter, waits_for_all
from lakeshore.cell_jobs.returned.kept_files import own_files
from lakeshore.cell_jobs.reuse.cell_identity import point_tag
from lakeshore.cell_jobs.reuse.earlier_cells import MOST_JOBS, Earlier, closest
from lakeshore.cell_jobs.reuse.kernel_jobs import CellKey
from lakeshore.cell_jobs.sweeps.axes import JOB_LIMIT, MOST_POINTS, Grid, Point
from lakeshore.cell_jobs.sweeps.loading import Swept
from lakeshore.cells import generators
from lakeshore.cells.parameters import parameters_of
from lakeshore.cells.pickling.table import without_collections
from lakeshore.cells.settings import process_settings
from lakeshore.notebook.interrupts import uninterrupted
from lakeshore.notebook.notes import listed
from lakeshore.operations import summary
from lakeshore.operations.members import Members
from lakeshore.operations.ownership import own_jobs
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.shipping.own_folders.intentions import only_inserts, with_functions
from lakeshore.states import State
from lakeshore.wire.job_config import JobConfig


class Steps(Protocol):
    """The steps that a sweep shares with a single run of a cell. See `cell_jobs.client.command.Run`."""

    notes: list[str]

    def collect(self, cell: Prepared) -> Inputs:
        """Return the inputs of a cell."""

    def submitter(self) -> Submitter:
        """Return the context manager that submits jobs of the cell."""

    def show_in_background(self, cell: Prepared, ids: list[str], changeable: Collection[str]) -> None:
        """Show the notes and the live panel of the jobs."""


class GridRun:
    """One execution of a cell under ``%%lakeshore run --grid``."""

    def __init__(
        self, shell: Any, run: Steps, cell: Prepared, options: argparse.Namespace, plane: Plane, queue: str
    ) -> None:
        if isinstance(options.attach, str):
            raise UsageError(
                "--attach JOB reuses one job, and --grid starts several. To reuse the earlier job of each "
                "combination, write --attach without a job, after the queue's name."
            )
        if "=" in queue:
            raise UsageError(f"each variable needs its own option. Write --grid {queue}")
        options.background = True
        self._shell = shell
        self._run = run
        self._cell = cell
        self._options = options
        self._plane = plane
        _import_generators(cell.code.imports)
        self._grid = Grid(shell, cell.code, options.grid)
        self._reuse = Reuse(shell, plane, queue)
        self._notes: list[str] = []
        self._read: set[str] = set()
        self._changeable: set[str] = set()

    def run(self) -> None:
        """Submit the new jobs, all or none of them, and show them together with the reused ones."""
        points = self._points()
        with held_variables_of(self._shell).revealed():
            if not self._options.fresh:
                self._find_earlier(points)
            source = self._reuse.ask(self._cell.key, attaches=bool(self._options.attach))
            if source is not None:  # so that the new jobs start from the same model as the earlier ones
                with self._inputs_at(points[source]) as (_, inputs):
                    self._reuse.restore(source, inputs)
                self._find_earlier(points)
            reused = self._reuse.chosen()
            new = {number: point for number, point in enumerate(points) if number not in reused}
            name = self._options.name or self._default_name(reused.values())
            ids = reused | self._submit(new, reused, name)
        ordered = [ids[number] for number in range(len(points))]
        self._shell.user_ns["_lakeshore"] = ordered
        self._run.notes += self._grid.notes(self._read)
        self._run.notes += [*dict.fromkeys(self._notes), *self._unloaded_notes(ordered)]
        self._run.notes += self._reuse.notes(len(points))
        session_of(self._shell).jobs.started.add(self._cell.key)
        if len(ordered) > 1:
            # Only a new job records which jobs the name stands for.
            ref = shlex.quote(name) if new else "_lakeshore"
            self._run.notes.append(f"to get the variables of the best job, run %lakeshore load {ref}")
        self._run.show_in_background(self._cell, ordered, self._changeable)

    def _unloaded_notes(self, ids: list[str]) -> list[str]:
        """Return the notes about other background jobs that change the sweep's inputs."""
        unloaded = session_of(self._shell).unloaded
        for id in ids:
            unloaded.forget(id)
        swept = {name_of(axis.path) for axis in self._grid.axes}
        return unloaded.notes(self._read - swept, reader=self._cell.key)

    def _points(self) -> list[Point]:
        axes = [axis.values for axis in self._grid.axes]
        n_points = math.prod(map(len, axes))
        if n_points > MOST_POINTS:
            raise UsageError(f"--grid has {n_points:,} combinations. {JOB_LIMIT}")
        return list(itertools.product(*axes))

    def _find_earlier(self, points: list[Point]) -> None:
        for number, point in enumerate(points):
            rows = self._reuse.candidates(self._tag_of(point))
            if rows:
                with self._inputs_at(point) as (cell, inputs):
                    self._reuse.consider(number, rows, cell, inputs)

    def _tag_of(self, point: Point) -> str:
        digests = {
            name_of(axis.path): value.digest for axis, value in zip(self._grid.axes, point, strict=True)
        }
        if self._options.share_files:  # a job with its own files may have another result
            digests["--share-files"] = b""
        return point_tag(self._cell.key.tag, digests)

    @contextlib.contextmanager
    def _inputs_at(self, point: Point) -> Iterator[tuple[Prepared, Inputs]]:
        """Yield the cell and its inputs. They share the notebook's memory, so use them in the block."""
        with self._grid.applied(point) as code:
            cell = self._cell._replace(code=code, key=self._cell.key._replace(tag=self._tag_of(point)))
            inputs = self._run.collect(cell)
            self._notes += inputs.notes
            self._read.update(inputs.names, code.reads)
            yield cell, inputs
        self._changeable |= background.changeable(code, inputs)

    def _submit(self, points: dict[int, Point], reused: dict[int, str], name: str) -> dict[int, str]:
        """Submit a job for each of these points. Return their ids by the points' numbers."""
        if not points:
            return {}
        members = Members.new([name] * len(points), None, [], reused=[reused[n] for n in sorted(reused)])
        ids = dict(zip(points, members.ids(), strict=True))
        of_folder: JobConfig = {}
        if not self._options.share_files:
            tree = parse_source(self._cell.code.text)
            inserts = tree is not None and only_inserts(
                with_functions(tree, self._shell.user_ns), if_exists=False
            )
            of_folder["own_folder"] = {"only_inserts": inserts}
        with self._run.submitter() as submitter:
            for number, point in points.items():
                with self._inputs_at(point) as (cell, inputs):
                    _check_stored(inputs)
                    self._grid.check_read(inputs)
                    cfg: JobConfig = {"name": name, **of_folder, **self._cfg_of(point, inputs)}
                    if len(points) + len(reused) > 1:
                        cfg["sweep"] = members.cfg()
                    submitter.add(cell, inputs, id=ids[number], cfg=cfg)
        return ids

    def _default_name(self, reused: Iterable[str]) -> str:
        """Return the name of the sweep that this one extends, or else the usual name of a cell's job."""
        names = {summary.name_of(self._plane, id) for id in reused}
        shared = names.pop() if len(names) == 1 else None
        return shared or f"cell-{self._cell.place['cell']}"

    def _cfg_of(self, point: Point, inputs: Inputs) -> JobConfig:
        labels = {name_of(axis.path): value.label for axis, value in zip(self._grid.axes, point, strict=True)}
        swept = {name_of(axis.path): Swept(path=list(axis.path)) for axis in self._grid.axes}
        parameters = parameters_of(inputs.cell, self._shell.user_ns, inputs.job_inputs.claims)
        # The swept values come first, because listings show only the beginning.
        shown = labels | {name: value for name, value in parameters.items() if name not in labels}
        return {"grid": swept, "shown": [wire.pack([]), wire.pack(shown)]}


def _import_generators(imports: list[str]) -> None:
    """Import the libraries with random generators that a cell may use, so that all jobs get one state."""
    packages = {name.partition(".")[0] for name in imports} | sys.modules.keys()  # NumPy loads its own lazily
    process_settings.import_all(
        [name for name in generators.GENERATORS if name.partition(".")[0] in packages]
    )


def _check_stored(inputs: Inputs) -> None:
    """Reject inputs that exist only in a worker's process, since the first job would use them up."""
    job_inputs = inputs.job_inputs
    job_inputs.check()
    holder = job_inputs.holder()
    if holder is not None and holder["is_required"]:
        names = listed([name for name, claim in job_inputs.claims.items() if not claim.can_fetch])
        raise UsageError(
            f"each job of a sweep needs its own copy of {names or 'the inputs'}, but an earlier job has left "
            "that only in its worker's process. Create it in this cell, or run the earlier cell again "
            "without --keep."
        )


class Reuse:
    """The earlier jobs for the points of one sweep, which are known by their numbers.

    Unlike a single cell, a sweep also offers the jobs that this kernel has seen finish. All of its jobs must
    start from the same variables, since their results could otherwise not be compared.
    """

    def __init__(self, shell: Any, plane: Plane, queue: str) -> None:
        self._shell = shell
        self._plane = plane
        self._queue = queue
        self._found: dict[int, Earlier] = {}
        self._answer: str | None = None
        self._restore_notes: list[str] = []

    def candidates(self, tag: str) -> list[JobRow]:
        """Return the jobs of a point that have succeeded, or still may."""
        rows = self._plane.invocations(self._queue, tags=[tag], limit=MOST_JOBS, **own_jobs(self._plane))
        return [row for row in rows if row["state"] not in (State.FAILED, State.CANCELLED)]

    def consider(self, number: int, rows: list[JobRow], cell: Prepared, inputs: Inputs) -> None:
        """Compare the candidates of a point with its inputs."""
        self._found.pop(number, None)
        # A variable that was loaded from one job is a changed input for that job too, since all must match.
        earlier = closest(self._plane, rows, inputs.cell, loaded={})
        if earlier is not None and earlier.is_usable and waits_for_all(earlier.envelope, cell):
            if earlier.is_finished:
                earlier.others += _changed_own_files(earlier)
            self._found[number] = earlier

    def ask(self, key: CellKey, *, attaches: bool) -> int | None:
        """Ask once about all jobs. Return the point whose job's variables the notebook must get, if any."""
        offered = [each for each in self._found.values() if not each.variables]
        newest = None
        # A user who runs a sweep again with other variables has changed them on purpose.
        if not offered and self._found and (attaches or key not in session_of(self._shell).jobs.started):
            offered = list(self._found.values())
            newest = max(self._found, key=lambda number: self._found[number].row["submitted_at"])
        offered = [each for each in offered if not each.is_followed]
        if not offered:
            return None
        values = "" if newest is None else ", with their values of the variables,"
        question = (
            f"{_combinations(len(offered))} of this sweep ran before{doubts(self._shell, offered)}. Use the "
            f"earlier jobs{values} instead of running them again?"
        )
        self._answer = "y" if attaches else ask_to_reuse(self._shell, key, offered, question)
        return newest if self._answer == "y" else None

    def restore(self, number: int, inputs: Inputs) -> None:
        """Give the notebook the variables of a point's job. Afterwards, `consider` all points again."""
        with uninterrupted(), without_collections():
            self._restore_notes += restore_inputs(self._found[number], inputs)

    def chosen(self) -> dict[int, str]:
        """Return the ids of the jobs to reuse."""
        return {number: each.row["id"] for number, each in self._found.items() if self._is_chosen(each)}

    def _is_chosen(self, earlier: Earlier) -> bool:
        return earlier.is_followed or (self._answer == "y" and not earlier.variables)

    def notes(self, n_points: int) -> list[str]:
        """Return the sentences that say which jobs were reused, and why others were not."""
        notes = list(self._restore_notes)
        if reused := list(filter(self._is_chosen, self._found.values())):
            notes.append(
                f"reused the earlier jobs for {len(reused)} of {_combinations(n_points)}"
                f"{doubts(self._shell, reused)}. To run all of them again, add --fresh"
            )
        others = [each for each in self._found.values() if not self._is_chosen(each)]
        if others:
            advice = ". To use the earlier jobs instead, add --attach" if self._answer is None else ""
            notes.append(f"running {_combinations(len(others))} again{doubts(self._shell, others)}{advice}")
        unfinished = [each.row["id"] for each in others if not each.is_finished]
        if unfinished:
            notes.append(
                f"the earlier jobs continue; stop them with %lakeshore cancel {' '.join(unfinished)}"
            )
        return notes


def _changed_own_files(earlier: Earlier) -> list[str]:
    """Return the job's outputs that anything other than a sweep has changed."""
    files = own_files(StoredFacts.of(earlier.plane, earlier.row["id"], until_ending=True))
    if files is None:
        return []
    return ["the job's files"] if files.is_gone else [*files.missing, *files.edited]


def _combinations(n: int) -> str:
    return "1 combination" if n == 1 else f"{n} combinations"
