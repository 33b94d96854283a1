"""The subcommands of `%lakeshore`.

Methods import what they need when they are called, which keeps `%load_ext lakeshore` fast.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import shlex
import sys
from collections.abc import Mapping
from dataclasses import asdict, fields
from functools import partial, partialmethod
from typing import TYPE_CHECKING, Any

from IPython.core.error import UsageError

from lakeshore import settings
from lakeshore.base import hooks, posix
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.start_up import collector_paused
from lakeshore.base.text import first_line, plural, visible
from lakeshore.errors import DispatchError, NotSupported, UnknownInvocation
from lakeshore.magics import commands
from lakeshore.magics.overview import overview
from lakeshore.notebook import job_refs
from lakeshore.notebook.notes import abridged
from lakeshore.notebook.origin import notebook_path
from lakeshore.notebook.planes import answers, impatient, plane_of, switch_to
from lakeshore.notebook.selection import (
    find_by_plane,
    find_job,
    find_jobs,
    find_sweep,
    on_any_plane,
    on_one_plane,
)
from lakeshore.notebook.tables import Count, Record, Table, Text, say
from lakeshore.notebook.waiting import after_waiting, last_save
from lakeshore.operations import actions, connect, records, summary
from lakeshore.operations.find import full_id, queue_not_found, rows_of, unknown_name, unknown_queue
from lakeshore.operations.holders import holders
from lakeshore.operations.ownership import of_owner, pruning, selecting
from lakeshore.operations.status import limits_text
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import agent_url, default_plane, require_own_workers
from lakeshore.planes.limits import Limits
from lakeshore.states import TERMINAL, State
from lakeshore.wire.content import shown_size

if TYPE_CHECKING:
    from lakeshore.operations.why import Why

FAILURES_SHOWN = 20
"""Maximum number of failed jobs that `result` lists."""
_AS_SUBMITTED = "a requeued job runs the code as it was submitted"


class LineCommands:
    """The subcommands that take no cell. Each is a method that returns a displayable object."""

    def __init__(self, shell: Any) -> None:
        self.shell = shell

    def run(self, command: str, options: argparse.Namespace, names: dict[str, Any]) -> Any:
        """Run a subcommand. `names` has the variables that its arguments may refer to."""
        with selecting(vars(options).get("owner")):
            return getattr(self, f"_{command}")(options, names)

    def _load(self, options: argparse.Namespace, names: dict[str, Any]) -> None:
        from lakeshore.cell_jobs.client.load import load

        load(self.shell, options, names)

    def _release(self, options: argparse.Namespace, names: dict[str, Any]) -> None:
        from lakeshore.cell_jobs.held.commands import release

        say(release(self.shell, options.queue))

    def _fetch(self, options: argparse.Namespace, names: dict[str, Any]) -> None:
        from lakeshore.cell_jobs.live_fetch import fetch_now
        from lakeshore.planes.hosted import host_of

        plane, ids = find_sweep(self.shell, options.ref, names)
        if options.project is not None:
            if options.files or options.force:
                raise UsageError("--project writes all files into a new directory. Omit FILE and --force.")
            folder, n_files = records.write_project(plane, ids[-1], options.project)
            say([f"wrote {n_files:,} {plural(n_files, 'file')} to {folder}"])
            return
        is_hosted = host_of(plane).placement() is not None
        # In a notebook that runs as a job, nobody would read the note that a version is not the final one.
        waits = options.wait or settings.running_notebook() is not None
        with job_refs.interruptible(plane, ids):
            if is_hosted and any(row and row["state"] not in TERMINAL for row in map(plane.get, ids)):
                say(["waiting for the job, because a host returns its files only when it has ended"])
            if is_hosted or waits:
                job_refs.outcomes_of(plane, ids, results=False)
        if ids:
            say(fetch_now(plane, ids, options.files, force=options.force))

    def _recent(self, options: argparse.Namespace, names: dict[str, Any]) -> Record:
        return _RecentJobs(self._overview(), self.shell)

    def _status(self, options: argparse.Namespace, names: dict[str, Any]) -> Record:
        from lakeshore.cell_jobs.held.commands import status_lines

        status = self._overview()
        say(status_lines(self.shell))
        return status

    def _overview(self) -> Record:
        from lakeshore.notebook import kernel_workers
        from lakeshore.operations import disk_use
        from lakeshore.operations.space import LARGEST_COLUMNS, largest_table, space_of, space_text

        plane = impatient(default_plane())
        summaries, workers = summary.summarize_queues(plane), kernel_workers.table_of_all(plane, None)
        queues = _queues(summaries)
        status = Record(
            **_describe(plane),
            queues=queues,
            workers_here=kernel_workers.table(kernel_workers.workers_of(None)),
            holders=[Record(holder._asdict()) for holder in holders(plane)],
            last=self.shell.user_ns.get("_lakeshore"),
        )
        served = None if agent_url(plane) else {row["queue"] for row in workers}
        steps = _next_steps(plane, summaries, served, status["last"])
        saved = last_save(plane, status["last"])
        if saved:
            steps.insert(0, f"%lakeshore load _lakeshore --now loads your last job, which was {saved}")
        shown: dict[str, Any] = {"next": "\n".join(steps), "queues": queues, "workers": workers}
        space = space_of(plane)
        if space is not None:
            status["size_bytes"] = space.size_bytes
            status["largest"] = [job._asdict() for job in space.largest]
            largest = Table(largest_table(plane, space), LARGEST_COLUMNS)
            shown["store"] = space_text(space)
            if largest:
                shown["largest"] = largest
        if parts := disk_use.parts_of(space, "%lakeshore"):
            shown["space"] = Table([part.cells() for part in parts], disk_use.COLUMNS)
        status.shown = shown
        return status

    def _ls(self, options: argparse.Namespace, names: dict[str, Any]) -> Table:
        plane = impatient(default_plane())
        search = {name: getattr(options, name) for name in ("before", "tags", "name", "since", "until")}
        search["args"] = {name: job_refs.evaluate(name, text, names) for name, text in options.arg}
        search = {name: value for name, value in search.items() if value}
        search |= of_owner(options.owner)
        if options.before:
            search["before"] = full_id(plane, options.before)
        found = rows_of(plane, options.queue, state=options.state, limit=options.limit, **search)
        summaries = [summary.summarize(plane, row) for row in found]
        cells = summary.job_table(summaries)
        empty = "no jobs" + (f" in {options.queue}" if options.queue else "")
        if not (summaries or plane.queues()):
            empty = "no jobs yet. To submit one, start a cell with %%lakeshore run"
        elif not summaries:
            _say_if_unknown(plane, options.queue)
        rows = [_listed(job, shown) for job, shown in zip(summaries, cells, strict=True)]
        return Table(rows, cells[0] if cells else (), empty=empty, shown=cells)

    def _queues(self, options: argparse.Namespace, names: dict[str, Any]) -> Table:
        return _queues(summary.summarize_queues(impatient(default_plane())))

    def _show(self, options: argparse.Namespace, names: dict[str, Any]) -> Record:
        plane, id = find_job(options.ref, names)
        row: dict[str, Any] = dict(plane.get(id) or {})
        job = summary.describe(plane, row)
        why = str(_explain(plane, row)) if job.is_waiting else None
        values = {
            **summary.with_readable_times(row),
            **job.summary.details(),
            **job.call,
            "needs": job.needs,
            "notebook": visible(job.origin.path) or None,
            "cell": visible(job.origin.source) or None,
            "source": job.function_source,
            "why": why,
            "usage": None if job.usage is None else job.usage._asdict(),
        }
        if (result := values.pop("result", None)) is not None:
            values["result_bytes"] = shown_size(result)
        record = Record({name: value for name, value in values.items() if value is not None})
        record.shown = job.fields(why, "%lakeshore")
        return record

    def _logs(self, options: argparse.Namespace, names: dict[str, Any]) -> Text:
        from lakeshore.notebook.job_log import job_log

        return job_log(*find_job(options.ref, names), options.tail)

    def _stack(self, options: argparse.Namespace, names: dict[str, Any]) -> Text:
        from lakeshore.operations.stack import stack_text

        return Text(stack_text(*find_job(options.ref, names)))

    def _debug(self, options: argparse.Namespace, names: dict[str, Any]) -> None:
        from lakeshore.cell_jobs.debugging import debug_job, failed_among
        from lakeshore.cells.consent import give_consent

        found, ids = find_sweep(self.shell, options.ref, names)
        plane = impatient(found)
        id = failed_among(plane, options.ref, ids)
        if options.allow_pickled:
            give_consent(plane)
        debug_job(self.shell, plane, id)

    def _notebook(self, options: argparse.Namespace, names: dict[str, Any]) -> Text:
        from lakeshore.queues.sync import SyncQueue

        plane, id = find_job(options.ref, names)
        return Text(SyncQueue("-", dispatch=plane).notebook(id, options.file, html=options.html))

    def _stream(self, options: argparse.Namespace, names: dict[str, Any]) -> Any:
        from lakeshore.notebook.panels.live_panel import show_jobs

        plane, ids = find_sweep(self.shell, options.ref, names)
        if options.allow_pickled:
            from lakeshore.cells.consent import give_consent

            give_consent(plane)
        panel = show_jobs(
            plane,
            ids,
            name=options.ref if len(ids) > 1 else None,
            since=options.since,
            text=options.text,
            waits=options.wait,
        )
        if options.wait:
            with job_refs.interruptible(plane, ids):
                panel.wait()
        return panel

    def _wait(self, options: argparse.Namespace, names: dict[str, Any]) -> Any:
        plane, ids = on_one_plane("wait", [find_sweep(self.shell, ref, names) for ref in options.refs])
        timeout = math.inf if options.timeout is None else options.timeout
        with job_refs.interruptible(plane, ids):
            results = job_refs.outcomes_of(plane, ids, timeout=timeout)
        job_refs.raise_failure(results)
        after_waiting(plane, ids)
        return results[0] if len(ids) == 1 else results

    def _result(self, options: argparse.Namespace, names: dict[str, Any]) -> Any:
        plane, ids = find_sweep(self.shell, options.ref, names)
        with job_refs.interruptible(plane, ids):
            outcomes = job_refs.outcomes_of(plane, ids, timeout=options.timeout)
        after_waiting(plane, ids)
        failures = [outcome for outcome in outcomes if isinstance(outcome, job_refs.Failure)]
        if failures and len(ids) > 1:
            sys.stdout.write(_failures_text(plane, failures, len(ids)))
        if len(failures) == len(ids):
            raise failures[0].error
        shape = job_refs.listed(names.get(options.ref))
        if list(job_refs.ids_in(shape)) != ids:  # the REF is not a variable, so there is no shape to preserve
            return outcomes[0] if len(ids) == 1 else job_refs.fill_shape(ids, outcomes)
        return job_refs.fill_shape(shape, outcomes)

    def _table(self, options: argparse.Namespace, names: dict[str, Any]) -> Any:
        from lakeshore.operations.tables import table

        plane, ids = find_sweep(self.shell, options.ref, names)
        return table(impatient(plane), ids, rank=options.rank, metric=options.metric)

    def _curves(self, options: argparse.Namespace, names: dict[str, Any]) -> Any:
        from lakeshore.operations.tables import curves

        plane, ids = find_sweep(self.shell, options.ref, names)
        return curves(impatient(plane), ids)

    def _compare(self, options: argparse.Namespace, names: dict[str, Any]) -> list[str]:
        from lakeshore.notebook.compare import compare

        return compare(self.shell, options, names)

    def _cancel(self, options: argparse.Namespace, names: dict[str, Any]) -> Table:
        rows = [
            {"id": id, "cancelled": is_cancelled, "state": _state(plane, id)}
            for plane, ids in _jobs_to_change("cancel", options, names)
            for id, is_cancelled in actions.cancel(plane, ids).items()
        ]
        return Table(rows, ("id", "cancelled", "state"), empty="nothing to cancel")

    def _interrupt(self, options: argparse.Namespace, names: dict[str, Any]) -> Table:
        from lakeshore.operations.interrupts import interrupt

        rows = []
        refused: dict[str, list[str]] = {}
        for plane, ids in _jobs_to_change("interrupt", options, names):
            for id, outcome in interrupt(plane, ids).items():
                rows.append({"id": id, "interrupted": outcome.sent, "state": _state(plane, id)})
                if not outcome.sent:
                    refused.setdefault(outcome.reason, []).append(id)
        say([f"did not interrupt {abridged(ids, 3)}. {reason}" for reason, ids in refused.items()])
        return Table(rows, ("id", "interrupted", "state"), empty="nothing to interrupt")

    def _requeue(self, options: argparse.Namespace, names: dict[str, Any]) -> Table:
        rows = []
        for plane, ids in _jobs_to_change("requeue", options, names):
            for id, outcome in actions.requeue(plane, ids, resume=options.resume).items():
                if outcome.blocked_by is not None:
                    raise UsageError(f"{id} {outcome.reason}")
                rows.append({"id": id, "requeued": outcome.requeued, "state": _state(plane, id)})
        if any(row["requeued"] for row in rows):
            failed = ". For a sweep of submit, add --failed" if len(rows) > 1 else ""
            say([f"{_AS_SUBMITTED}. If you have changed the code since, run the cell again instead{failed}"])
        return Table(rows, ("id", "requeued", "state"), empty="nothing to requeue")

    def _rerun(self, options: argparse.Namespace, names: dict[str, Any]) -> Any:
        from lakeshore.notebook.rerun import rerun

        return rerun(self.shell, options, names)

    def _why(self, options: argparse.Namespace, names: dict[str, Any]) -> Why:
        plane, id = find_job(options.ref, names)
        return _explain(plane, plane.get(id) or {})

    def _tag(self, options: argparse.Namespace, names: dict[str, Any]) -> Record | Table:
        plane, ids = find_jobs(options.ref, names, newest=False)
        tag = partial(actions.tag, impatient(plane), add=options.tags, remove=options.remove or ())
        rows = [{"id": id, "tags": ", ".join(tag(id))} for id in ids]
        return Record(**rows[0]) if len(rows) == 1 else Table(rows, ("id", "tags"))

    def _share(self, options: argparse.Namespace, names: dict[str, Any], *, is_shared: bool = True) -> None:
        plane, ids = find_sweep(self.shell, options.ref, names)
        actions.share(impatient(plane), ids, is_shared=is_shared)
        say([f"{'shared' if is_shared else 'no longer sharing'} {len(ids):,} {plural(len(ids), 'job')}"])

    _unshare = partialmethod(_share, is_shared=False)

    def _rename(self, options: argparse.Namespace, names: dict[str, Any]) -> Record | Table:
        from lakeshore.notebook.sweep_refs import is_one_sweep

        plane, ids = find_sweep(self.shell, options.ref, names)
        plane = impatient(plane)
        if len(ids) > 1 and not is_one_sweep(plane, ids):
            raise UsageError(
                f"expected one job or one sweep, but {options.ref} holds {len(ids)} jobs that were submitted "
                f"separately. Pass a single id, such as {shorten_ids(ids[0])}, or group the jobs with "
                "%lakeshore tag."
            )
        for id in ids:
            actions.rename(plane, id, options.name)
        rows = [{"id": id, "name": options.name} for id in ids]
        return Record(**rows[0]) if len(rows) == 1 else Table(rows, ("id", "name"))

    def _pause(self, options: argparse.Namespace, names: dict[str, Any]) -> Record:
        plane = _plane_with_queue(options.queue, names)
        actions.set_paused(plane, options.queue, True)
        return _limits(plane, options.queue)

    def _resume(self, options: argparse.Namespace, names: dict[str, Any]) -> Record:
        plane = _plane_with_queue(options.queue, names)
        actions.set_paused(plane, options.queue, False)
        return _limits(plane, options.queue)

    def _limit(self, options: argparse.Namespace, names: dict[str, Any]) -> Record:
        queue, name = options.queue, options.name
        plane = _plane_with_queue(queue, names)
        is_changed = actions.limit(
            plane,
            queue,
            running=options.running,
            per_minute=options.per_minute,
            name=name,
            clear=options.none,
        )
        if is_changed and name is not None and (note := unknown_name(plane, queue, name)):
            say([note])
        return _limits(plane, queue)

    def _schedules(self, options: argparse.Namespace, names: dict[str, Any]) -> Table:
        plane, action = impatient(default_plane()), options.action
        if action not in actions.SCHEDULE_ACTIONS:
            return _schedules(plane)
        if action == "run":
            if (id := actions.run_schedule(plane, options.name)) is not None:
                self.shell.user_ns["_lakeshore"] = id
                row = {"name": options.name, "id": id, "state": _state(plane, id)}
                return Table([row], row)
        elif actions.change_schedule(plane, options.name, action):
            return _schedules(plane)
        error: type[Exception] = UsageError if action == "remove" else DispatchError
        raise error(actions.schedule_not_found(plane, options.name))

    def _prune(self, options: argparse.Namespace, names: dict[str, Any]) -> Count:
        from lakeshore.notebook.space import prune

        with pruning(plane_of(options), vars(options).get("owner")) as plane:
            return prune(self.shell, options, plane)

    def _delete(self, options: argparse.Namespace, names: dict[str, Any]) -> Count:
        from lakeshore.notebook.space import delete, jobs_to_delete

        find = partial(jobs_to_delete, namespace=names, notebook=notebook_path(self.shell))
        plane, ids = on_one_plane("delete", [on_any_plane(partial(find, ref=ref)) for ref in options.refs])
        return delete(self.shell, options, plane, ids)

    def _worker(self, options: argparse.Namespace, names: dict[str, Any]) -> Any:
        with collector_paused():
            from lakeshore.notebook import kernel_workers, member_workers

        if options.action == "start":
            plane = plane_of(options)
            try:
                require_own_workers(plane)
            except NotSupported:  # so that one notebook runs with and without `connect`
                say(["this line starts no worker, because the connected host starts its own"])
                return None
            known = {each.name for each in fields(kernel_workers.Options)}
            wanted = {name: value for name, value in vars(options).items() if name in known}
            with collector_paused():  # the store, the widgets and the code that runs a job
                started = kernel_workers.start(plane, options.queue, **wanted)
            if difference := kernel_workers.difference(started, kernel_workers.Options(**wanted)):
                say([difference])
            elif "gpus" not in started.kind and (
                warning := member_workers.ignored_turns(started.plane, started.queue)
            ):
                say([warning])
            return started
        select = kernel_workers.stop if options.action == "stop" else kernel_workers.workers_of
        return kernel_workers.table(select(options.queue), options.queue)

    def _workers(self, options: argparse.Namespace, names: dict[str, Any]) -> Table:
        from lakeshore.notebook import kernel_workers

        return kernel_workers.table_of_all(impatient(default_plane()), options.queue)

    def _open(self, options: argparse.Namespace, names: dict[str, Any]) -> None:
        from lakeshore.notebook.open_page import open_page

        open_page(default_plane())

    def _plane(self, options: argparse.Namespace, names: dict[str, Any]) -> Record:
        if options.where is not None:
            switch_to(options.where)
        plane = default_plane()
        record, answer = Record(_describe(plane)), answers(plane)
        if answer is not None:
            record["answers"] = answer
        return record

    def _connect(self, options: argparse.Namespace, names: dict[str, Any]) -> None:
        chosen = connect.HELP.keys() & vars(options).keys()
        try:
            connection = connect.open_connection(**{name: getattr(options, name) for name in chosen})
        except KeyboardInterrupt as error:
            vars(error)["_render_traceback_"] = lambda: ["KeyboardInterrupt: not connected"]
            raise
        say([connection.text])

    def _disconnect(self, options: argparse.Namespace, names: dict[str, Any]) -> None:
        from lakeshore.cell_jobs.held.commands import disconnect_lines

        say(disconnect_lines(self.shell))
        text = connect.close_connection(options.host, stop=options.stop, remove=options.remove)
        say([text])

    def _kernel(self, options: argparse.Namespace, names: dict[str, Any]) -> None:
        posix.require("the lakeshore kernel")  # Windows cannot import the commands
        hooks.kernel_command(options)

    _undo = _kernel

    def _doctor(self, options: argparse.Namespace, names: dict[str, Any]) -> Table:
        from lakeshore.operations.doctor import examine

        findings = examine(
            lambda: impatient(default_plane()),
            render=lambda suggestion: job_refs.as_magic(default_plane(), suggestion),
            another_plane=(
                "fix the error above, or select another store or control plane with %lakeshore plane PATH"
            ),
        )
        return Table((finding._asdict() for finding in findings), ("check", "state", "found", "fix"))

    def _help(self, options: argparse.Namespace, names: dict[str, Any]) -> None:
        if options.command is None:
            sys.stdout.write(overview())
        else:
            sys.stdout.write(commands.help_of(options.command, options.subcommand))


_NOTABLE_BYTES = 4 * 1024 * 1024
"""The list of recent jobs does not mention the size of a smaller store."""


class _RecentJobs(Record):
    """The value of `%lakeshore` alone. It has the items of ``status``, but displays the recent jobs."""

    def __init__(self, status: Record, shell: Any) -> None:
        super().__init__(status)
        self.shown, self._shell, self._plane = status.shown, shell, default_plane()

    def __reduce__(self) -> tuple[type, tuple[dict[str, Any]]]:
        """Pickle as a plain dict, so that a job can receive the value."""
        return dict, (dict(self),)

    def _size_notes(self) -> list[str]:
        shown = self.shown or {}
        if "store" not in shown or self["size_bytes"] < _NOTABLE_BYTES:
            return []
        note = f"the store takes {shown['store']}"
        largest = [f"{row['id']} ({row['size']})" for row in shown.get("largest", [])[:3]]
        return [f"{note}. Largest jobs: {', '.join(largest)}" if largest else note]

    def _ipython_display_(self) -> None:
        from lakeshore.notebook.recent.screen import show_recent

        show_recent(self._shell, self._plane, self._size_notes())


def _jobs_to_change(
    verb: str, options: argparse.Namespace, names: dict[str, Any]
) -> list[tuple[Plane, list[str]]]:
    """Return the jobs that the arguments of a command such as ``cancel`` select, grouped by plane."""
    queue = options.queue
    if bool(options.refs) == options.all or options.all != (queue is not None):
        given = [*options.refs, *(["--queue", queue] if queue else []), *(["--all"] if options.all else [])]
        raise UsageError(
            f"expected either the jobs to {verb} or --queue with --all, got "
            f"{repr(' '.join(given)) if given else 'no arguments'}. Use `%lakeshore {verb} REF ...`, where "
            f"each REF is a job id or name, or `%lakeshore {verb} --queue Q --all`."
        )
    if not options.all:
        return find_by_plane(options.refs, names)
    plane = impatient(default_plane())
    if not (ids := actions.select(plane, queue, actions.states_for(verb))):
        _say_if_unknown(plane, queue)
    return [(plane, ids)]


def _say_if_unknown(plane: Plane, queue: str | None) -> None:
    if queue is not None and (note := queue_not_found(plane, queue)):
        say([visible(note)])


def _explain(plane: Plane, row: Mapping[str, Any]) -> Why:
    from lakeshore.operations.why import explain_row

    return explain_row(plane, row, partial(job_refs.as_magic, plane))


def _failures_text(plane: Plane, failures: list[job_refs.Failure], n_jobs: int) -> str:
    """Return one line for each failed job, with its call and its error, up to `FAILURES_SHOWN` lines."""
    from lakeshore.notebook.render.values import call_shown

    lines = [
        f"lakeshore: {len(failures)} of {n_jobs} jobs did not succeed; their errors replace their results"
    ]
    for failure in failures[:FAILURES_SHOWN]:
        row: Mapping[str, Any] = plane.get(failure.id) or {}
        reason = first_line(row.get("error") or row.get("state") or "gone")
        call = call_shown(plane.envelope(failure.id))
        lines.append("  " + "  ".join(filter(None, [failure.id, call, reason])))
    if len(failures) > FAILURES_SHOWN:
        lines.append(f"  and {len(failures) - FAILURES_SHOWN} more")
    return "\n".join([*lines, ""])


def _describe(plane: Plane) -> dict[str, Any]:
    path = capabilities(plane).path
    return {"plane": repr(plane), "file": None if path is None else str(path), "trusted": plane.trusted}


def _listed(job: summary.JobSummary, cells: dict[str, str]) -> dict[str, Any]:
    """Return the row that `ls` returns for a job: the displayed cells, overridden by the exact values."""
    return {
        **cells,
        **job.row,
        "name": job.name or None,
        "job": job.call,
        "notebook": job.origin.notebook,
        "source": job.origin.source,
        "due": job.due,
        "error": job.problem,
    }


def _queues(queues: list[summary.QueueSummary]) -> Table:
    rows = summary.queue_table(queues)
    empty = "no queues yet. To submit a job, start a cell with %%lakeshore run"
    return Table(rows, rows[0] if rows else (), empty=empty)


def _plane_with_queue(name: str, names: dict[str, Any]) -> Plane:
    """Return the default plane. Reject a job in place of a queue name, and warn if the queue has no jobs."""
    plane = impatient(default_plane())
    if note := unknown_queue(plane, name):
        with contextlib.suppress(UnknownInvocation):
            job_refs.resolve(plane, name, names)
            raise UsageError(
                f"expected a queue name, but {name!r} is a job. To resume the job from its checkpoint, run: "
                f"%lakeshore requeue {name} --resume"
            )
        say([note])
    return plane


def _limits(plane: Plane, queue: str) -> Record:
    limits = capabilities(plane).limits(queue).get(queue, Limits())
    record = Record(queue=queue, **asdict(limits))
    record.shown = {**record, "names": limits_text(Limits(names=limits.names)) or None}
    return record


def _schedules(plane: Plane) -> Table:
    from lakeshore.notebook.render.values import call_shown

    rows, cells = [], []
    for schedule in capabilities(plane).schedules():
        row = summary.schedule_row(plane, schedule)
        derived = {
            "job": call_shown(schedule.envelope),
            "next": summary.next_run(row),
            "last": row["last_state"],
        }
        rows.append(row | derived)
        cells.append(summary.schedule_cells(schedule, row))
    empty = "no schedules yet. To create one, start a cell with %%lakeshore submit QUEUE --cron '0 3 * * *'"
    return Table(rows, cells[0] if cells else (), empty=empty, shown=cells)


def _next_steps(
    plane: Plane, queues: list[summary.QueueSummary], with_worker: set[str] | None, last: object
) -> list[str]:
    """Return the commands that are useful in the current state of the queues.

    `with_worker` names the queues that have a worker. It is None if an agent starts the workers.
    """
    from lakeshore.notebook.detached_workers import start_command
    from lakeshore.operations.takers import advice_for_member
    from lakeshore.planes.owners import may_change

    if not queues:
        starts_itself = with_worker is None or capabilities(plane).path is not None
        start = [] if starts_itself or not may_change(plane, None) else [start_command(plane, "gpu")]
        return [*start, "%%lakeshore run gpu at the top of a cell runs it as a job on the queue named gpu"]
    steps = []
    for queue in queues:
        queued = queue.counts[State.QUEUED]
        if queued and (queue.limits.paused or (with_worker is not None and queue.name not in with_worker)):
            command = start_command(plane, queue.name)
            if queue.limits.paused:
                command = f"%lakeshore resume {shlex.quote(queue.name)}"
            elif advice := advice_for_member(plane, queue.name):
                steps.append(f"queue {queue.name!r} has no worker. {advice}")
                continue
            steps.append(f"{command} runs its {queued} queued {plural(queued, 'job')}")
    if any(queue.counts[State.FAILED] for queue in queues):
        steps.append("%lakeshore ls --state failed shows what failed, and why")
    if last is not None:
        steps.append("%lakeshore stream _lakeshore shows your last job")
    return [*steps, "%lakeshore help lists all commands"]


def _state(plane: Plane, id: str) -> str | None:
    row = plane.get(id)
    return None if row is None else row["state"]
