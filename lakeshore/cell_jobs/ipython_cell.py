"""Submit a whole cell that contains magics or ``!`` commands, with the engine of ``%%lakeshore run``.

Other whole cells stay with `lakeshore.notebook.whole`. Notebooks rely on what this engine lacks: such a cell
may yield, can be scheduled, and runs on a worker in the kernel.
"""

from __future__ import annotations

import argparse
from typing import Any, Final

from IPython.core.error import UsageError

from lakeshore import wire
from lakeshore.cell_jobs.client.apply_result import held_variables_of
from lakeshore.cell_jobs.client.command import Run
from lakeshore.cell_jobs.client.flags import add_run
from lakeshore.cells.parcel import Parcel
from lakeshore.notebook import detached_workers, job_refs
from lakeshore.notebook.arguments import Parser
from lakeshore.notebook.panels.live_panel import show_jobs
from lakeshore.notebook.panels.surface import shows_notices
from lakeshore.notebook.submit.assigning import assign_ids, variables_of
from lakeshore.notebook.submit.following import existing_key_note, follow, variables_hint
from lakeshore.notebook.submit.planner import Plan
from lakeshore.notebook.submit.whole_compiler import variables_assigned_last
from lakeshore.notebook.tables import say
from lakeshore.notebook.windows import require_cell_worker
from lakeshore.operations.ownership import own_key
from lakeshore.planes.contract import Plane
from lakeshore.wire.parcel_records import label_of

_SHARED_OPTIONS: Final = (
    "queue", "name", "tags", "priority", "retries", "timeout", "keep", "after", "after_any", "notify", "env",
)  # fmt: skip
_UNSUPPORTED_OPTIONS: Final = ("cron", "dry_run", "max_size", "ranks")
_PLAIN_PYTHON: Final = "Use plain Python instead, such as subprocess.run([...], check=True)"


def submit_cell(
    shell: Any, plan: Plan, options: argparse.Namespace, header: str, body: str, *, plane: Plane, number: str
) -> None:
    """Submit the cell as a new job, show its panel, and wait for it if `--wait` was given."""
    __tracebackhide__ = True
    require_cell_worker(plane, options.queue, "a job with magics or shell commands", "use only plain Python")
    run = Run(shell, _run_options(options), plane)
    cell = run.prepare(header, body, number, loads=False)
    assert cell is not None  # the planner rejects an empty cell
    cell.place["variables"] = " ".join(variables_of(plan, options))
    result = variables_assigned_last(cell.code.tree)
    cell = cell._replace(idempotency_key=own_key(plane, options.key), delay=options.delay, result=result)
    with held_variables_of(shell).revealed():
        inputs = run.collect(cell)
        _refuse_results(inputs.parcel)
        with run.submitter() as submitter:
            new_id = submitter.add(cell, inputs)
    (id,) = submitter.ids
    assign_ids(shell.user_ns, plan, options, id)
    # A worker that stops with the kernel would skip the job, so this also applies to a named queue.
    detached_workers.ensure(plane, options.queue)
    say([*run.notes, *inputs.notes])
    lines = [variables_hint(plan, id, options)]
    if id != new_id:
        stored = job_refs.envelope_of(plane, id)
        has_changed = stored is None or stored.cfg.get("origin", {}).get("source") != cell.place["source"]
        lines.append(existing_key_note(plane, options.key, id, has_changed=has_changed))
    inputs.parcel.parts.clear()  # the pickles may be large, and the wait may take hours

    def show() -> Any:
        say(filter(None, lines))
        return show_jobs(
            plane,
            [id],
            name=f"{plan.name} ({plan.label})",
            text=options.text,
            waits=options.wait is not None,
            notify=plan.name if options.notify and shows_notices(text=options.text) else None,
        )

    follow(shell, plane, id, [id], options, show)


def _refuse_results(parcel: Parcel) -> None:
    """Reject a variable that holds a `result_of`, since the cell would get the placeholder."""
    for record, (pickled, *_) in parcel.by_record():
        if wire.results_in(bytes(pickled)):
            raise UsageError(
                f"`{label_of(record.name)}` contains a result_of(...), which does not work in a cell that "
                f"contains a magic or a `!` command. {_PLAIN_PYTHON}"
            )


def _run_options(options: argparse.Namespace) -> argparse.Namespace:
    """Translate the options of `submit` to those of `run`."""
    for name in _UNSUPPORTED_OPTIONS:
        if getattr(options, name):
            raise UsageError(
                f"--{name.replace('_', '-')} does not work with a cell that contains a magic or a `!` "
                f"command. {_PLAIN_PYTHON}"
            )
    parser = Parser()
    add_run(parser)
    translated = parser.parse_args([])
    vars(translated).update({name: getattr(options, name) for name in _SHARED_OPTIONS})
    return translated
