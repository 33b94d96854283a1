"""The subcommands of the magics, each with its summary and its arguments."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Collection, Mapping

from lakeshore.base.text import (
    parse_age,
    parse_filter,
    parse_moment,
)
from lakeshore.cell_jobs.client.flags import add_load, add_run
from lakeshore.notebook.arguments import (
    Parser,
    add_ref,
    duration,
    finite_number,
    parsed_by,
    port_number,
    positive_integer,
)
from lakeshore.notebook.submit.flags import add_submit
from lakeshore.operations import kernel_help
from lakeshore.operations.connect import HELP
from lakeshore.states import TERMINAL, State, parse_states


def sentence(summary: str) -> str:
    """Return the summary of a command or an action as the first sentence of its help."""
    return f"{summary[0].upper()}{summary[1:]}."


def _add_action(actions: argparse._SubParsersAction[Parser], name: str, summary: str) -> Parser:
    return actions.add_parser(name, help=summary, description=sentence(summary))


def _release(p: Parser) -> None:
    p.add_argument("queue", nargs="?", metavar="QUEUE", help="only the workers of this queue (default: all)")


def _fetch(p: Parser) -> None:
    add_ref(p)
    p.add_argument("files", nargs="*", metavar="FILE", help="fetch only these files, directories or patterns")
    p.add_argument("--force", action="store_true", help="replace local files that have changed")
    p.add_argument(
        "--wait",
        action="store_true",
        help="wait until the job has ended, instead of fetching the present versions",
    )
    what = "write the sources and configuration files that were recorded with the job into a new directory"
    p.add_argument("--project", nargs="?", const="", metavar="DIR", help=what)


def _state(p: Parser, allowed: Collection[State]) -> None:
    p.add_argument(
        "--state",
        type=parsed_by(lambda text: parse_states(text, allowed)),
        action="extend",
        metavar="STATE",
        help=f"filter by state: {', '.join(sorted(allowed))}. For several states, repeat this option or "
        "separate them with commas.",
    )


def _most(p: Parser, default: int, what: str) -> None:
    what = f"maximum number of {what} (default: {default})"
    p.add_argument("-n", "--limit", type=positive_integer, default=default, metavar="N", help=what)


def _ls(p: Parser) -> None:
    p.add_argument("queue", nargs="?", metavar="QUEUE", help="filter by queue")
    _state(p, tuple(State))
    add = p.add_argument
    add(
        "--tag",
        metavar="TAG",
        action="append",
        dest="tags",
        help="filter by tag. This option can be repeated.",
    )
    add("--name", metavar="NAME", help="filter by job name or function name")
    add("--owner", metavar="USER", help="filter by owner")
    what = "filter by argument value. This option can be repeated."
    add(
        "-a",
        "--arg",
        metavar="NAME=EXPR",
        type=parsed_by(parse_filter),
        action="append",
        default=[],
        help=what,
    )
    what = "show only jobs submitted since this time, given as an age (2d, 3h) or a date (2026-05-04)"
    add("--since", metavar="AGE", type=parsed_by(parse_moment), help=what)
    add(
        "--until",
        metavar="AGE",
        type=parsed_by(parse_moment),
        help="show only jobs submitted before this time, given as an age (2d) or a date",
    )
    _most(p, 20, "jobs")
    add(
        "--before",
        metavar="ID",
        help="show the next page of jobs; ID is the id of the last job on the current page",
    )


def _stream(p: Parser) -> None:
    add_ref(p)
    p.add_argument(
        "--since",
        type=int,
        default=-1,
        metavar="N",
        help="show the job's stream starting after entry number N (default: show all entries)",
    )
    p.add_argument("--wait", action="store_true", help="block until the job finishes")
    p.add_argument(
        "--allow-pickled",
        action="store_true",
        help="trust this store or control plane from now on, even if other users can write to it, so that "
        "your jobs' displays may run scripts and their variables may be loaded",
    )
    p.add_argument("--text", action="store_true", help="display plain text instead of a widget")


def _rank(p: Parser, what: str) -> None:
    what = f"put the best job first, by the last or by the best value of its curve{what}"
    p.add_argument("--rank", choices=("last", "best"), help=what)


def _table(p: Parser) -> None:
    add_ref(p)
    _rank(p, ". 'best' also adds columns with the best values.")
    p.add_argument("--metric", metavar="NAME", help="metric to rank by (default: the main one)")


def _compare(p: Parser) -> None:
    p.add_argument(
        "refs",
        nargs="*",
        metavar="REF",
        help="the jobs to compare. A single job stands for the recent runs of its cell. By default, the cell "
        "that was repeated last is compared.",
    )
    _most(p, 10, "runs of a cell; a sweep counts as one")
    _rank(p, "")
    p.add_argument("--text", action="store_true", help="display plain text instead of a widget")


def _rename(p: Parser) -> None:
    add_ref(p)
    p.add_argument("name", metavar="NAME", help="the new name")


def _logs(p: Parser) -> None:
    add_ref(p)
    p.add_argument("-n", "--tail", type=positive_integer, metavar="N", help="show only the last N lines")


def _debug(p: Parser) -> None:
    add_ref(p)
    p.add_argument(
        "--allow-pickled",
        action="store_true",
        help="load objects such as arrays even if other users can write to the store or control plane. Those "
        "users could then run their own code in this kernel. You need to pass this option only once for each "
        "store or control plane.",
    )


def _refs(p: Parser, nargs: str) -> None:
    what = "job ids, their starts or ends, idempotency keys, or variables that hold job ids"
    p.add_argument("refs", nargs=nargs, metavar="REF", help=what)


def _wait(p: Parser) -> None:
    _refs(p, "+")
    p.add_argument(
        "--timeout", type=duration, metavar="SECONDS", help="maximum time to wait (the jobs keep running)"
    )


def _result(p: Parser) -> None:
    add_ref(p)
    p.add_argument(
        "--timeout", type=duration, default=30.0, metavar="SECONDS", help="maximum time to wait (default: 30)"
    )


def _notebook(p: Parser) -> None:
    add_ref(p)
    p.add_argument("file", metavar="FILE", help="path of the file to write")
    p.add_argument("--html", action="store_true", help="also write an HTML version next to FILE")


def _jobs_or_queue(p: Parser, verb: str, states: str) -> None:
    _refs(p, "*")
    p.add_argument("--queue", metavar="Q", help=f"queue in which to {verb} all jobs (requires --all)")
    p.add_argument(
        "--all", action="store_true", help=f"{verb} all {states} jobs in the queue given by --queue"
    )
    _owner(p)


def _owner(p: Parser) -> None:
    what = (
        "select the jobs of this user, or of everyone with '*'. With a personal token, the default is yours."
    )
    p.add_argument("--owner", metavar="USER", help=what)


def _show(p: Parser) -> None:
    add_ref(p)
    _owner(p)


def _cancel(p: Parser) -> None:
    _jobs_or_queue(p, "cancel", "queued and running")


def _interrupt(p: Parser) -> None:
    _jobs_or_queue(p, "interrupt", "queued and running")


def _requeue(p: Parser) -> None:
    _jobs_or_queue(p, "requeue", "failed and cancelled")
    p.add_argument(
        "--resume",
        action="store_true",
        help="resume from the job's snapshot or checkpoint instead of starting over",
    )


def _rerun(p: Parser) -> None:
    add_ref(p)
    p.add_argument("--wait", action="store_true", help="block until the new jobs finish")
    p.add_argument("--text", action="store_true", help="display plain text instead of a widget")


def _tag(p: Parser) -> None:
    add_ref(p)
    p.add_argument("tags", nargs="*", metavar="TAG", help="tags to add")
    p.add_argument(
        "--remove", metavar="TAG", action="append", help="remove this tag. This option can be repeated."
    )


def _queue(p: Parser) -> None:
    p.add_argument("queue", metavar="QUEUE")


def _limit(p: Parser) -> None:
    _queue(p)
    p.add_argument(
        "--running", type=positive_integer, metavar="N", help="maximum number of jobs that run at once"
    )
    p.add_argument(
        "--per-minute",
        type=finite_number,
        metavar="N",
        help="maximum number of jobs to start per minute, at even intervals",
    )
    p.add_argument("--name", metavar="NAME", help="apply the limits only to jobs with this name")
    p.add_argument(
        "--none",
        action="store_true",
        help="remove the queue's limits. With --name, remove only the limits on jobs with that name.",
    )


def _schedules(p: Parser) -> None:
    actions = p.add_subparsers(dest="action", metavar="remove|run|pause|resume", parser_class=Parser)
    for name, what in (
        ("remove", "remove a schedule and keep its jobs"),
        ("run", "trigger the schedule now"),
        ("pause", "stop submitting jobs until the schedule is resumed"),
        ("resume", "resume a paused schedule at its next scheduled time"),
    ):
        _add_action(actions, name, what).add_argument("name", metavar="NAME")


def _worker(p: Parser) -> None:
    actions = p.add_subparsers(dest="action", required=True, metavar="start|stop|status", parser_class=Parser)
    start = _add_action(actions, "start", "start a worker for a queue")
    start.add_argument("queue", metavar="QUEUE")
    how = start.add_mutually_exclusive_group()
    how.add_argument(
        "--threads", type=positive_integer, default=1, metavar="N", help="run N jobs at a time (default: 1)"
    )
    how.add_argument(
        "--process",
        action="store_true",
        help="run the worker, and with it calls of the Python API, outside the kernel",
    )
    how.add_argument(
        "--detach", action="store_true", help="use a process that keeps running after the kernel exits"
    )
    start.add_argument(
        "--workers",
        type=positive_integer,
        metavar="N",
        help="number of worker processes; implies --process unless --detach is given",
    )
    start.add_argument(
        "--gpus", metavar="N,…", help="start a worker on each of these GPUs, or on all; implies --detach"
    )
    start.add_argument(
        "--gpus-per-worker", type=positive_integer, metavar="N", help="give each worker N of the GPUs"
    )
    start.add_argument(
        "--exclusive",
        action="store_true",
        help="give each job its GPUs to itself, among all workers of this machine that have this option",
    )
    start.add_argument("--share-gpus", action="store_true", help="with a personal token, lock no GPUs")
    start.add_argument("--fair", dest="detach", action="store_true", help="the same as --detach")
    start.add_argument("--root", metavar="P", help="directory for job files (default: current directory)")
    start.add_argument("--plane", metavar="PATH|URL", help="store or control plane to take jobs from")
    start.add_argument(
        "--allow-pickled",
        action="store_true",
        help="run cells and pickled functions even if other users can write to the store or control plane. "
        "Those users could then run their own code in this worker.",
    )
    stop = (
        "stop this kernel's workers. A running job gets 30 seconds to finish, and is then interrupted and "
        "returned to its queue"
    )
    only = "only the workers of this queue (default: all)"
    for name, what in (("stop", stop), ("status", "show this kernel's workers")):
        _add_action(actions, name, what).add_argument("queue", nargs="?", metavar="QUEUE", help=only)


def _workers(p: Parser) -> None:
    p.add_argument("queue", nargs="?", metavar="QUEUE", help="filter by queue")


def _plane(p: Parser) -> None:
    p.add_argument(
        "where",
        nargs="?",
        metavar="PATH|URL",
        help="store or control plane to switch to; pass 'default' to switch back to the default one",
    )


def _connect(p: Parser) -> None:
    _host_options(p, HELP)
    p.set_defaults(workers=None, gpus_per_worker=None)  # without any option, the earlier ones apply
    p.add_argument("--forget", action="store_true", help=HELP["forget"])
    p.add_argument("-y", "--yes", action="store_true", help=HELP["yes"])


def _host_options(p: Parser, texts: Mapping[str, str]) -> None:
    add = p.add_argument
    add("host", nargs="?", metavar="HOST", help=texts["host"])
    add("--queue", metavar="NAME", default="gpu", help=f"{texts['queue']} (default: gpu)")
    add("--python", metavar="PATH", help=texts["python"])
    add("--cd", metavar="DIR", help=texts["cd"])
    add("--gpus", metavar="N,…", help=texts["gpus"])
    add("--workers", type=positive_integer, default=1, metavar="N", help=f"{texts['workers']} (default: 1)")
    add(
        "--gpus-per-worker",
        type=positive_integer,
        default=1,
        metavar="N",
        help=f"{texts['gpus_per_worker']} (default: 1)",
    )
    add("--slurm", metavar="OPTIONS", help=texts["slurm"])
    add("--allocations", type=positive_integer, metavar="N", help=texts["allocations"])
    add("--idle", type=duration, metavar="DURATION", help=texts["idle"])
    add("--setup", metavar="COMMANDS", help=texts["setup"])
    add("--take-over", action="store_true", help=texts["take_over"])


def _kernel(p: Parser) -> None:
    texts = kernel_help.OPTIONS
    actions = p.add_subparsers(dest="action", metavar="COMMAND", parser_class=Parser)
    parsers = {name: _add_action(actions, name, what) for name, what in kernel_help.ACTIONS.items()}
    _host_options(parsers["add"], texts)
    parsers["add"].add_argument("--name", metavar="NAME", help=texts["name"])
    parsers["add"].add_argument("--env", action="append", metavar="NAME", help=texts["env"])
    parsers["add"].add_argument("--saves", metavar="DIR", help=texts["saves"])
    parsers["remove"].add_argument("--force", action="store_true", help=texts["force"])
    parsers["remove"].add_argument("target", metavar="KERNEL|HOST", help=texts["target"])
    for name in ("stop", "keep", "output", "export"):
        own = "this notebook's, when its cells have finished" if name == "stop" else "this notebook's"
        parsers[name].add_argument(
            "kernel", nargs="?", metavar="KERNEL", help=f"{texts['kernel']} (default: {own})"
        )
    parsers["restore"].add_argument("kernel", nargs="?", metavar="CELL|KERNEL", help=texts["state"])
    parsers["restore"].add_argument("--force", action="store_true", help=texts["accept_losses"])
    for flag in ("all", "undo"):
        parsers["keep"].add_argument(f"--{flag}", action="store_true", help=texts[flag])
    parsers["output"].add_argument("--last", type=positive_integer, metavar="N", help=texts["last"])
    parsers["fetch"].add_argument("paths", nargs="+", metavar="PATH", help=texts["paths"])
    parsers["forward"].add_argument("port", nargs="?", type=port_number, metavar="PORT", help=texts["port"])
    parsers["forward"].add_argument("--stop", action="store_true", help="stop forwarding the port")
    parsers["export"].add_argument("--to", metavar="FILE", help=texts["to"])


def _undo(p: Parser) -> None:
    p.add_argument("--force", action="store_true", help=kernel_help.OPTIONS["accept_losses"])
    p.set_defaults(action="undo")


def _disconnect(p: Parser) -> None:
    p.add_argument(
        "host", nargs="?", metavar="HOST", help="host to disconnect from (default: the connected host)"
    )
    p.add_argument("--stop", action="store_true", help=HELP["stop"])
    p.add_argument("--remove", action="store_true", help=HELP["remove"])


def _prune(p: Parser) -> None:
    p.add_argument(
        "--older-than",
        type=parsed_by(parse_age),
        metavar="AGE",
        help="minimum age of the jobs to delete, such as 12h (default: 30d)",
    )
    _state(p, TERMINAL)
    p.add_argument(
        "--superseded",
        action="store_true",
        help="delete no jobs, but the large variables of cells that have run again since",
    )
    p.add_argument(
        "--files",
        action="store_true",
        help="delete the files that deleted jobs wrote with run.write or in their owners' directories on a "
        "worker, and no jobs without --older-than",
    )
    p.add_argument("--plane", metavar="PATH|URL", help="store or control plane to prune")
    _deleting(p)


def _delete(p: Parser) -> None:
    p.add_argument(
        "refs",
        nargs="+",
        metavar="REF",
        help="job ids, their starts or ends, keys, names of sweeps, or variables that hold job ids",
    )
    _deleting(p)


def _deleting(p: Parser) -> None:
    _owner(p)
    p.add_argument("--dry-run", action="store_true", help="report the jobs and the bytes, but delete nothing")
    p.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")


def _help(p: Parser) -> None:
    p.add_argument("command", nargs="?", metavar="COMMAND", help="the command, such as submit or worker")
    p.add_argument("subcommand", nargs="?", metavar="ACTION", help="an action of that command, such as start")


def _no_arguments(p: Parser) -> None:
    pass


Command = tuple[Callable[[Parser], None], str]
"""The function that adds the arguments of a subcommand, and the summary of that subcommand."""

GROUPS: Mapping[str, Mapping[str, Command]] = {
    "Start jobs": {
        "submit": (add_submit, "submit a cell or a notebook to a queue, without waiting"),
        "run": (add_run, "run the cell as a job, wait for it, and load its variables"),
        "rerun": (_rerun, "repeat a job or a sweep exactly as it was submitted"),
        "worker": (_worker, "start, stop or show this kernel's workers"),
    },
    "Follow jobs": {
        "recent": (_no_arguments, "show this notebook's recent jobs, like %lakeshore alone"),
        "ls": (_ls, "list jobs, newest first"),
        "stream": (_stream, "show a job's live panel"),
        "logs": (_logs, "show a job's printed output"),
        "show": (_show, "show a job's details"),
        "stack": (add_ref, "show where the code of a running job is"),
        "debug": (_debug, "open the debugger where a job has failed or was interrupted"),
        "why": (add_ref, "explain why a job is not running, and suggest a fix"),
        "wait": (_wait, "wait for jobs to finish"),
        "open": (_no_arguments, "open the web page that shows queues, jobs and workers"),
    },
    "Get results": {
        "result": (_result, "return a job's result"),
        "load": (add_load, "load the variables that a submitted cell assigned or changed"),
        "fetch": (_fetch, "download the files that a job wrote on another or a shared machine"),
        "compare": (_compare, "compare the recent runs of a cell: curves, parameters and code"),
        "table": (_table, "return jobs' arguments and latest metrics as a pandas DataFrame"),
        "curves": (add_ref, "return the whole curves of jobs as a pandas DataFrame"),
        "notebook": (_notebook, "save a job's executed notebook, including partial output"),
    },
    "Manage jobs and queues": {
        "interrupt": (_interrupt, "raise KeyboardInterrupt in jobs, like Jupyter's stop button"),
        "cancel": (_cancel, "cancel jobs"),
        "requeue": (_requeue, "run failed or cancelled jobs again, with their submitted code"),
        "tag": (_tag, "add or remove a job's tags"),
        "rename": (_rename, "give a job or a sweep another name"),
        "share": (add_ref, "let the other members of a lab read a job or a sweep"),
        "unshare": (add_ref, "make a shared job or sweep private again"),
        "delete": (_delete, "delete finished jobs, with their variables and logs"),
        "queues": (_no_arguments, "list queues with their job counts by state"),
        "pause": (_queue, "pause a queue; running jobs continue"),
        "resume": (_queue, "resume a paused queue"),
        "limit": (_limit, "show or set a queue's concurrency and rate limits"),
        "schedules": (_schedules, "list and manage recurring jobs"),
    },
    "Durable kernels": {
        "kernel": (_kernel, "add, list, stop and restore kernels, and show their missed output"),
        "undo": (_undo, "bring back a durable kernel's variables from before the last cell"),
    },
    "Other machines": {
        "connect": (_connect, "run jobs on another machine or a SLURM cluster, using ssh"),
        "disconnect": (_disconnect, "use this machine again; jobs on the other machine keep running"),
        "workers": (_workers, "list the active workers on all machines"),
        "plane": (_plane, "show or change where jobs are kept (a store or a control plane)"),
    },
    "Maintenance and help": {
        "status": (_no_arguments, "show queues, workers, the store's size and suggested next steps"),
        "doctor": (_no_arguments, "check the setup and suggest fixes"),
        "prune": (_prune, "delete old finished jobs, or the variables of superseded runs"),
        "release": (_release, "free the memory that this notebook's variables use on workers"),
        "help": (_help, "list the commands, or show the options of one command"),
    },
}
"""The subcommands under their headings, in the order of the help."""

COMMANDS: Mapping[str, Command] = {
    name: command for group in GROUPS.values() for name, command in group.items()
}
"""Every subcommand by name."""
