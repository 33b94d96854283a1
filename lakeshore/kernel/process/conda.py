"""Let ``%conda`` change the environment of ``--python``, on which the kernel's own is only a layer."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lakeshore.base.patching import replaced


def redirect_magics(shell: Any) -> None:
    """Adapt IPython's magics, which find their environment and their program through `sys`."""
    programs = Path(sys.prefix, "base", "path")  # see `lakeshore.agent.assemble`
    magics = shell.magics_manager.magics["line"]
    for name in ("conda", "mamba", "micromamba"):
        if programs.exists() and (magic := shell.find_line_magic(name)):
            redirected = functools.partial(_run_in, Path(programs.read_text()), magic)
            magics[name] = functools.update_wrapper(redirected, magic)


def _run_in(programs: Path, magic: Callable[[str], None], line: str) -> None:
    with replaced(sys, prefix=str(programs.parent), executable=str(programs / "python")):
        magic(line)
