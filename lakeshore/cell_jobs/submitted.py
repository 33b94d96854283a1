"""Submit a whole cell for ``%%lakeshore submit``, as a job of ``%%lakeshore run --background``.

Unlike that job, it is always a new one, has a result, and gets a process that ends with it. A worker in the
kernel may therefore run it too.
"""

from __future__ import annotations

import argparse
import ast
import platform
from functools import partial
from typing import Any, Final

from IPython.display import display

from lakeshore import wire
from lakeshore.base.patching import Assigned
from lakeshore.base.text import size
from lakeshore.cell_jobs.client import background
from lakeshore.cell_jobs.client.apply_result import held_variables_of
from lakeshore.cell_jobs.client.background_load import digests_of
from lakeshore.cell_jobs.client.command import Run
from lakeshore.cell_jobs.client.flags import add_run
from lakeshore.cell_jobs.client.inputs import Inputs
from lakeshore.cell_jobs.client.submission import Prepared, Submitted
from lakeshore.cells import randomness
from lakeshore.cells.pickling.picklers import call_digest
from lakeshore.functions.capture import type_name
from lakeshore.notebook import job_refs, windows
from lakeshore.notebook.arguments import Parser
from lakeshore.notebook.panels.live_panel import show_jobs
from lakeshore.notebook.panels.surface import shows_notices
from lakeshore.notebook.submit import hints
from lakeshore.notebook.submit.duplicates import duplicate_note
from lakeshore.notebook.submit.following import assign_ids, existing_key_note, follow, variables_of
from lakeshore.notebook.submit.planner import Plan
from lakeshore.notebook.tables import Table, say
from lakeshore.operations.ownership import own_key
from lakeshore.operations.summary import name_of
from lakeshore.planes.contract import Plane
from lakeshore.queues.batch import Batch
from lakeshore.wire.id_completion import complete_id
from lakeshore.wire.job_config import JobConfig

_SHARED_OPTIONS: Final = (
    "queue", "name", "tags", "priority", "retries", "timeout", "keep", "after", "after_any", "notify", "env",
)  # fmt: skip


def submit_cell(
    shell: Any, plan: Plan, options: argparse.Namespace, header: str, body: str, *, plane: Plane, number: str
) -> None:
    """Submit the cell as a new job, show its panel, and wait for it if `--wait` was given."""
    __tracebackhide__ = True
    translated = _run_options(options)
    run = Run(shell, translated, plane)
    cell = run.prepare(header, body, number, loads=False)
    assert cell is not None  # the planner rejects an empty cell
    cell = cell._replace(options=cell.options._replace(pins_imports=True))
    translated.no_resume = not (options.resume or cell.code.has_magics)
    cell.place["variables"] = " ".join(variables_of(plan, options))
    with held_variables_of(shell).revealed():
        full_id = Batch(plane).full_id
        with Assigned(complete_id, full_id):
            inputs = run.collect(cell)
        if options.dry_run:
            _show_dry_run(plan, inputs)
            return
        results = {id: full_id(id) for id in plan.results}
        pickles = (bytes(pickled) for _, (pickled, *_) in inputs.parcel.by_record())
        needed = [*results.values(), *(id for each in pickles for id in wire.results_in(each))]
        key = own_key(plane, options.key)
        submitted = Submitted(_last_target(cell.code.tree), results, key, options.delay, options.max_size)
        cell = cell._replace(submitted=submitted, after=tuple(dict.fromkeys([*cell.after, *needed])))
        with run.submitter() as submitter:
            new_id = submitter.add(cell, inputs, cfg=_fingerprint(cell, inputs))
            if not (options.key or options.quiet):
                say(filter(None, [duplicate_note(plane, options.queue, submitter.envelopes)]))
        (id,) = submitter.ids
        changeable = background.changeable(cell.code, inputs) - {options.result, options.out}
    lines = [*plan.hints, _variables_hint(plan, cell, changeable, id, options)]
    title = f"{plan.name} ({plan.label})"
    if id == new_id:
        objects = inputs.table.objects
        randomness.move_notebook_on(objects)
        # A load must not take a generator that has moved on for the user's own change.
        digests = {} if randomness.numbers_among(objects) else digests_of(inputs.cell)
        run.leave_in_background(cell, [id], changeable, digests)
    else:
        title = name_of(plane, id) or title
        stored = job_refs.envelope_of(plane, id)
        source = "" if stored is None else stored.cfg.get("origin", {}).get("source", "")
        has_changed = source.partition("\n")[2] != cell.place["source"].partition("\n")[2]
        lines.append(existing_key_note(plane, options.key, id, has_changed=has_changed))
    assign_ids(shell.user_ns, plan, options, id)
    if options.starts_worker:
        windows.ensure_worker(plane, options.queue)
    say([*run.notes, *inputs.notes])
    inputs.parcel.parts.clear()  # the pickles may be large, and the wait may take hours
    follow(shell, plane, id, [id], options, partial(_show, plan.name, title, plane, id, lines, options))


def _run_options(options: argparse.Namespace) -> argparse.Namespace:
    """Translate the options of `submit` to those of `run`."""
    parser = Parser()
    add_run(parser)
    translated = parser.parse_args(["--background"])
    vars(translated).update({name: getattr(options, name) for name in _SHARED_OPTIONS})
    return translated


def _last_target(tree: ast.Module) -> str:
    """Return what a cell's last statement assigns, if reading that again is harmless, or else ""."""
    match tree.body[-1]:
        case (
            ast.Assign(targets=[target, *_])
            | ast.AugAssign(target=target)
            | ast.AnnAssign(target=target, value=ast.expr())
        ) if not any(isinstance(node, (ast.Call, ast.Await)) for node in ast.walk(target)):
            return ast.unparse(target)
    return ""


def _fingerprint(cell: Prepared, inputs: Inputs) -> JobConfig:
    """Return the option by which a job with the same code and the same inputs is recognized."""
    compared = ("modules", "environment", "shipment")
    parts = [digests_of(inputs.cell), *map(inputs.cell["identity"].get, compared)]
    mark = call_digest(repr([cell.key.tag, cell.after, parts]), {})
    return {"fingerprint": mark.hex()} if mark else {}


def _variables_hint(
    plan: Plan, cell: Prepared, changeable: set[str], id: str, options: argparse.Namespace
) -> str | None:
    """Return the hint about the cell's variables."""
    assigned = [name for name in plan.assigned if name in changeable]
    copied = [name for name in cell.code.reads if name in changeable and name not in assigned]
    return hints.variables(assigned, copied, id, keeps=options.keep != ())


def _show(
    name: str, title: str, plane: Plane, id: str, lines: list[str | None], options: argparse.Namespace
) -> Any:
    say(filter(None, lines))
    return show_jobs(
        plane,
        [id],
        name=title,
        text=options.text,
        waits=options.wait is not None,
        notify=name if options.notify and shows_notices(text=options.text) else None,
    )


def _show_dry_run(plan: Plan, inputs: Inputs) -> None:
    rows = [(plan.name, plan.label, "by value", size(inputs.parcel.size), platform.python_version())]
    for record in sorted(inputs.parcel.records, key=lambda record: -record.size_bytes):
        if record.name in inputs.names:
            kind = type_name(inputs.table.namespace[record.name])
            rows.append((record.name, "captured", kind, size(record.size_bytes), ""))
    columns = ("name", "what", "type", "size", "python")
    display(Table((dict(zip(columns, row, strict=True)) for row in rows), columns))
