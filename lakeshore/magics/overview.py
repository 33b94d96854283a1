"""The text of ``%lakeshore?`` and ``%lakeshore help``."""

from __future__ import annotations

from typing import Final

from lakeshore.magics.command_table import GROUPS

_INTRODUCTION: Final = """\
Run cells and functions as durable jobs, which survive a restart or a crash.

1. Submit a function, and keep working. The cell shows a live panel.
   With --resume, the function continues after a crash.

    %lakeshore worker start gpu

    %%lakeshore submit gpu
    def train(steps):
        for step in range(1, steps + 1):
            yield {"step": step, "loss": 1 / step}
        return "done"
    inv = train(100)

    %lakeshore result inv

2. Make one long cell durable. It waits, and gives its variables back.

    %%lakeshore run
    total = sum(range(1000))

3. Make a whole notebook durable: choose the kernel "Python (lakeshore)". It
   recovers from a crash by itself. After a restart, get the variables back:

    %lakeshore kernel restore
"""
_ENDING: Final = """\
For the options of a command, run %lakeshore help COMMAND. To name a job, pass
its id, the start or end of its id, its name or key, or a variable with its id.
"""


def overview() -> str:
    """Return the three ways of use with an example each, and then the commands by group."""
    parts = [_INTRODUCTION]
    for heading, commands in GROUPS.items():
        lines = [f"  {name:<11}{what}\n" for name, (_, what) in commands.items()]
        parts.append(f"{heading}:\n{''.join(lines)}")
    parts.append(_ENDING)
    return "\n".join(parts)
