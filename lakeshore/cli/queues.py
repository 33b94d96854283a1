"""Commands for queues: counts, limits, pausing and schedules."""

from __future__ import annotations

import contextlib
from dataclasses import asdict
from typing import Annotated

import typer
from typer import Argument, Option

from lakeshore.base.text import visible
from lakeshore.cli import output
from lakeshore.cli.options import (
    Json,
    QueueName,
    complete_schedules,
    with_any_plane,
    with_made_plane,
    with_plane,
)
from lakeshore.cli.output import answer
from lakeshore.operations import actions
from lakeshore.operations.find import unknown_name, unknown_queue
from lakeshore.operations.status import limits_text
from lakeshore.operations.summary import schedule_cells, schedule_row, summarize_queues
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.queues.sync import SyncQueue


@with_any_plane
def list_queues(plane: Plane, json: Json = False) -> None:
    """Count the jobs in each queue by state."""
    counts = plane.queues()
    answer(counts, lambda _: output.print_queues(summarize_queues(plane, counts)), json=json)


@with_made_plane
def pause(plane: Plane, queue: QueueName, json: Json = False) -> None:
    """Pause a queue, so that none of its jobs start until you run `resume`.

    Running jobs continue, and submissions are still accepted.
    """
    _check_queue(plane, queue)
    actions.set_paused(plane, queue, True)
    _answer_limits(plane, queue, f"{queue} paused", json=json)


@with_plane
def resume(plane: Plane, queue: QueueName, json: Json = False) -> None:
    """Resume a paused queue."""
    _check_queue(plane, queue)
    actions.set_paused(plane, queue, False)
    _answer_limits(plane, queue, f"{queue} resumed", json=json)


@with_made_plane
def limit(
    plane: Plane,
    queue: QueueName,
    running: Annotated[
        int | None, Option(metavar="N", help="Maximum number of jobs that run at the same time.")
    ] = None,
    per_minute: Annotated[
        float | None, Option(metavar="N", help="Maximum number of jobs that start per minute.")
    ] = None,
    name: Annotated[
        str | None,
        Option(
            "--name",
            metavar="NAME",
            help="Apply the limits to the jobs with this name instead of the whole queue.",
        ),
    ] = None,
    none: Annotated[
        bool,
        Option(
            "--none",
            help="Remove the queue's limits. With --name, remove only the limits for jobs with that name.",
        ),
    ] = False,
    json: Json = False,
) -> None:
    """Set or show a queue's concurrency and rate limits.

    Limits apply across all workers. A limit that you omit is left unchanged.
    """
    if none or running is not None or per_minute is not None:
        _check_queue(plane, queue)
        actions.limit(plane, queue, running=running, per_minute=per_minute, name=name, clear=none)
        if name is not None and (note := unknown_name(plane, queue, name)):
            output.note(visible(note))
        if none and name is None and SyncQueue(queue, dispatch=plane).limits().names:
            output.note(
                "removed the limits for the whole queue. The limits for individual job names "
                "still apply. To remove them, run this command with --name NAME --none for each job name."
            )
    _answer_limits(plane, queue, json=json)


def _check_queue(plane: Plane, name: str) -> None:
    """Reject a job id in place of a queue name, and warn if the queue has no jobs."""
    if note := unknown_queue(plane, name):
        with contextlib.suppress(ValueError):  # a queue name may contain characters that are invalid in an id
            if (row := plane.get(name)) is not None:
                raise typer.BadParameter(
                    f"expected a queue name, but {name!r} is a job in queue {row['queue']!r}. This command "
                    "applies to a whole queue. If you meant to resume the job from its checkpoint, run: "
                    f"lakeshore requeue {name} --resume"
                )
        output.note(visible(note))


def _answer_limits(plane: Plane, queue: str, done: str | None = None, *, json: bool) -> None:
    limits = SyncQueue(queue, dispatch=plane).limits()
    text = done or f"{queue}: {limits_text(limits) or 'no limits'}"
    answer({"queue": queue, **asdict(limits)}, text, json=json)


_ACTIONS = ("list", *actions.SCHEDULE_ACTIONS)


@with_any_plane
def schedules(
    plane: Plane,
    action: Annotated[
        str,
        Argument(
            metavar="|".join(_ACTIONS),
            help="The action to apply to the named schedule: run, pause, resume or remove. If you omit the "
            "action, all schedules are listed.",
            autocompletion=lambda: list(_ACTIONS),
            show_default=False,
        ),
    ] = "list",
    name: Annotated[
        str | None, Argument(metavar="NAME", help="The schedule's name.", autocompletion=complete_schedules)
    ] = None,
    json: Json = False,
) -> None:
    """List schedules, or run, pause, resume or remove one.

    Create a schedule with `lakeshore submit ... --cron`. A schedule only submits jobs while a worker or a
    server is running on the store.
    """
    if action not in _ACTIONS:
        raise typer.BadParameter(
            f"unknown action {action!r} for schedules. Expected one of {', '.join(_ACTIONS)}."
        )
    if action == "list":
        found = capabilities(plane).schedules()
        rows = [schedule_row(plane, schedule) for schedule in found]
        return answer(
            rows, lambda _: output.print_schedules(list(map(schedule_cells, found, rows))), json=json
        )
    if not name:
        raise typer.BadParameter(f"schedules {action}: expected a schedule NAME. See: lakeshore schedules")
    if action == "run":
        if (id := actions.run_schedule(plane, name)) is not None:
            return answer({"id": id}, id, json=json)
    elif actions.change_schedule(plane, name, action):
        return answer({name: True}, f"{name} {action.removesuffix('e')}ed", json=json)
    raise typer.BadParameter(actions.schedule_not_found(plane, name))
