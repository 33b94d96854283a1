"""The entry point of the `lakeshore` command. Errors are reported in one line, without a traceback."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence


def main(argv: Sequence[str] | None = None) -> None:
    """Run the command line `argv` (default: `sys.argv`), and exit with its exit code."""
    try:
        code = _run(list(sys.argv[1:] if argv is None else argv))
    except (KeyboardInterrupt, RuntimeError) as exc:
        # Python 3.11 wraps a Ctrl-C in a RuntimeError if it arrives while a class is being defined.
        if not isinstance(exc, KeyboardInterrupt) and not isinstance(exc.__cause__, KeyboardInterrupt):
            raise
        code = 128 + signal.SIGINT
    sys.exit(code)


def _run(argv: list[str]) -> int:
    # A short command spends most of its time on this import, so `main` must handle Ctrl-C during it.
    if argv[:2] == ["kernel", "run"] and hasattr(os, "fork"):  # it starts faster without the other commands
        from lakeshore.cli.kernel_run import run_alone

        code = run_alone(argv[2:])
    else:
        from lakeshore.cli.app import run

        code = run(argv)
    try:
        sys.stdout.flush()
    except BrokenPipeError:  # the reader, such as `head`, has exited: discard further output, even at exit
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return code
