"""The arguments of `submit`."""

from __future__ import annotations

import math

from lakeshore.base.text import parse_size
from lakeshore.notebook.arguments import (
    GPU_ADVICE,
    KEEP_HELP,
    Parser,
    add_waiting,
    assignment,
    duration,
    duration_or_inf,
    finite_number,
    kept_variables,
    nonempty_text,
    parsed_by,
    variable_name,
)


def add_submit(p: Parser) -> None:
    """Add the arguments of `submit`."""
    add = p.add_argument
    add(
        "queue",
        nargs="?",
        metavar="QUEUE",
        help="queue whose worker you start yourself (default: LAKESHORE_QUEUE, or 'default', with an "
        "automatic worker)",
    )
    add("-o", "--out", metavar="VAR", type=variable_name, help="assign the job id (or ids) to this variable")
    add(
        "-r", "--result", metavar="VAR", type=variable_name, help="assign the result to VAR (requires --wait)"
    )
    add("-n", "--name", type=nonempty_text, help="job name (default: the function's name)")
    add(
        "-k",
        "--key",
        help="idempotency key: if a job with this key exists, show that job instead of submitting a new one",
    )
    add("-p", "--priority", type=finite_number, default=0.0, help="higher priorities run first (default: 0)")
    add(
        "--delay",
        type=duration,
        default=0.0,
        metavar="SECONDS",
        help="wait this long before starting the job, such as 30 or 5m",
    )
    add(
        "--tag",
        metavar="TAG",
        action="append",
        default=[],
        dest="tags",
        help="tag the job, so that you can find it later. This option can be repeated.",
    )
    add_waiting(p)
    add("--cron", metavar="TIMES", help="submit on a cron schedule, such as '0 3 * * *' for 03:00 daily")
    add("--tz", metavar="ZONE", help="with --cron: time zone, such as Europe/Berlin (default: UTC)")
    add(
        "--missed",
        metavar="once|skip|all",
        help="with --cron: what to do if scheduled times were missed. 'once' submits a single job, 'skip' "
        "submits none, and 'all' submits one for each missed time (default: once)",
    )
    add("--overlap", action="store_true", help="with --cron: submit even if the previous job is unfinished")
    add(
        "-a",
        "--arg",
        metavar="NAME=EXPR",
        type=assignment,
        action="append",
        default=[],
        help="pass an argument to the cell's function or to the notebook. This option can be repeated.",
    )
    add(
        "--grid",
        metavar="NAME=LIST",
        type=assignment,
        action="append",
        default=[],
        help="submit one job per value in a list, such as lr=[0.1, 0.2]. Repeat this option to submit all "
        "combinations, up to 2,000,000.",
    )
    add(
        "--failed",
        action="store_true",
        help="submit only the calls that have no successful or unfinished job in this cell's previous sweep, "
        "with the present code",
    )
    add(
        "--resume",
        action="store_true",
        help="take snapshots of the job while it runs, and continue from the latest one after a crash",
    )
    add(
        "--ranks",
        type=int,
        metavar="N",
        help="run the call in N new processes on one worker, as torchrun does, such as one for each GPU",
    )
    add(
        "--env",
        metavar="NAME",
        action="append",
        default=[],
        help="store the environment variable NAME with the job, even if it looks like a credential or the "
        "plane is shared. This option can be repeated.",
    )
    add("--fn", metavar="NAME", help="run the cell in the kernel, then submit the function called NAME")
    add("--cell", action="store_true", help="submit the whole cell as one job, even if it ends with a call")
    add(
        "--keep",
        type=kept_variables,
        metavar="NAMES|SIZE|none",
        help=f"which variables to store when the whole cell runs as one job (default: all). {KEEP_HELP}",
    )
    add(
        "--retries",
        type=int,
        metavar="N",
        help="retries after an exception, a timeout or a crash (default: one after a crash, and otherwise "
        "none, unless the worker has its own --retries)",
    )
    add("--timeout", type=duration, metavar="SECONDS", help="time limit for each attempt")
    add(
        "-w",
        "--wait",
        nargs="?",
        const=math.inf,
        type=duration_or_inf,
        metavar="SECONDS",
        help="wait until the job finishes, or for at most SECONDS",
    )
    add(
        "--on-interrupt",
        choices=("detach", "cancel"),
        default="detach",
        help="what to do on Ctrl-C during --wait: 'detach' leaves the job running, and 'cancel' cancels it "
        "(default: detach)",
    )
    add(
        "-q",
        "--quiet",
        action="store_true",
        help="display nothing. The job id is still assigned to the variable _lakeshore.",
    )
    add("--text", action="store_true", help="display plain text instead of a widget")
    add(
        "--max-size",
        type=parsed_by(parse_size),
        metavar="SIZE",
        help="reject a job that is larger than this (default: no limit)",
    )
    add(
        "--dry-run",
        action="store_true",
        help="show what would be submitted, without submitting it. Any code that must run in the kernel "
        "first still runs. For example, `data = load_data(); train(data)` still calls load_data().",
    )
    for flag in ("--background", "--detach"):
        p.refuse(flag, "A submitted job always runs in the background, unless you add --wait")
    p.refuse("--gpu", GPU_ADVICE)
    add("--plane", metavar="PATH|URL", help="store or control plane to use for this submission only")
