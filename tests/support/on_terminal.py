"""Runs the `lakeshore` command on a pseudo-terminal."""

from __future__ import annotations

import contextlib
import os
import pty
import struct
import subprocess
import sys
import termios
from collections.abc import Callable
from fcntl import ioctl

_RICH = ("COLUMNS", "LINES", "NO_COLOR")


def on_terminal(
    *arguments: object,
    columns: int = 200,
    stdout: int | None = None,
    on_output: Callable[[str], object] = len,
    **environment: str,
) -> tuple[str, int]:
    """Return the terminal's output and the exit code.

    Pass `stdout` to redirect standard output. `on_output` is called with the output so far whenever it grows.
    """
    main, other = pty.openpty()
    ioctl(other, termios.TIOCSWINSZ, struct.pack("HHHH", 24, columns, 0, 0))
    inherited = {name: value for name, value in os.environ.items() if name not in _RICH}
    process = subprocess.Popen(
        [sys.executable, "-m", "lakeshore.cli", *map(str, arguments)],
        stdin=other,
        stdout=other if stdout is None else stdout,
        stderr=other,
        env={**inherited, "TERM": "xterm", **environment},
    )
    os.close(other)
    output = b""
    with contextlib.suppress(OSError):  # how Linux reports that the other end is closed
        while part := os.read(main, 65536):
            output += part
            on_output(output.decode(errors="replace"))
    os.close(main)
    return output.decode(), process.wait(60)
