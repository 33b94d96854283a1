"""Keep a save that could not be restored whole, since the next saves are worse and would replace it."""

from __future__ import annotations

import os
import shutil
import sysconfig
from pathlib import Path
from typing import Final

from lakeshore.base.text import timestamp
from lakeshore.kernel.options import KEPT_PREFIX, KernelFolder
from lakeshore.kernel.saving.pythons import newest_python

_LATEST: Final = 2
"""The number of kept saves beside the oldest one, which was made before anything was lost.

Each version of Python has its own, so that working with one never deletes the variables of another.
"""


def keep(saves: Path, saved_at: float) -> None:
    """Keep a copy of a directory of saves."""
    folder = KernelFolder(saves.parent)
    if int(saved_at) not in folder.kept_times():
        copy(saves, folder.kept(int(saved_at)))
    for time in _times_of(folder, newest_python(saves))[1:-_LATEST]:
        shutil.rmtree(folder.kept(time), ignore_errors=True)


def _times_of(folder: KernelFolder, python: str | None) -> list[int]:
    return [time for time in folder.kept_times() if newest_python(folder.kept(time)) == python]


def command(saved_at: float) -> str:
    """Return the command that loads a kept save."""
    return f"`%lakeshore kernel restore {KEPT_PREFIX}{int(saved_at)}`"


def commands(saves: Path) -> str:
    """Return a line with the command for each kept save of a kernel, unless it needs another Python."""
    folder = KernelFolder(saves.parent)
    times = sorted(_times_of(folder, sysconfig.get_python_version()) + _times_of(folder, None))
    return "".join(f"\n{command(time)} (saved at {timestamp(time)})" for time in times)


def copy(saves: Path, target: Path) -> None:
    """Copy a directory of saves. Their files never change, so both directories can share them."""
    draft = target.with_name("copying")
    shutil.rmtree(draft, ignore_errors=True)
    changing = shutil.ignore_patterns("cells", "crashes", "draft")
    shutil.copytree(saves, draft, ignore=changing, copy_function=link)
    draft.rename(target)


def link(source: str, target: str) -> None:
    """Give a file that never changes a second name."""
    try:
        os.link(source, target)
    except OSError:  # some network file systems have no hard links
        shutil.copy(source, target)
