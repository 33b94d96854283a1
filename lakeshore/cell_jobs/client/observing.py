"""Choose whether a kernel observes its cells for `run` from the start, or only for `submit`.

A wrong choice never gives a wrong result, since the first `run` starts the full observation. But the job of
that cell may then not be found again after a restart, so in doubt the kernel observes everything.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Any, Final

from IPython.core.error import UsageError

from lakeshore import settings
from lakeshore.base.text import unquote
from lakeshore.notebook import saved_commands
from lakeshore.notebook.origin import notebook_path
from lakeshore.planes.place import short_id

VARIABLE: Final = "LAKESHORE_OBSERVE"
_OF_RUN: Final = frozenset({"run", "auto", saved_commands.UNKNOWN})
_UNUSABLE: Final = (OSError, RuntimeError, ValueError)
"""The errors of a directory that is gone, and of a user without a home directory."""


def observes_all(shell: Any) -> bool:
    """Return whether a shell needs the full observation now. This opens no store and contacts no host.

    Raises
    ------
    UsageError
        If LAKESHORE_OBSERVE has an invalid value.
    """
    given = unquote(os.environ.get(VARIABLE, ""))
    if given.lower() not in ("", "submit", "all"):
        raise UsageError(
            f"{VARIABLE}={given!r}: expected submit or all. To let lakeshore choose, remove the variable."
        )
    if _is_durable(shell):
        return True
    if given:
        return given.lower() == "all"
    try:
        return not _only_submits(shell)
    except _UNUSABLE:
        return True


def _is_durable(shell: Any) -> bool:
    """Return whether a shell is that of a durable kernel, which observes its cells in order to save them."""
    return type(getattr(shell, "kernel", None)).__module__ == "lakeshore.kernel.process.kernel"


def _only_submits(shell: Any) -> bool:
    file = _notebook_file(shell)
    if file is None or _mark_of(file).exists():
        return False
    commands = saved_commands.commands_in(file)
    return commands is not None and "submit" in commands and commands.isdisjoint(_OF_RUN)


def note_run(shell: Any) -> None:
    """Remember that a notebook has used `run`, so that its later kernels observe everything.

    The mark is in LAKESHORE_HOME rather than among the jobs, which may be on a server or a host.
    """
    with contextlib.suppress(*_UNUSABLE):
        file = _notebook_file(shell)
        if file is not None and not (mark := _mark_of(file)).exists():
            for folder in mark.parent.parent, mark.parent:
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            mark.touch()


def _mark_of(file: Path) -> Path:
    return settings.home() / "observed-notebooks" / short_id(os.path.realpath(file))


def _notebook_file(shell: Any) -> Path | None:
    """Return the file of a kernel's notebook, or None if the front end's name for it does not show that."""
    name = notebook_path(shell)
    if name is None:
        return None
    path = Path(name)
    if path.is_absolute():
        return path
    # Older servers name it relative to their root, and start the kernel in the notebook's directory.
    file = Path(shell.starting_dir, path.name)
    return file if file.parts[-len(path.parts) :] == path.parts else None
