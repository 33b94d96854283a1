"""``lakeshore submit``, which enqueues a call, and ``put`` and ``fetch``, which transfer job files."""

from __future__ import annotations

import contextlib
import enum
import importlib
import os
import shutil
import sys
from collections.abc import Callable
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer import Argument, Option

from lakeshore import settings
from lakeshore.base import hooks
from lakeshore.base.text import nearest, parse_assignment, parse_duration
from lakeshore.cli import output
from lakeshore.cli.jobs import find_id, find_sweep, wait_for, warnings_as_messages
from lakeshore.cli.options import (
    Id,
    Json,
    PlaneOptions,
    complete_ids,
    complete_queues,
    complete_tags,
    for_this_plane,
    read_value,
    with_options,
    with_plane,
)
from lakeshore.context import scope
from lakeshore.errors import DispatchError
from lakeshore.operations import records
from lakeshore.operations.summary import schedule_cells, schedule_row
from lakeshore.operations.why import shell_command, without_worker
from lakeshore.planes.base import capabilities, existing_row
from lakeshore.planes.contract import Plane
from lakeshore.planes.schedules import MISSED
from lakeshore.queues.stream import decode
from lakeshore.queues.sync import SyncQueue

if TYPE_CHECKING:
    from lakeshore.functions.thunk import Thunk

Key = Annotated[
    str,
    Argument(
        metavar="KEY", help="The file's key: the relative path that a job passes to run.read or run.write."
    ),
]
Root = Annotated[
    Path | None,
    Option(
        metavar="DIR",
        help="The root directory for the files that jobs read and write. Use the same value as the worker's "
        "--root. This option has no effect if you connect through a server. Default: LAKESHORE_ROOT, or the "
        "current directory.",
    ),
]
After = Annotated[
    list[str] | None,
    Option(
        metavar="JOB",
        help="Start the new job after JOB has succeeded. If JOB fails, the new job fails too. This option "
        "can be repeated.",
        autocompletion=complete_ids,
    ),
]
AfterAny = Annotated[
    list[str] | None,
    Option(
        metavar="JOB",
        help="Start the new job after JOB has finished, even if JOB failed or was cancelled. This option "
        "can be repeated.",
        autocompletion=complete_ids,
    ),
]
Arguments = Annotated[
    list[str] | None,
    Option(
        "--arg",
        "-a",
        metavar="NAME=VALUE",
        help="Pass VALUE to the function's parameter called NAME. VALUE is converted to that parameter's "
        "type. This option can be repeated.",
    ),
]


@with_options
def submit(
    options: PlaneOptions,
    function: Annotated[
        str,
        Argument(
            metavar="MODULE:FUNCTION",
            help="A function such as train:main, or a notebook such as train.ipynb.",
        ),
    ],
    arg: Arguments = None,
    grid: Annotated[
        list[str] | None,
        Option(
            metavar="NAME=LIST",
            help="Submit one job per value in LIST, as in lr=0.1,0.2. Repeat this option to submit one job "
            "per combination of values, up to 2,000,000.",
        ),
    ] = None,
    queue: Annotated[
        str | None, Option(help="The queue (default: LAKESHORE_QUEUE).", autocompletion=complete_queues)
    ] = None,
    name: Annotated[str | None, Option(help="The job's name (default: the function's name).")] = None,
    tag: Annotated[
        list[str] | None,
        Option(
            help="A tag for finding the job later. This option can be repeated.", autocompletion=complete_tags
        ),
    ] = None,
    priority: Annotated[float, Option(metavar="N", help="Jobs with a higher priority run first.")] = 0.0,
    delay: Annotated[
        str | None,
        Option(
            metavar="S", help="Delay the start by this long, in seconds or as a duration such as 5m or 2h."
        ),
    ] = None,
    retries: Annotated[
        int | None,
        Option(
            metavar="N",
            help="How many times to retry the job if it fails (default: the worker's setting, normally 1).",
        ),
    ] = None,
    timeout: Annotated[
        str | None,
        Option(
            metavar="S", help="Time limit for each attempt, in seconds or as a duration such as 5m or 2h."
        ),
    ] = None,
    ranks: Annotated[
        int | None,
        Option(
            metavar="N",
            help="Run the function in N new processes on one worker, as torchrun does, such as one for each "
            "GPU.",
        ),
    ] = None,
    resume: Annotated[
        bool,
        Option(
            "--resume",
            help="Take snapshots while the function runs, and continue from the latest one after a crash.",
        ),
    ] = False,
    after: After = None,
    after_any: AfterAny = None,
    notify: Annotated[
        bool,
        Option(
            "--notify",
            help="Send a notification when the job finishes. The destination is read from LAKESHORE_NOTIFY "
            "in the worker's environment.",
        ),
    ] = False,
    wait: Annotated[bool, Option("--wait", "-w", help="Wait for the job and print its result.")] = False,
    cron: Annotated[
        str | None,
        Option(
            metavar="TIMES",
            help="Create a schedule that submits the job repeatedly. TIMES is a cron expression: minute, "
            "hour, day, month and weekday. For example, '0 3 * * *' is daily at 03:00. If you pass --name, "
            "an existing schedule with that name is replaced.",
        ),
    ] = None,
    tz: Annotated[
        str | None,
        Option(metavar="ZONE", help="With --cron: the time zone, such as Europe/Berlin (default: UTC)."),
    ] = None,
    missed: Annotated[
        str | None,
        Option(
            metavar="once|skip|all",
            help="With --cron: what to do if scheduled times pass while no worker or server is running. "
            "'once' (the default) submits a single job to catch up, 'skip' submits none, and 'all' submits "
            "one job for each missed time.",
            autocompletion=lambda: list(MISSED),
        ),
    ] = None,
    overlap: Annotated[
        bool, Option("--overlap", help="With --cron: start a run even if the previous one has not finished.")
    ] = False,
    json: Json = False,
) -> None:
    """Submit a function call as a job and print the job id."""
    queue = queue or settings.read().queue
    if not queue:
        raise typer.BadParameter("submit: no queue specified. Pass --queue NAME or set LAKESHORE_QUEUE.")
    if cron is None and (tz or missed or overlap):
        raise typer.BadParameter("submit: --tz, --missed and --overlap require --cron.")
    if cron is not None and (wait or delay or after or after_any):
        raise typer.BadParameter(
            "submit: --cron cannot be combined with --wait, --delay, --after or --after-any."
        )
    if wait and function.endswith(".ipynb"):
        raise typer.BadParameter(
            "--wait cannot be used with a notebook. To run the notebook and wait for it, use: "
            f"{shell_command('run', function)}"
        )
    if grid and (cron is not None or wait):
        raise typer.BadParameter("submit: --grid cannot be combined with --cron or --wait.")
    seconds = None if timeout is None else read_value(parse_duration, timeout, "--timeout")
    later = 0.0 if delay is None else read_value(parse_duration, delay, "--delay")
    calls = [
        call.with_options(
            name=name, tags=tag, retries=retries, timeout=seconds, ranks=ranks, resume=resume or None
        )
        for call in make_calls(_load(function), arg, grid, is_local=options.environment.url is None)
    ]
    if function.endswith(".ipynb"):
        _note_doubts(calls[0])
    with options.opened(make=True) as plane:
        q = SyncQueue(queue, dispatch=plane)
        if cron is not None:
            queues = {schedule.name: schedule.queue for schedule in capabilities(plane).schedules()}
            with warnings_as_messages():
                schedule = q.schedule(
                    calls[0],
                    cron,
                    name=name,
                    tz=tz or "UTC",
                    missed=missed or "once",
                    overlap=overlap,
                    priority=priority,
                    notify=notify,
                )
            if schedule.name in queues:
                replaced = f"{schedule.name!r} of queue {queues[schedule.name]!r}"
                output.note(f"replaced the schedule {replaced}")
            _say_without_worker(plane, queue)
            row = schedule_row(plane, schedule)
            return output.answer(
                row, lambda row: output.print_schedules([schedule_cells(schedule, row)]), json=json
            )
        needs = [find_id(plane, ref) for ref in after or ()]
        ends = [find_id(plane, ref) for ref in after_any or ()]
        with warnings_as_messages():
            ids = q.submit_many(
                [call.after(*needs).after(*ends, any_ending=True) for call in calls],
                priority=priority,
                delay=later,
                notify=notify,
            )
        if not wait:
            _say_without_worker(plane, queue)
            return output.answer({"ids": ids} if grid else {"id": ids[0]}, "\n".join(ids), json=json)
        id = ids[0]
        typer.echo(f"submitted {id}", err=True)
        return output.answer(
            decode(wait_for(plane, id, None, quiet=json), plane, id), output.print_value, json=json
        )


def _note_doubts(call: Thunk) -> None:
    """Warn about notebook parameters that may have no effect."""
    from lakeshore.notebook_jobs.effect import check_effect
    from lakeshore.notebook_jobs.job import Notebook

    assert isinstance(call.fn, Notebook)
    for doubt in check_effect(call.fn.content, call.kwargs):
        output.note(doubt)


def _say_without_worker(plane: Plane, queue: str) -> None:
    """Warn if no worker serves the queue, which may mean that its name is misspelled."""
    with contextlib.suppress(DispatchError):  # the job is stored in any case
        if (problem := without_worker(plane, queue)) is not None:
            output.note(for_this_plane(problem))


def _load(function: str) -> Callable[..., Any]:
    """Import the function ``module:function`` or ``path/file.py:function``, or load a notebook."""
    if function.endswith(".ipynb"):
        from lakeshore.notebook_jobs.job import Notebook

        return Notebook(function)
    module, _, name = function.rpartition(":")
    if not module or not name:
        from lakeshore.notebook_jobs.job import from_text

        fix = f" {from_text(function)}" if Path(function).is_file() else ""
        raise typer.BadParameter(f"expected MODULE:FUNCTION, such as train:main, got {function!r}.{fix}")
    folder, file = Path.cwd(), None
    if module.endswith(".py"):
        file = Path(module).expanduser().absolute()
        if not file.is_file():
            raise typer.BadParameter(f"{function!r}: file {str(file)!r} not found.")
        folder, module = file.parent, file.stem
    sys.path.insert(0, str(folder))
    try:
        imported = importlib.import_module(module)
        if file is not None and not file.samefile(getattr(imported, "__file__", None) or os.devnull):
            raise ImportError(f"another module is already named {module!r}; rename your file")
        found = attrgetter(name)(imported)
    except (Exception, SystemExit) as exc:  # whatever the module raises
        meant = ""
        if isinstance(exc, AttributeError) and exc.name == name:
            meant = nearest(name, dir(exc.obj))
        message = f"{function!r}: cannot be imported ({type(exc).__name__}: {exc}).{meant}"
        raise typer.BadParameter(message) from exc
    if not callable(found):
        raise typer.BadParameter(f"{function!r}: expected a function, got {type(found).__name__}.")
    return found  # type: ignore[no-any-return]


def make_calls(
    function: Callable[..., Any],
    arg: list[str] | None,
    grid: list[str] | None = None,
    *,
    is_local: bool = True,
) -> list[Thunk]:
    """Return one call of `function` for each point of ``--grid``, with the arguments of ``--arg``.

    An enum member must be pickled, and by default workers accept pickles only on a local plane. On other
    planes, a member that is also a string or an integer is therefore sent as its plain value.
    """
    from lakeshore.functions.arguments import read_calls  # imported here to save other commands 10 ms
    from lakeshore.functions.thunk import thunk

    arguments: dict[str, str] = {}
    for name, text in (read_value(parse_assignment, each, "--arg") for each in arg or ()):
        if name in arguments:  # the last value wins, so that a wrapper script's arguments can be overridden
            output.note(f"-a {name} is given twice; the last value is used")
        arguments[name] = text
    grids = [read_value(parse_assignment, each, "--grid") for each in grid or ()]
    try:
        calls = read_calls(function, list(arguments.items()), grids, note=output.note)
        if not is_local:
            calls = [{name: _without_enum(value) for name, value in kwargs.items()} for kwargs in calls]
        return [thunk(function, **kwargs).with_any_arguments() for kwargs in calls]
    except (TypeError, ValueError) as exc:  # the arguments do not match the signature
        raise typer.BadParameter(f"{exc}") from None


def _without_enum(value: Any) -> Any:
    return value.value if isinstance(value, enum.Enum) and isinstance(value, (str, int)) else value


@with_plane
def put(
    plane: Plane,
    file: Annotated[Path, Argument(metavar="FILE", help="The file or directory to store.")],
    key: Key,
    root: Root = None,
    json: Json = False,
) -> None:
    """Store a file so that jobs can read it with run.read(KEY)."""
    from lakeshore.planes import files

    if not file.exists():
        raise typer.BadParameter(f"cannot store {str(file)!r}: file not found.")
    remote = capabilities(plane).remote
    if remote is not None:
        files.put(remote, file, key)
        return output.answer({"key": key}, f"{key}: stored", json=json)
    with scope("", root=root or settings.read().root) as context:
        path = context.write(key, dir=file.is_dir())
    try:
        if file.is_dir():
            shutil.copytree(file, path, dirs_exist_ok=True)
        elif not (path.exists() and path.samefile(file)):
            shutil.copyfile(file, path)
    except OSError as exc:
        raise typer.BadParameter(f"{str(file)!r} cannot be copied to {str(path)!r}: {exc}.") from None
    return output.answer({"key": key, "path": str(path)}, str(path), json=json)


@with_plane
def rerun(plane: Plane, ref: Id, json: Json = False) -> None:
    """Repeat a job or a sweep exactly as it was submitted, and print the new ids."""
    ids = hooks.rerun(plane, find_sweep(plane, ref))
    _say_without_worker(plane, existing_row(plane, ids[0])["queue"])
    output.answer({"ids": ids} if len(ids) > 1 else {"id": ids[0]}, "\n".join(ids), json=json)


@with_plane
def fetch(
    plane: Plane,
    ref: Id,
    key: Annotated[
        str | None,
        Argument(
            metavar="KEY",
            help="The file's key: the relative path that a job passes to run.write. For a job of the magics "
            "or of a personal token, also any file or directory that it wrote. Default: all such files.",
        ),
    ] = None,
    dest: Annotated[str | None, Argument(metavar="DEST", help="The destination file or directory.")] = None,
    root: Root = None,
    project: Annotated[
        bool,
        Option(
            "--project",
            help="Write the sources and configuration files that were recorded with the job into a new "
            "directory, whose name may follow.",
        ),
    ] = False,
    json: Json = False,
) -> None:
    """Fetch a file that a job wrote, or its present version in a running job, and print its path."""
    id = find_id(plane, ref)
    if project:
        if dest is not None:
            raise typer.BadParameter("--project takes only one directory, and writes all files into it.")
        folder, n_files = records.write_project(plane, id, key)
        output.answer({"path": str(folder), "files": n_files}, str(folder), json=json)
        return
    if key is None:
        from lakeshore.job_files import kept
        from lakeshore.operations.stored import StoredFacts

        stored = StoredFacts.of(plane, id)
        row = existing_row(plane, id, "fetch")
        is_live = row["state"] == "running" and row.get("owner")
        if not (is_live or any(file.content for file in stored.written) or kept.find(id, "")):
            queued = "is queued, and " if row["state"] == "queued" else ""
            raise typer.BadParameter(
                f"job {id} {queued}has stored no files from its directory. To get a file from run.write, add "
                "its KEY."
            )
        key = "."
    with scope("", root=root or settings.read().root):
        path = SyncQueue("-", dispatch=plane).fetch(id, key, dest)
    output.answer({"path": str(path)}, str(path), json=json)
