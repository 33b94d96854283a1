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
from lakeshore.cell_jobs.client.apply_result import held_variables_of
from lakeshore.cell_jobs.client.inputs import Inputs
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.client.submission import Prepared, Submitter
from lakeshore.cell_jobs.reuse.cell_identity import point_tag
from lakeshore.cell_jobs.sweeps.axes import JOB_LIMIT, MOST_JOBS, Grid, Point
from lakeshore.cell_jobs.sweeps.earlier import Reuse
from lakeshore.cell_jobs.sweeps.loading import Swept
from lakeshore.cells import generators
from lakeshore.cells.parameters import parameters_of
from lakeshore.cells.settings import process_settings
from lakeshore.notebook.notes import listed
from lakeshore.operations import summary
from lakeshore.operations.members import Members
from lakeshore.planes.contract import Plane
from lakeshore.shipping.own_folders.callers import with_functions
from lakeshore.shipping.own_folders.intentions import only_inserts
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
        if n_points > MOST_JOBS:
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
