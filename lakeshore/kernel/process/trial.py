"""Keep the process that only tests a save from harming the kernel that is still running, or its files."""

from __future__ import annotations

import contextlib
import os
import stat
import sys
import time
from pathlib import Path
from typing import Any

from lakeshore.cells.resume import live
from lakeshore.cells.resume.files import handles


def restrain() -> None:
    """Make this process the first to go if the memory runs out, and let it destroy no existing file."""
    live.is_trial.set(True)
    with contextlib.suppress(OSError):  # only Linux has it
        Path("/proc/self/oom_score_adj").write_text("1000")
    started_at = time.time() - 0.1  # the clock of a file system is coarser

    def guard(event: str, arguments: tuple[Any, ...]) -> None:
        is_removal = event in ("os.remove", "os.rename", "os.truncate", "shutil.rmtree")
        is_truncation = event == "open" and arguments[2] & os.O_TRUNC
        # An open file gets its mode again, but with an opener that drops the flag.
        if is_removal or (is_truncation and sys._getframe(1).f_globals is not vars(handles)):
            for path in arguments[: 2 if event == "os.rename" else 1]:
                if _has_older_data(path, started_at):
                    raise PermissionError(f"loading it would overwrite or delete {path}")

    sys.addaudithook(guard)


def _has_older_data(path: Any, moment: float) -> bool:
    try:
        found = Path(os.fsdecode(path)).stat()
    except (OSError, TypeError):  # it is new, or a descriptor
        return False
    return found.st_ctime < moment and (found.st_size > 0 or stat.S_ISDIR(found.st_mode))
