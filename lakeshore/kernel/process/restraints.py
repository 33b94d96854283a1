"""Keep code that the user has not asked for from harming files: a trial load, and an idle kernel's exit."""

from __future__ import annotations

import contextlib
import os
import stat
import sys
import time
from pathlib import Path
from typing import Any, Final

from lakeshore.cells.resume import live
from lakeshore.cells.resume.files import handles

_DELETIONS: Final = ("os.remove", "shutil.rmtree")


def restrain_trial() -> None:
    """Make this process the first to go if the memory runs out, and let it destroy no existing file."""
    live.is_trial.set(True)
    with contextlib.suppress(OSError):  # only Linux has it
        Path("/proc/self/oom_score_adj").write_text("1000")
    _protect_files((*_DELETIONS, "os.rename", "os.truncate", "open"))


def restrain_exit() -> None:
    """Let the exit handlers complete files, but delete none, since the notebook will go on using them."""
    _protect_files(_DELETIONS)


def _protect_files(events: tuple[str, ...]) -> None:
    started_at = time.time() - 0.1  # the clock of a file system is coarser

    def guard(event: str, arguments: tuple[Any, ...]) -> None:
        if event not in events:
            return
        # A restored file gets its mode again, but with an opener that does not truncate it.
        if event != "open" or (arguments[2] & os.O_TRUNC and sys._getframe(1).f_globals is not vars(handles)):
            for path in arguments[: 2 if event == "os.rename" else 1]:
                if _has_older_data(path, started_at):
                    raise PermissionError(f"it would overwrite or delete {path}")

    sys.addaudithook(guard)


def _has_older_data(path: Any, moment: float) -> bool:
    try:
        found = Path(os.fsdecode(path)).stat()
    except (OSError, TypeError):  # it is new, or a descriptor
        return False
    return found.st_ctime < moment and (found.st_size > 0 or stat.S_ISDIR(found.st_mode))
