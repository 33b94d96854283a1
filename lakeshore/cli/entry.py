"""The entry point of the `lakeshore` command. Errors are reported in one line, without a traceback."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Sequence

from lakeshore.base.start_up import lasting_imports


def main(argv: Sequence[str] | None = None) -> None:
    """Run the command line `argv` (default: `sys.argv`), and exit with its exit code."""
    # A caller that passes arguments is a program with objects of its own.
    importing = lasting_imports() if argv is None else contextlib.nullcontext()
    try:
        code = _run(list(sys.argv[1:] if argv is None else argv), importing)
    except (KeyboardInterrupt, RuntimeError) as exc:
        # Python 3.11 wraps a Ctrl-C in a RuntimeError if it arrives while a class is being defined.
        if not isinstance(exc, KeyboardInterrupt) and not isinstance(exc.__cause__, KeyboardInterrupt):
            raise
        code = 128 + signal.SIGINT
    sys.exit(code)


def _run(argv: list[str], importing: contextlib.AbstractContextManager[None]) -> int:
    # A short command spends most of its time on this import, so `main` must handle Ctrl-C during it.
    if argv[:2] == ["kernel", "run"] and hasattr(os, "fork"):  # it starts faster without the other commands
        with importing:
            from lakeshore.cli.kernel_run import run_alone

        code = run_alone(argv[2:])
    else:
        with importing:
            from lakeshore.cli.app import run

        code = run(argv)
    try:
        sys.stdout.flush()
    except BrokenPipeError:  # the reader, such as `head`, has exited: discard further output, even at exit
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return code
