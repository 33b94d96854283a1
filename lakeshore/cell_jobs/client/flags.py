"""The arguments of `run` and `load`."""

from __future__ import annotations

import argparse
from typing import Final

from lakeshore.notebook.arguments import (
    GPU_ADVICE,
    KEEP_HELP,
    Parser,
    add_waiting,
    duration,
    finite_number,
    kept_variables,
    nonempty_text,
    variable_name,
)

_SWITCHES: Final = ("background", "fresh", "replace", "notify", "no-resume", "allow-pickled")


def _axis(text: str) -> tuple[str, str]:
    """Split the value of `--grid` into its target and the source of its list."""
    target, sign, source = (part.strip() for part in text.partition("="))
    if not (target and sign and source):
        raise argparse.ArgumentTypeError(f"expected NAME=LIST, such as lr=[0.1,0.01], got {text!r}")
    return target, source


def _allow_variables(p: Parser) -> None:
    p.add_argument(
        "--allow-pickled",
        action="store_true",
        help="load variables even if other users can write to the store or control plane. Those users "
        "could then run their own code in this kernel. You need to pass this option only once for each "
        "store or control plane.",
    )


def add_run(p: Parser) -> None:
    """Add the arguments of `run`."""
    add = p.add_argument
    add("queue", nargs="?", metavar="QUEUE", help="queue name (default: LAKESHORE_QUEUE, or 'default')")
    add(
        "--attach",
        nargs="?",
        const=True,
        type=nonempty_text,
        metavar="JOB",
        help="reuse the cell's earlier job, or the job JOB, without asking, even if the inputs have changed. "
        "A cell that has no earlier job runs as usual.",
    )
    add(
        "--background",
        action="store_true",
        help="return at once and show the job's live panel. To get its variables, use %%lakeshore load.",
    )
    add(
        "--grid",
        metavar="NAME=LIST",
        type=_axis,
        action="append",
        default=[],
        help="start one background job for each value of a variable or an entry that the cell assigns, such "
        "as lr=[0.1,0.01] or cfg.lr=[0.1,0.01]. Repeat this option to run all combinations.",
    )
    add(
        "--share-files",
        action="store_true",
        help="with --grid, let each job find the files of the earlier ones",
    )
    p.refuse("--repeat-effects", "A sweep repeats no earlier statement, so move those into its cell")
    p.refuse("--detach", "To go on working while the cell runs, use --background")
    p.refuse("--wait", "The cell waits for its job, unless you add --background")
    p.refuse(
        "--failed",
        "To finish a --grid with the same code, add --attach. With corrected code, give --grid only the "
        "failed values, or put the code into a function and use %%lakeshore submit --failed",
    )
    p.refuse("--gpu", GPU_ADVICE)
    p.refuse("--ranks", "To run a function on several ranks, use %%lakeshore submit --ranks N")
    add_waiting(p)
    _job_of_cell(p)


def mistaken_queue_notes(options: argparse.Namespace) -> list[str]:
    """Return a hint if the queue of `run` is probably a switch without its dashes."""
    queue = options.queue
    is_explicit = any(word.startswith("--queue") or word == f"--{queue}" for word in options.words)
    if queue not in _SWITCHES or is_explicit:
        return []
    hint = f"Did you mean --{queue}? If you meant the queue, write --queue {queue}"
    return [f"{queue!r} was taken as the name of a queue. {hint}"]


def _job_of_cell(p: Parser) -> None:
    """Add the options that apply to each job of a cell."""
    add = p.add_argument
    add("--fresh", action="store_true", help="start a new job, without looking for an earlier one")
    add("--replace", action="store_true", help="cancel this cell's unfinished earlier jobs without asking")
    add("-n", "--name", type=nonempty_text, help="job name")
    add(
        "--tag",
        metavar="TAG",
        action="append",
        default=[],
        dest="tags",
        help="tag the job. This option can be repeated.",
    )
    add("-p", "--priority", type=finite_number, default=0.0, help="higher priorities run first (default: 0)")
    add("--retries", type=int, default=0, metavar="N", help="retries after an exception (default: 0)")
    add("--timeout", type=duration, metavar="SECONDS", help="time limit for each attempt")
    add(
        "--no-resume",
        action="store_true",
        help="take no snapshots, so that the cell starts again from its first line if its worker dies",
    )
    add(
        "--keep",
        type=kept_variables,
        metavar="NAMES|SIZE|none",
        help=f"which of the variables that the cell assigns or changes to store (default: all). {KEEP_HELP}",
    )
    add(
        "--env",
        metavar="NAME",
        action="append",
        default=[],
        help="store the environment variable NAME with the job, even if it looks like a credential. This "
        "option can be repeated.",
    )
    add(
        "--on-interrupt",
        choices=("detach", "cancel"),
        default="detach",
        help="what to do when you interrupt the cell: 'detach' leaves the job running, and 'cancel' cancels "
        "it (default: detach)",
    )
    _allow_variables(p)
    add("--plane", metavar="PATH|URL", help="store or control plane to use instead of the default")


def add_load(p: Parser) -> None:
    """Add the arguments of `load`."""
    p.add_argument(
        "ref",
        nargs="?",
        metavar="REF",
        help="job id, its start or end, name, or variable that holds jobs (default: the last job or sweep). "
        "Of several jobs, the best is loaded.",
    )
    p.add_argument("names", nargs="*", type=variable_name, metavar="NAME", help="load only these variables")
    p.add_argument(
        "--metric", metavar="NAME", help="metric that decides the best job (default: the main one)"
    )
    p.add_argument(
        "--rank",
        choices=("last", "best"),
        help="whether the last or the best value of each job's curve counts (default: last)",
    )
    p.add_argument(
        "--now", action="store_true", help="do not wait for an unfinished job, but load its latest snapshot"
    )
    _allow_variables(p)
