"""Keep a save that could not be restored whole, since the next saves are worse and would replace it."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Final

from lakeshore.base.text import timestamp
from lakeshore.kernel.options import KernelFolder

_LATEST: Final = 2
"""The number of kept saves beside the oldest one, which was made before anything was lost."""


def keep(saves: Path, saved_at: float) -> str:
    """Keep a copy of a directory of saves. Return a line with the command for each kept save."""
    folder = KernelFolder(saves.parent)
    if int(saved_at) not in folder.kept_times():
        copy(saves, folder.kept(int(saved_at)))
    for time in folder.kept_times()[1:-_LATEST]:
        shutil.rmtree(folder.kept(time), ignore_errors=True)
    return "".join(
        f"\n`%lakeshore kernel restore {folder.kept(time).name}` (saved at {timestamp(time)})"
        for time in folder.kept_times()
    )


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
