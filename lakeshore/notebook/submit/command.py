"""`%%lakeshore submit`: run the local part of a cell, submit its calls in one transaction, show the jobs."""

from __future__ import annotations

import argparse
import ast
import asyncio
import contextlib
import contextvars
import math
import os
import re
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import CodeType
from typing import Any

from IPython.core.error import UsageError

from lakeshore import settings, wire
from lakeshore.analysis.scopes import as_module, loads
from lakeshore.base import hooks, posix
from lakeshore.base.start_up import collector_paused
from lakeshore.base.text import age, size, timestamp
from lakeshore.errors import CaptureTooLarge
from lakeshore.functions import pickler, transport
from lakeshore.functions.arguments import read_calls
from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.capture import LargeCaptureWarning, UndefinedNameWarning
from lakeshore.functions.source import show_texts
from lakeshore.functions.thunk import TRIAL, Thunk, thunk
from lakeshore.notebook import job_refs, windows
from lakeshore.notebook.origin import origin
from lakeshore.notebook.submit import failed, hints, planner, source
from lakeshore.notebook.submit.duplicates import duplicate_note
from lakeshore.notebook.submit.following import assign_ids, existing_key_note, follow, variables_of
from lakeshore.notebook.tables import Table, say
from lakeshore.operations.members import Members
from lakeshore.operations.ownership import own_key
from lakeshore.operations.records import Recording
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane, Submission
from lakeshore.planes.hosted import host_of
from lakeshore.planes.owners import user_of
from lakeshore.planes.place import working_folder
from lakeshore.queues.batch import Batch
from lakeshore.queues.differences import EnvironmentWarning
from lakeshore.queues.job import submission
from lakeshore.queues.notice import NotifyWarning, common_name, submit_with_notice
from lakeshore.queues.sync import SyncQueue
from lakeshore.shipping import standby
from lakeshore.wire.content import Split
from lakeshore.wire.job_config import JobConfig
from lakeshore.wire.origin import Origin
from lakeshore.wire.parcel_calls import CALLS
from lakeshore.wire.ranks import check_ranks

INTERRUPT_SECONDS = 0.2
"""Maximum time until Ctrl-C reaches code that is awaiting."""
_ULID = re.compile("[0-9A-Z]{26}")
_NO_SWEEP = "--failed finishes a sweep, which is a list or dict of calls, or a --grid. Remove --failed"


@dataclass(slots=True)
class Call:
    """A function and its arguments, to be submitted as one job. `cfg` is added to the job's options."""

    fn: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    id: str = ""
    cfg: JobConfig = field(default_factory=JobConfig)

    @property
    def name(self) -> str:
        """The name of the function."""
        fn = getattr(self.fn, "func", self.fn)
        return str(getattr(fn, "__name__", type(fn).__name__))


def submit(
    shell: Any,
    options: argparse.Namespace,
    header: str,
    body: str,
    *,
    plane: Plane,
    number: str,
    text: str,
) -> None:
    """Submit the jobs of a cell. Nothing is stored if the cell cannot be submitted.

    Parameters
    ----------
    shell : InteractiveShell
        The shell whose variables the cell reads and assigns.
    options : Namespace
        The flags of `%%lakeshore submit`.
    header, body : str
        The magic line and the cell body.
    number : str
        The cell's execution count, for tracebacks.
    text : str
        The cell as written, including the magic line. It is recorded with the jobs.
    """
    __tracebackhide__ = True
    _check(shell, options, plane)
    flags = shell.compile.flags & source.FUTURES
    code = source.read(
        body,
        header=header,
        filename=f"<lakeshore cell {number}>",
        transformer=shell.input_transformer_manager,
        flags=flags,
    )
    plan = planner.plan(
        code,
        shell.user_ns,
        number=number,
        name=options.name,
        fn=options.fn,
        whole=options.cell,
        flags=flags,
    )
    if (options.arg or options.grid) and plan.shape != "def":
        flag = "-a/--arg" if options.arg else "--grid"
        for_cell = (
            " To sweep a value that a cell assigns, use %%lakeshore run --grid." if options.grid else ""
        )
        raise UsageError(
            f"{flag} passes arguments to a function, so the cell must end with a function definition (def), "
            "and otherwise contain only definitions, imports and assignments. You can also name the function "
            f"with --fn.{for_cell} Instead of a function, this cell would submit: {plan.label}"
        )
    if plan.shape == "cell":
        _check_whole_cell(options)
        with _with_advice_on_size():
            hooks.submit_whole_cell(shell, plan, options, header, body, plane=plane, number=number)
        return
    show_texts({plan.filename: "".join(code.lines).removesuffix("\n")})
    if plan.shape == "call":
        _warn_of_local_work(plan)
    shape, calls = _make_calls(shell, plan, options, flags)
    if options.ranks:
        from lakeshore.functions import fixed_ranks  # few jobs have ranks

        fixed_ranks.check_function(calls[0].fn, plan.local.body)
        fixed_ranks.check_names(loads(plan.calls or as_module()), shell.user_ns, plan.local.body)
    called = as_module(code.tree.body[len(plan.local.body)]) if plan.calls else ast.parse(f"{plan.fn}()")
    plan = replace(plan, hints=(*plan.hints, *shell._lakeshore_session.hashes.check_job(called, [])))
    _record_origin(shell, calls, number, text)
    _add_files(calls, options.queue, plane)
    _submit_calls(shell, plan, shape, calls, options, plane)
    if plan.after and not options.dry_run and options.cron is None:  # those options assign no id
        _run_rest(shell, plan, flags, shows_value=not body.rstrip().endswith(";"))


def _check_whole_cell(options: argparse.Namespace) -> None:
    """Reject the flags that only a call can have."""
    if options.failed:
        raise UsageError(_NO_SWEEP)
    for flag in ("cron", "ranks"):
        if getattr(options, flag) is not None:
            raise UsageError(
                f"--{flag} needs a call, but the whole cell would be submitted. {hints.AS_FUNCTION}"
            )


def _add_files(calls: list[Call], queue: str, plane: Plane) -> None:
    """Give the calls the files that they need on a host, or in case a worker cannot use this directory."""
    is_on_host = host_of(plane).placement() is not None
    if not is_on_host and not (standby.is_needed(plane) and working_folder() is not None):
        return
    from lakeshore.cells.clients.opened_files import opened_files  # local jobs do not need these
    from lakeshore.shipping.shipment import Shipment
    from lakeshore.shipping.standby import limits_for

    used = [part for call in calls for part in (call.fn, *call.args, *call.kwargs.values())]
    used += opened_files(used)
    if is_on_host:
        files: JobConfig = {"files": Shipment(Path.cwd(), used, plane=plane)}
    else:
        limits = limits_for(plane, queue, Path.cwd())
        files = {"standby": Shipment(Path.cwd(), used, standby=limits)}
    for call in calls:
        call.cfg.update(files)


def _run_rest(shell: Any, plan: planner.Plan, flags: int, *, shows_value: bool) -> None:
    """Run the statements after the submitted call, like the end of a cell without the magic."""
    __tracebackhide__ = True
    allowed = flags | ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    statements = shell.transform_ast(as_module(*plan.after)).body
    shown = [statements.pop()] if shows_value and isinstance(statements[-1], ast.Expr) else []
    for tree, mode in ((as_module(*statements), "exec"), (ast.Interactive(shown), "single")):
        _run_locally(compile(tree, plan.filename, mode, allowed, dont_inherit=True), shell.user_ns)


def submit_notebook(
    shell: Any, options: argparse.Namespace, file: str, *, plane: Plane, number: str, text: str
) -> None:
    """Submit a whole notebook as one job, or as one job for each point of a grid."""
    __tracebackhide__ = True
    from lakeshore.notebook_jobs.job import Notebook, runs_here, submits_itself

    if options.fn or options.cell:
        raise UsageError(
            f"--fn and --cell cannot be used when you submit a whole notebook ({file}). They apply only to "
            "cells"
        )
    if runs_here(file):  # not an error, so that the notebook's other cells still run
        say([submits_itself(file)])
        return
    _check(shell, options, plane)
    if windows.needs_thread(plane):
        posix.require("running a whole notebook as a job")
    notebook = Notebook(file)
    plan = planner.Plan("def", options.name or notebook.__name__, notebook.__name__, "", ast.Module([], []))
    shape, calls = _calls_of(notebook, shell.user_ns, options)
    _record_origin(shell, calls, number, text)
    _submit_calls(shell, plan, shape, calls, options, plane)


def _warn_of_local_work(plan: planner.Plan) -> None:
    warning = hints.local_work(plan.local.body, plan.label, counts_scripts=True)
    if warning:
        say([warning])
        sys.stdout.flush()  # show the warning before the local code blocks the kernel


def _record_origin(shell: Any, calls: list[Call], number: str, text: str) -> None:
    place = origin(shell, number=number, source=text, n_jobs=len(calls))
    for call in calls:
        call.cfg["origin"] = place


def _check(shell: Any, options: argparse.Namespace, plane: Plane) -> None:
    """Reject incompatible flags, and resolve the queue and the jobs given to `--after` and `--after-any`."""
    # Notebooks that name a queue may start its worker afterwards, such as one with other GPUs or files.
    options.starts_worker = options.queue is None
    if options.queue is None:
        options.queue = settings.read().queue or "default"
    if options.result and options.wait is None:
        raise UsageError("-r/--result requires -w/--wait. To get the result later, use %lakeshore result REF")
    if options.fn and options.cell:
        raise UsageError("--fn submits one function and --cell submits the whole cell. Use only one of them")
    if options.failed and options.key:
        raise UsageError("--key keeps the failed jobs, and --failed replaces them. Remove --key")
    if options.ranks is not None:
        check_ranks(options.ranks, "--ranks")
        if windows.needs_thread(plane):
            posix.require("running a job on several ranks")
    if options.resume and options.ranks:
        raise UsageError(
            "--resume cannot be combined with --ranks, because a job with ranks takes no snapshots. Save its "
            "progress with run.checkpoint"
        )
    _check_schedule(options)
    _check_variables(options.env)
    for refs in (options.after, options.after_any):
        refs[:] = [id for ref in refs for id in job_refs.resolve(plane, ref, shell.user_ns, newest=True)]


def _check_variables(names: list[str]) -> None:
    """Reject an `--env` that names no variable. The message omits anything that may be a value."""
    for name in names:
        if name in os.environ:
            continue
        if not re.fullmatch("[A-Z_][A-Z_0-9]*", name) or name in os.environ.values():
            raise UsageError(
                "--env takes only the name of an environment variable that is set, as in --env HF_TOKEN. Set "
                "its value in another cell, because this cell's text is stored with the job"
            )
        raise UsageError(f"--env {name}: the notebook has no such environment variable. Set it first")


def _submit_calls(
    shell: Any, plan: planner.Plan, shape: Any, calls: list[Call], options: argparse.Namespace, plane: Plane
) -> None:
    """Submit the calls, show their jobs, and wait for them if `--wait` was given."""
    __tracebackhide__ = True
    calls[0].cfg["origin"]["variables"] = " ".join(
        variables_of(plan, options)
    )  # all calls share their origin
    if options.failed and isinstance(shape, Call):
        raise UsageError(_NO_SWEEP)
    previous = _identify(shell, plan, calls, options, plane) if options.failed or len(calls) > 1 else None
    new = [call for call in calls if not call.id]
    with _warnings_as_lines(), _with_advice_on_size(), contextlib.ExitStack() as stack:
        batch = stack.enter_context(Batch(plane, {}, max_size=options.max_size))
        if options.dry_run:
            _show_dry_run(plan, new, options, plane)
            return
        if options.cron is not None:
            if options.max_size is not None:
                job = _thunk(calls[0], plan, options)
                envelope = job.__envelope__(id=TRIAL, plane=plane, split=batch.split)
                batch.check_size(len(envelope.to_bytes()))
            _schedule(plan, calls, options, plane)
            return
        items = (
            _submissions(plan, calls, options, batch, stack.enter_context(Recording(plane))) if new else []
        )
        batch.compare(options.queue)
        repeats = None
        if not (options.key or options.quiet or options.failed):
            repeats = duplicate_note(plane, options.queue, [item.envelope for item in items])
        has_page = False
        if options.notify and new and not options.quiet:
            from lakeshore.notebook.panels.surface import shows_notices  # imported lazily, see `_show`

            has_page = shows_notices(text=options.text)
        stored = submit_with_notice(plane, options.queue, items, options.notify, has_page=has_page)
        for call, id in zip(new, stored, strict=True):
            call.id = id
        ids = [call.id for call in calls]
        shape = job_refs.map_shape(shape, lambda call: call.id)
    if previous is not None and not options.quiet:
        say(previous.notes(len(calls)))
    if repeats is not None:
        say([repeats])
    if capabilities(plane).path is not None:  # other workers are probably on other machines
        say(hints.held_gpu())
    assign_ids(shell.user_ns, plan, options, shape)
    if options.starts_worker:
        windows.ensure_worker(plane, options.queue)
    by_id = dict(zip(stored, items, strict=True))
    follow(
        shell, plane, shape, ids, options, lambda: _show(plan, calls[0], by_id, ids, options, plane, has_page)
    )


def _identify(
    shell: Any, plan: planner.Plan, calls: list[Call], options: argparse.Namespace, plane: Plane
) -> failed.Previous | None:
    """Let a later `--failed` recognize the calls of a sweep. With that flag, give them the kept jobs' ids."""
    keys = failed.keys_of([_plain_thunk(call, plan) for call in calls], shell.user_ns)
    for call, key in zip(calls, keys, strict=True):
        call.cfg["call"] = key
    if not options.failed:
        return None
    place = Origin.of_table(calls[0].cfg["origin"])
    previous = failed.Previous.of(plane, keys, place, options.name, {call.name for call in calls})
    options.name = options.name or previous.name or None
    for number, id in previous.kept().items():
        calls[number].id = id
    return previous


def _make_calls(
    shell: Any, plan: planner.Plan, options: argparse.Namespace, flags: int
) -> tuple[Any, list[Call]]:
    """Run the local part of the cell. Return its calls in the structure of the source, and as a flat list."""
    __tracebackhide__ = True
    namespace = shell.user_ns
    allowed = flags | ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    local = compile(shell.transform_ast(plan.local), plan.filename, "exec", allowed, dont_inherit=True)
    expression = None
    if plan.calls is not None:
        expression = compile(plan.calls, plan.filename, "eval", flags, dont_inherit=True)
    _run_locally(local, namespace)
    if expression is None:
        name = plan.fn or ""
        fn = namespace.get(name)
        if not callable(fn):
            raise UsageError(
                f"cannot submit {name}: expected a function, got a value of type {type(fn).__name__}"
            )
        return _calls_of(fn, namespace, options)
    calls: list[Call] = []

    def collect(fn: Any, /, *args: Any, **kwargs: Any) -> Call:
        if not callable(fn):  # a decorator may return any callable object
            raise UsageError(
                f"cannot submit {getattr(fn, '__name__', type(fn).__name__)}: expected a function, got "
                f"{type(fn).__name__}. Check what the cell assigns to this name"
            )
        calls.append(Call(fn, args, kwargs))
        return calls[-1]

    make_shape = eval(expression, namespace)  # noqa: S307 - the user's own cell
    make_shape.__code__ = make_shape.__code__.replace(co_name="<module>", co_qualname="<module>")
    shape = make_shape(collect)
    if not calls:
        raise UsageError(f"there is nothing to submit, because evaluating {plan.label} produced no calls")
    return shape, calls


def _run_locally(code: CodeType, namespace: dict[str, Any]) -> None:
    """Run module-level code in the notebook's namespace, like a cell without the magic.

    A magic runs inside the kernel's event loop and cannot wait for that loop. Code that awaits therefore gets
    its own event loop, in a thread whose output goes to this cell. Ctrl-C cancels the code.
    """
    __tracebackhide__ = True
    coroutine = eval(code, namespace)  # noqa: S307 - the user's own cell
    if coroutine is None:
        return
    loop = asyncio.new_event_loop()
    task = loop.create_task(coroutine)
    context = contextvars.copy_context()
    thread = threading.Thread(target=context.run, args=(_run_loop, loop, task), daemon=True)
    thread.start()
    try:
        while thread.is_alive():
            thread.join(INTERRUPT_SECONDS)
    except KeyboardInterrupt:
        loop.call_soon_threadsafe(task.cancel)
        thread.join()
        raise
    task.result()


def _run_loop(loop: asyncio.AbstractEventLoop, task: asyncio.Task[Any]) -> None:
    try:
        loop.run_until_complete(asyncio.wait([task]))
        loop.run_until_complete(loop.shutdown_asyncgens())
    finally:
        loop.close()


def _calls_of(
    fn: Callable[..., Any], namespace: dict[str, Any], options: argparse.Namespace
) -> tuple[Any, list[Call]]:
    """Return one call with the arguments from `-a`, or a list with a call for each point of `--grid`."""
    __tracebackhide__ = True

    try:
        points = read_calls(fn, options.arg, options.grid, note=lambda line: say([line]), namespace=namespace)
    except ValueError as error:
        raise UsageError(str(error)) from error
    calls = [Call(fn, (), kwargs) for kwargs in points]
    if options.grid:
        return calls, calls
    return calls[0], calls


@contextlib.contextmanager
def _warnings_as_lines() -> Iterator[None]:
    """Print lakeshore's warnings as plain lines, without the source location inside lakeshore."""
    with warnings.catch_warnings():
        warnings.simplefilter("always", NotifyWarning)  # warn in every cell, not only in the first
        warnings.simplefilter("always", EnvironmentWarning)
        show_others = warnings.showwarning

        def show(message: Warning | str, category: type[Warning], *place: Any, **more: Any) -> None:
            if issubclass(
                category, (EnvironmentWarning, LargeCaptureWarning, NotifyWarning, UndefinedNameWarning)
            ):
                say([str(message)])
            else:
                show_others(message, category, *place, **more)

        warnings.showwarning = show
        yield


def _plain_thunk(call: Call, plan: planner.Plan) -> Thunk:
    try:
        return thunk(call.fn, *call.args, **call.kwargs)
    except TypeError as error:  # the arguments do not match the signature
        message = str(error)
        if plan.shape == "def" and not call.kwargs:
            message += " Pass arguments with -a NAME=EXPR"
        raise UsageError(message) from error


def _thunk(call: Call, plan: planner.Plan, options: argparse.Namespace) -> Thunk:
    made = _plain_thunk(call, plan).with_cfg(**call.cfg).with_any_arguments()
    if isinstance(call.fn, BodyWrapper):
        made = made.with_cfg(is_udf=True)
    if options.env:
        made = made.with_cfg(env=options.env)
    if "files" in call.cfg:  # its modules are sent with it, so it needs no git working tree
        made = made.with_options(transport="pickle")
    return made.with_options(
        retries=options.retries,
        timeout=options.timeout,
        name=options.name or call.name,
        log=True,
        capture_limit=min(filter(None, (options.max_size, settings.payload_limit())), default=None),
        tags=options.tags,
        ranks=options.ranks,
        resume=options.resume or None,
    )


def _submissions(
    plan: planner.Plan, calls: list[Call], options: argparse.Namespace, batch: Batch, recording: Recording
) -> list[Submission]:
    """Serialize all new jobs before any is stored. In a sweep, each job's key is `--key` plus its index."""
    ids: Sequence[str | None] = [None]
    stored_key = own_key(batch.plane, options.key)
    keys: Sequence[str | None] = [stored_key]
    new = [call for call in calls if not call.id]
    if "call" in calls[0].cfg:
        kept = {number: call.id for number, call in enumerate(calls) if call.id}
        names = [options.name or call.name for call in calls]
        members = Members.new(names, stored_key, variables_of(plan, options))
        members = replace(members, size=len(new), reused=list(kept.values()), places=list(kept))
        ids = members.ids()
        keys = members.keys()
        for number, call in enumerate(new):
            call.cfg["sweep"] = members.cfg(number)
    order = {name: getattr(options, name) for name in ("priority", "delay", "after", "after_any")}
    thunks = [_thunk(call, plan, options) for call in calls]
    batch.shared = {CALLS: thunks, Recording: recording}
    wanted = [job for job, call in zip(thunks, calls, strict=True) if not call.id]
    return [
        submission(job, batch=batch, id=id, key=key, **order)
        for job, id, key in zip(wanted, ids, keys, strict=True)
    ]


@contextlib.contextmanager
def _with_advice_on_size() -> Iterator[None]:
    """Add a sufficient `--max-size` to the error for an oversized job, if a larger limit would help."""
    try:
        yield
    except CaptureTooLarge as error:
        limit = settings.payload_limit()
        mebibytes = math.ceil(1.1 * error.size_bytes / 2**20)
        advice = f"Or raise the limit with --max-size {mebibytes}M."
        if limit is not None and error.size_bytes > limit:
            advice = f"LAKESHORE_MAX_PAYLOAD limits every job to {size(limit)}, regardless of --max-size."
        raise CaptureTooLarge(f"{error} {advice}") from None


def _check_schedule(options: argparse.Namespace) -> None:
    """Reject flags that cannot be combined with `--cron`, and schedule flags without `--cron`."""
    if options.cron is None:
        if options.tz or options.missed or options.overlap:
            raise UsageError("--tz, --missed and --overlap require --cron, such as --cron '0 3 * * *'")
        return
    flags = ("out", "result", "wait", "key", "delay", "after", "after_any", "failed")
    given = [f"--{name.replace('_', '-')}" for name in flags if getattr(options, name)]
    if given:
        raise UsageError(f"--cron creates a schedule, so it cannot be combined with {' or '.join(given)}")


def _schedule(plan: planner.Plan, calls: list[Call], options: argparse.Namespace, plane: Plane) -> None:
    """Create a schedule for the cell's call, and print the time of its next run."""
    if len(calls) > 1:
        raise UsageError(f"--cron can schedule only one call, but {plan.label} makes {len(calls)} calls")
    queues = {schedule.name: schedule.queue for schedule in capabilities(plane).schedules()}
    schedule = SyncQueue(options.queue, dispatch=plane).schedule(
        _thunk(calls[0], plan, options),
        options.cron,
        name=options.name,
        tz=options.tz or "UTC",
        missed=options.missed or "once",
        overlap=options.overlap,
        priority=options.priority,
        notify=options.notify,
    )
    if not options.quiet:
        if schedule.name in queues:
            say([f"replaced the schedule {schedule.name!r} of queue {queues[schedule.name]!r}"])
        sys.stdout.write(
            f"lakeshore: schedule {schedule.name} will submit its next job to {schedule.queue} at "
            f"{timestamp(schedule.next_at, tz=schedule.tz)} ({age(schedule.next_at)}). "
            "List schedules with %lakeshore schedules\n"
        )
        from lakeshore.notebook.panels.job_feeds import (  # imported lazily, see `_show`
            no_worker_note,
            worker_present,
        )

        if not worker_present(plane, schedule.queue, time.time(), user_of(plane)):
            say([no_worker_note(schedule.queue, plane)])


def _show(
    plan: planner.Plan,
    first: Call,
    items: dict[str, Submission],
    ids: list[str],
    options: argparse.Namespace,
    plane: Plane,
    has_page: bool,
) -> Any:
    """Print the hints, and show the panel of the jobs. `items` are the new ones, by id."""
    # Imported lazily, so that `--quiet` does not load the renderers.
    with collector_paused():
        from lakeshore.notebook.panels.live_panel import show_jobs

    lines = [*plan.hints, _id_hint(plane, first)]
    lines += [
        existing_key_note(plane, item.key, id, has_changed=_has_changed(plane, item, id))
        for id, item in items.items()
        if id != item.id
    ]
    say(filter(None, lines))
    return show_jobs(
        plane,
        ids,
        name=_panel_name(plan, items, ids, plane),
        text=options.text,
        waits=options.wait is not None,
        notify=common_name(list(items.values())) if has_page else None,
    )


def _panel_name(plan: planner.Plan, items: dict[str, Submission], ids: list[str], plane: Plane) -> str:
    """Return the title of the panel: the call with its argument values, or else the submitted source."""
    from lakeshore.notebook.render.values import call_shown  # imported lazily, see `_show`

    if len(ids) == 1:
        call = call_shown(plane.envelope(ids[0]))
        is_existing_job = any(id != item.id for id, item in items.items())  # its key was already in use
        if call.startswith(f"{plan.name}(") or (call and is_existing_job):
            return call
    if plan.label.partition("(")[0] == plan.name:
        return plan.label
    return f"{plan.name} ({plan.label})"


def _id_hint(plane: Plane, call: Call) -> str | None:
    """Return a hint if an argument is a job id, since the user may have meant that job's result."""
    for value in (*call.args, *call.kwargs.values()):
        if isinstance(value, str) and _ULID.fullmatch(value) and plane.get(value) is not None:
            return (
                f"{call.name}() receives the job id {value!r} as a string. "
                "To pass that job's result, use result_of(ID)"
            )
    return None


def _has_changed(plane: Plane, item: Submission, id: str) -> bool:
    """Return whether a submission differs from the existing job that has its key."""
    stored = job_refs.envelope_of(plane, id)
    return stored is None or _content(stored) != _content(wire.Envelope.from_bytes(item.envelope))


def _content(envelope: wire.Envelope) -> tuple[Any, ...]:
    """Return the parts of an envelope that differ if the cell has changed."""
    fn = envelope.fn
    text = str(fn.get("source") or "")
    return fn.get("kind"), fn.get("ranks"), fn.get("module"), text, *envelope.shown


def _show_dry_run(plan: planner.Plan, calls: list[Call], options: argparse.Namespace, plane: Plane) -> None:
    from IPython.display import display

    rows: list[tuple[str, str, str, str, str]] = []
    for call in calls:
        job = _thunk(call, plan, options)
        split = Split(lambda: True)  # measures large data without copying it
        envelope = job.__envelope__(id=TRIAL, plane=plane, key=None, parent=None, split=split)
        fn = envelope.fn
        argument_bytes = sum(map(pickler.size_of, job.arguments()))
        if "module" in fn:
            rows.append((call.name, plan.label, f"reference {fn['module']}:{fn['qualname']}", size(0), ""))
        else:
            function_bytes = max(0, len(envelope.to_bytes()) + split.size - argument_bytes)
            rows.append((call.name, plan.label, "by value", size(function_bytes), fn["runtime"]["python"]))
            captures = transport.capture_report(call.fn)
            rows += [(name, "captured", kind, size(n_bytes), "") for name, kind, n_bytes in captures]
        rows.append(("arguments", str(len(job.arguments())), "packed", size(argument_bytes), ""))
    columns = ("name", "what", "type", "size", "python")
    display(Table((dict(zip(columns, row, strict=True)) for row in rows), columns))
