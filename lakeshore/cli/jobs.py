"""Commands for jobs and workers."""

from __future__ import annotations

import contextlib
import math
import sys
import warnings
from collections.abc import Callable, Collection, Iterator
from functools import partial, wraps
from typing import Annotated, Any, Concatenate, cast

import typer
from typer import Argument, Option

from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import (
    parse_argument,
    parse_duration,
    parse_moment,
    visible,
)
from lakeshore.cli import options, output
from lakeshore.cli.options import (
    Id,
    Ids,
    Json,
    P,
    Queue,
    QueueOption,
    R,
    States,
    Timeout,
    complete_tags,
    read_value,
    with_any_plane,
    with_options,
    with_plane,
)
from lakeshore.cli.output import FAILED, answer, progress_bar
from lakeshore.errors import DispatchError, UnknownInvocation, WaitTimeout
from lakeshore.operations import actions, wait
from lakeshore.operations.find import (
    MAX_NAMES,
    check_one_notebook,
    find_ids,
    full_id,
    namesake_hint,
    queue_not_found,
    rows_of,
    stored_members,
)
from lakeshore.operations.members import Members
from lakeshore.operations.metrics import status_of
from lakeshore.operations.mismatch import inventories_of
from lakeshore.operations.ownership import of_owner, own_jobs, selected_owner, selecting
from lakeshore.operations.shown_workers import shown_workers
from lakeshore.operations.status import limits_of, limits_text
from lakeshore.operations.summary import JobSummary, describe, listed_envelope, summarize
from lakeshore.operations.why import explain, shell_command
from lakeshore.operations.why import why as why_row
from lakeshore.planes.base import capabilities, existing_row
from lakeshore.planes.contract import Plane
from lakeshore.planes.workers import is_gone, none_for
from lakeshore.queues.stream import Stream, decode
from lakeshore.states import TERMINAL, State, parse_states

Since = Annotated[int, Option(help="Skip all entries up to and including this sequence number.")]
Owner = Annotated[
    str | None,
    Option(
        metavar="USER",
        help="Select the jobs of this user, or of everyone with '*'. With a personal token, the default is "
        "your own jobs.",
    ),
]
_REFRESH_SECONDS = 0.5
_OUTAGE_SECONDS = 300.0
"""How long a waiting command tolerates an unavailable control plane, for example during a restart."""
_MAX_REMOTE_SUMMARIES = 50
"""A longer list from a control plane omits the columns that need further requests for each job."""
_UNBLOCKED = ("running", "turn", *TERMINAL)
"""The causes of `Why` that are not a problem."""


@with_any_plane
def list_jobs(
    plane: Plane,
    queue: Queue = None,
    queue_option: QueueOption = None,
    state: States = None,
    tag: Annotated[
        list[str] | None,
        Option(help="Only jobs with this tag. Repeat to require several tags.", autocompletion=complete_tags),
    ] = None,
    name: Annotated[str | None, Option(help="Only jobs with this name or function name.")] = None,
    owner: Annotated[str | None, Option(metavar="USER", help="Only jobs of this user.")] = None,
    arg: Annotated[
        list[str] | None,
        Option(
            "--arg",
            "-a",
            metavar="NAME=VALUE",
            help="Only jobs called with this argument. This option can be repeated.",
        ),
    ] = None,
    since: Annotated[
        str | None,
        Option(
            metavar="AGE",
            help="Only jobs submitted since this time: an age such as 2d or 3h, or a date such as "
            "2026-05-04.",
        ),
    ] = None,
    until: Annotated[str | None, Option(metavar="AGE", help="Only jobs submitted before this time.")] = None,
    limit: Annotated[int, Option("-n", "--limit", min=1, help="Maximum number of jobs.")] = 20,
    before: Annotated[
        str | None,
        Option(
            metavar="ID",
            help="Only jobs submitted before job ID. To see the next page, pass the last id shown.",
        ),
    ] = None,
    json: Json = False,
) -> None:
    """List jobs, newest first."""
    queue = queue or queue_option
    states = read_states(state, tuple(State))
    search: dict[str, Any] = {
        "tags": tag,
        "name": name,
        "args": dict(read_value(parse_argument, text, "--arg") for text in arg or ()),
        "since": None if since is None else read_value(parse_moment, since, "--since"),
        "until": None if until is None else read_value(parse_moment, until, "--until"),
    }
    search = {name: value for name, value in search.items() if value} | of_owner(owner)
    if queue in tuple(State) and queue not in plane.queues():
        raise typer.BadParameter(
            f"{queue!r} is a state, not a queue. Use --state {','.join([*(states or ()), queue])}."
        )
    if before:
        before = full_id(plane, before)
    rows = list(rows_of(plane, queue, state=states, limit=limit, before=before, **search))
    if json:
        if capabilities(plane).path is not None:
            return answer([_for_json(summarize(plane, row)) for row in rows], "", json=True)
        return answer(rows, "", json=True)
    row_only = capabilities(plane).remote is not None and len(rows) > _MAX_REMOTE_SUMMARIES
    output.print_jobs([summarize(plane, row, row_only=row_only) for row in rows])
    if len(rows) == limit and sys.stderr.isatty():
        output.note(f"for older jobs, add --before {rows[-1]['id']}")
    if not rows:
        _say_if_unknown(plane, queue)
    shown = {queue} if queue else {row["queue"] for row in rows if row["state"] == State.QUEUED}
    for name, limits in limits_of(plane, queue).items():
        if name in shown:
            status = "is paused. Run:" if limits.paused else f"has limits: {limits_text(limits)}. See:"
            command = shell_command("resume" if limits.paused else "limit", name)
            output.note(f"queue {visible(name)!r} {status} {visible(command)}")
    return None


def _say_if_unknown(plane: Plane, queue: str | None) -> None:
    if queue is not None and (note := queue_not_found(plane, queue)):
        output.note(visible(note))


def _for_json(job: JobSummary) -> dict[str, Any]:
    """Return a job's row with its name, and with its notebook and cell if a magic submitted it."""
    origin = job.origin
    place = {"notebook": origin.path or None, "cell": origin.cell, "source": origin.source}
    return {"id": job.row["id"], "name": job.name or None, **job.row, **(place if origin.source else {})}


@with_plane
def show(plane: Plane, ref: Id, owner: Owner = None, json: Json = False) -> None:
    """Show the details of one job."""
    with selecting(owner):
        id = find_id(plane, ref)
    if (row := plane.get(id)) is None:
        raise _not_found(plane, ref)
    job = describe(plane, {"id": id, **row})
    fields = _for_json(job.summary) | {"needs": job.needs}
    if job.usage is not None:
        fields["usage"] = job.usage._asdict()
    reason = None
    if job.is_waiting:
        with contextlib.suppress(DispatchError):
            reason = options.for_this_plane(explain(plane, id))
    if reason is not None and reason.cause not in _UNBLOCKED:
        fields["problem"] = str(reason)
    answer(fields, lambda _: output.print_job(job.fields(reason, "lakeshore")), json=json)


@with_plane
def stack(plane: Plane, ref: Id, json: Json = False) -> None:
    """Show where the code of a running job is."""
    from lakeshore.operations.stack import stack_text

    id = find_id(plane, ref)
    text = stack_text(plane, id)
    answer({"id": id, "stack": text}, text.rstrip("\n"), json=json)


def _after_timeout(plane: Plane, id: str, advice: str) -> str:
    """Return the end of a timeout's message: what blocks the job, or else the advice on how to continue."""
    with contextlib.suppress(DispatchError):
        why = options.for_this_plane(explain(plane, id))
        if why.cause not in _UNBLOCKED:
            return f": {why!r}"
    return f". The job is still queued or running. {advice}"


@with_plane
def why(plane: Plane, ref: Id, json: Json = False) -> None:
    """Explain why a job is not running, and suggest a fix."""
    id = find_id(plane, ref)
    reason = options.for_this_plane(explain(plane, id))
    fields = {"id": id, "cause": reason.cause, "text": reason.text, "command": reason.command}
    answer(fields, repr(reason), json=json)


def _with_patient_plane(command: Callable[Concatenate[Plane, P], R]) -> Callable[P, R]:
    """Like `with_plane`, but tolerate a longer outage of the control plane. For commands that wait."""

    @wraps(command)
    def call(plane_options: options.PlaneOptions, /, *args: P.args, **kwargs: P.kwargs) -> R:
        timeout = _seconds(cast("str | None", kwargs.get("timeout")))
        patience = _OUTAGE_SECONDS if timeout is None else min(timeout, _OUTAGE_SECONDS)
        with plane_options.opened(patience=max(patience, options.FIRST_TIMEOUT)) as plane:
            return command(plane, *args, **kwargs)

    return with_options(call)


@_with_patient_plane
def result(plane: Plane, ref: Id, timeout: Timeout = None, json: Json = False) -> None:
    """Wait for a job and print its result."""
    id = find_id(plane, ref)
    packed = wait_for(plane, id, _seconds(timeout), quiet=json)
    answer(decode(packed, plane, id), output.print_value, json=json)


def patient(plane: Plane) -> Plane:
    """Return a view of the plane that retries for longer if the control plane is unavailable."""
    remote = capabilities(plane).remote
    return plane if remote is None else remote.with_timeout(_OUTAGE_SECONDS)


def _seconds(timeout: str | None) -> float | None:
    return None if timeout is None else read_value(parse_duration, timeout, "--timeout")


def wait_for(plane: Plane, id: str, timeout: float | None, *, quiet: bool) -> bytes:
    """Wait for a job's packed result, and display the job's progress on a terminal."""
    patient_plane = patient(plane)
    has_bar = sys.stderr.isatty() and not quiet
    with progress_bar(id, quiet=quiet) as show_progress:
        try:
            return wait.wait_for(
                patient_plane,
                id,
                timeout,
                watch=wait.Watch(plane, lambda plane, row: options.for_this_plane(why_row(plane, row))),
                on_stall=_print_stall,
                interval=_REFRESH_SECONDS if has_bar else math.inf,
                on_wake=(lambda: show_progress(*progress_of(patient_plane, id))) if has_bar else None,
            )
        except WaitTimeout:
            state = _after_timeout(plane, id, f"To keep waiting, run: lakeshore result {shorten_ids(id)}")
            raise WaitTimeout(f"result: the job did not finish within {timeout:g} s{state}") from None


def _print_stall(id: str, reason: str) -> None:
    output.note(f"waiting for {id}: {visible(reason)}")


def progress_of(plane: Plane, id: str) -> tuple[float, float | None, str | None]:
    """Return a job's latest progress, or its state if the job reports no progress."""
    if (progress := status_of(plane, id).progress) is None:
        row = plane.get(id)
        return 0.0, None, None if row is None else row["state"]
    return _finite(progress.done) or 0.0, _finite(progress.total), progress.note


def _finite(number: float | None) -> float | None:
    return number if number is not None and math.isfinite(number) else None


@_with_patient_plane
def stream(plane: Plane, ref: Id, since: Since = -1, timeout: Timeout = None, json: Json = False) -> None:
    """Print the values that a job yields as they arrive, one per line."""
    values = Stream(patient(plane), find_id(plane, ref), since=since, timeout=_seconds(timeout))
    run: int | None = None
    with _reading(values, "stream", "yielded"):
        for value in values:
            if run is not None and values.run != run:
                output.note(f"job {values.id} restarted (attempt {values.attempt}):")
            run = values.run
            output.print_line(value, json=json)


@_with_patient_plane
def logs(
    plane: Plane,
    ref: Id,
    since: Since = -1,
    tail: Annotated[
        int | None, Option("--tail", "-n", min=0, help="Print only this many lines from the end.")
    ] = None,
    follow: Annotated[
        bool, Option("--follow/--no-follow", "-f", help="Keep printing output until the job finishes.")
    ] = True,
    timeout: Timeout = None,
    json: Json = False,
) -> None:
    """Print a job's output as it arrives."""
    id = find_id(plane, ref)
    entries = Stream(patient(plane), id, since=since, timeout=0, journal=f"{id}.log", raises=False)
    coloured: set[bool] = set()
    try:
        if tail is not None or not follow:
            earlier: list[dict[str, Any]] = []
            with contextlib.suppress(WaitTimeout):
                earlier.extend(entries)
            for entry in earlier if tail is None else output.last_lines(earlier, tail):
                print_entry(entry, coloured, json=json)
        if follow:
            entries.timeout = _seconds(timeout)
            with _reading(entries, "logs", "printed"):
                for entry in entries:
                    print_entry(entry, coloured, json=json)
            row = None if json else plane.get(id)
            if row is not None and row["state"] == State.FAILED:
                reason = visible(str(row["error"]).partition("\n")[0])
                output.note(f"the job failed: {reason}. For details, run: lakeshore result {id}")
    finally:
        for err in coloured:
            typer.echo(output.RESET, nl=False, err=err)


def print_entry(entry: dict[str, Any], coloured: set[bool], *, json: bool) -> None:
    """Print a log entry. If the entry sets a color, add to `coloured` whether it went to stderr."""
    if json:
        output.print_line(entry, json=True)
    elif "text" in entry:
        err = entry["stream"] == "stderr"
        colours = output.has_colours(sys.stderr if err else sys.stdout)
        text = output.log_text(entry["text"], colours=colours)
        if "\x1b" in text:
            coloured.add(err)
        typer.echo(text, nl=False, err=err)
    else:
        display = entry["display"]
        rich = ", ".join(str(mime) for mime in display if mime != "text/plain")
        text = f"{display.get('text/plain', '')}{f' [{rich}]' if rich else ''}"
        typer.echo(visible(text))


@contextlib.contextmanager
def _reading(values: Stream, command: str, did: str) -> Iterator[None]:
    """Reword a stream's timeout for the command line, and include the command that continues reading."""
    try:
        with warnings_as_messages():
            yield
    except WaitTimeout:
        id = values.id
        since = f" --since {values.cursor}" if values.cursor >= 0 else ""
        state = _after_timeout(
            values.plane, id, f"To keep reading, run: lakeshore {command} {shorten_ids(id)}{since}"
        )
        raise WaitTimeout(f"timed out: the job {did} nothing new for {values.timeout:g} s{state}") from None


@contextlib.contextmanager
def warnings_as_messages() -> Iterator[None]:
    """Print the warnings from a block as plain messages, without a source location."""
    with warnings.catch_warnings():
        warnings.simplefilter("always")
        # While Python exits, it applies the filters of the last warning, and would report the open plane.
        warnings.simplefilter("ignore", ResourceWarning)
        warnings.showwarning = lambda message, *_: output.note(message)
        yield


Yes = Annotated[bool, Option("--yes", "-y", help="Do not ask for confirmation before changing several jobs.")]
OfQueue = Annotated[
    str | None, Option("--queue", help="Select only jobs in this queue. Requires --all or --state.")
]


@with_plane
def cancel(
    plane: Plane,
    refs: Ids = None,
    state: States = None,
    queue: OfQueue = None,
    everything: Annotated[
        bool, Option("--all", help="Cancel all queued and running jobs in the queue given by --queue.")
    ] = False,
    owner: Owner = None,
    yes: Yes = False,
    json: Json = False,
) -> None:
    """Cancel queued or running jobs."""
    with selecting(owner):
        ids = _choose(plane, "cancel", refs, state, queue, everything=everything, yes=yes)
    _answer_changed(
        actions.cancel(plane, ids), "cancelled", dict.fromkeys(ids, "has already finished"), json=json
    )


@with_plane
def interrupt(
    plane: Plane,
    refs: Ids = None,
    state: States = None,
    queue: OfQueue = None,
    everything: Annotated[
        bool, Option("--all", help="Interrupt all queued and running jobs in the queue given by --queue.")
    ] = False,
    owner: Owner = None,
    yes: Yes = False,
    json: Json = False,
) -> None:
    """Raise KeyboardInterrupt in running jobs.

    A job that catches it and returns has succeeded. Any other job is cancelled, and so is a queued one.
    """
    from lakeshore.operations import interrupts

    with selecting(owner):
        ids = _choose(plane, "interrupt", refs, state, queue, everything=everything, yes=yes)
    outcomes = interrupts.interrupt(plane, ids)
    changed = {id: outcome.sent for id, outcome in outcomes.items()}
    reasons = {id: f"was not interrupted. {outcome.reason}" for id, outcome in outcomes.items()}
    _answer_changed(changed, "interrupted", reasons, json=json)


@with_plane
def requeue(
    plane: Plane,
    refs: Ids = None,
    state: States = None,
    queue: OfQueue = None,
    everything: Annotated[
        bool, Option("--all", help="Requeue all failed and cancelled jobs in the queue given by --queue.")
    ] = False,
    resume: Annotated[
        bool, Option("--resume", help="Resume from the job's snapshot or checkpoint, if it saved one.")
    ] = False,
    owner: Owner = None,
    yes: Yes = False,
    json: Json = False,
) -> None:
    """Queue failed or cancelled jobs again, with the code as it was submitted.

    If other jobs failed because they depend on a requeued job, they are queued again too.
    """
    with selecting(owner):
        ids = _choose(plane, "requeue", refs, state, queue, everything=everything, yes=yes)
    outcomes = actions.requeue(plane, ids, resume=resume)
    changed = {id: outcome.requeued for id, outcome in outcomes.items()}
    reasons = {id: outcome.reason for id, outcome in outcomes.items()}
    if any(changed.values()) and not json:
        output.note("a requeued job runs the code as it was submitted. To run changed code, submit it again")
    _answer_changed(changed, "queued again", reasons, json=json)


def _choose(
    plane: Plane,
    verb: str,
    refs: list[str] | None,
    state: list[str] | None,
    queue: str | None,
    *,
    everything: bool,
    yes: bool,
) -> list[str]:
    """Return the ids of the jobs to change. Ask for confirmation if there are more jobs than arguments."""
    sources = actions.states_for(verb)
    if bool(refs) + bool(state) + everything != 1 or (refs and queue) or (everything and not queue):
        options_given = {"--state": ",".join(state or ()), "--queue": queue}
        given = [*(refs or ()), *(f"{flag} {value}" for flag, value in options_given.items() if value)]
        given += ["--all"] if everything else []
        raise typer.BadParameter(
            f"specify which jobs to {verb}; got {repr(' '.join(given)) if given else 'no arguments'}. Use "
            "exactly one of these forms: (1) job ids or names; (2) --queue Q --all; (3) --state "
            f"{','.join(sources)} [--queue Q]."
        )
    if refs:
        ids = []
        for ref in refs:
            named = _find(plane, ref)
            # If several jobs have this name, select the ones that the command can change.
            ids += [id for id in named if (row := plane.get(id)) and row["state"] in sources] or named[:1]
    else:
        ids = actions.select(plane, queue, read_states(state, sources) or sources)
        if not ids:
            _say_if_unknown(plane, queue)
    ids = list(dict.fromkeys(ids))
    if len(ids) > max(1, len(refs or ())) and not yes:
        whose = f" of {owner}" if (owner := selected_owner(plane)) else ""
        matching = f" that match {visible(', '.join(refs))}, in any queue" if refs else ""
        confirm(verb, len(ids), whose + matching)
    return ids


def confirm(verb: str, n_jobs: int, matching: str) -> None:
    """Ask whether to change several jobs, and raise unless the user agrees."""
    try:
        typer.confirm(f"{verb} all {n_jobs} jobs{matching}?", abort=True, err=True)
    except typer.Abort:
        raise typer.BadParameter(
            f"nothing was changed. To {verb} {n_jobs} jobs without a confirmation prompt, pass --yes."
        ) from None


def _answer_changed(changed: dict[str, bool], done: str, reasons: dict[str, str], *, json: bool) -> None:
    """Report which jobs were changed and why the others were not. Exit with 1 unless all were changed."""
    lines = [f"{id} {done if is_changed else reasons[id]}" for id, is_changed in changed.items()]
    answer(changed, "\n".join(lines or ["no matching jobs"]), json=json)
    if not all(changed.values()):
        raise typer.Exit(FAILED)


@with_plane
def tag(
    plane: Plane,
    ref: Id,
    tags: Annotated[
        list[str] | None, Argument(metavar="TAG", help="Tags to add.", autocompletion=complete_tags)
    ] = None,
    remove: Annotated[
        list[str] | None,
        Option(
            metavar="TAG", help="Remove this tag. This option can be repeated.", autocompletion=complete_tags
        ),
    ] = None,
    json: Json = False,
) -> None:
    """Add or remove a job's tags, and print the resulting tags."""
    id = find_id(plane, ref)
    now = actions.tag(plane, id, tags or (), remove or ())
    answer({"id": id, "tags": now}, ", ".join(now) or "no tags", json=json)


@with_plane
def rename(
    plane: Plane,
    ref: Id,
    name: Annotated[str, Argument(metavar="NAME", help="The new name.")],
    json: Json = False,
) -> None:
    """Give a job another name, by which it is listed and found."""
    id = find_id(plane, ref)
    actions.rename(plane, id, name)
    answer({"id": id, "name": name}, f"renamed {id} to {name}", json=json)


@with_plane
def share(plane: Plane, ref: Id, json: Json = False) -> None:
    """Let the other members of a lab read a job or a sweep."""
    ids = find_sweep(plane, ref)
    actions.share(plane, ids, is_shared=True)
    _answer_changed(dict.fromkeys(ids, True), "is shared", {}, json=json)


@with_plane
def unshare(plane: Plane, ref: Id, json: Json = False) -> None:
    """Make a shared job or sweep private again."""
    ids = find_all(plane, ref)  # an earlier job of that name must not stay shared
    actions.share(plane, ids, is_shared=False)
    _answer_changed(dict.fromkeys(ids, True), "is private", {}, json=json)


@with_any_plane
def list_workers(
    plane: Plane,
    queue: Queue = None,
    queue_option: QueueOption = None,
    everyone: Annotated[
        bool, Option("--all", help="Include workers that have exited or stopped polling for jobs.")
    ] = False,
    json: Json = False,
) -> None:
    """List the workers that have polled for jobs."""
    queue = queue or queue_option
    rows = [{**worker, "gone": is_gone(worker)} for worker in shown_workers(plane, queue)]
    inventories = inventories_of(plane, [row for row in rows if not row["gone"]])
    for row in rows:
        if (inventory := inventories.get(str(row["worker_id"]))) is not None:
            row["inventory"] = inventory.to_data()
    empty = None
    if queue is not None and all(row["gone"] for row in rows):
        empty = none_for(queue, [worker for worker in plane.workers() if not is_gone(worker)])
    answer(
        rows,
        partial(output.print_workers, inventories=inventories, with_gone=everyone, if_empty=empty),
        json=json,
    )


def read_states(texts: list[str] | None, allowed: Collection[State]) -> list[State] | None:
    """Parse `--state`. Return None if the option is not given."""
    return read_value(lambda text: parse_states(text, allowed), ",".join(texts), "--state") if texts else None


def _find(plane: Plane, ref: str) -> list[str]:
    if ids := find_ids(plane, ref):
        check_one_notebook(plane, ref, ids)
        return ids
    raise _not_found(plane, ref)


def find_all(plane: Plane, ref: str) -> list[str]:
    """Return the ids of the jobs that `ref` refers to, however many have that name."""
    ids = _find(plane, ref)
    if len(ids) < MAX_NAMES:
        return ids
    return [row["id"] for row in rows_of(plane, name=ref, limit=sys.maxsize, **own_jobs(plane))]


def find_sweep(plane: Plane, ref: str) -> list[str]:
    """Return the jobs of the newest sweep that is named `ref`, or else the job of `find_id`."""
    newest = existing_row(plane, _find(plane, ref)[0])
    members = Members.of(listed_envelope(plane, newest["id"]))
    if members is not None and members.name == ref:
        return stored_members(plane, members, newest["queue"])
    return [find_id(plane, ref)]


def _not_found(plane: Plane, ref: str) -> UnknownInvocation:
    hint = namesake_hint(plane, ref)
    return UnknownInvocation(
        f"job {ref!r} not found by id, start or end of an id, key or name.{hint} See: lakeshore ls"
    )


def find_id(plane: Plane, ref: str) -> str:
    """Return the id of the job that `ref` refers to. If several jobs have that name, return the newest.

    Raises
    ------
    UnknownInvocation
        If no job matches, or `ref` is the start or the end of more than one id.
    """
    ids = _find(plane, ref)
    if len(ids) > 1:
        output.note(f"{len(ids)} jobs are named {ref!r}; using the newest, {ids[0]}")
    return ids[0]
