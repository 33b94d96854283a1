"""An earlier commit of lakeshore, to measure beside this one."""

from __future__ import annotations

import compileall
import contextlib
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]


@contextlib.contextmanager
def checked_out(commit: str | None) -> Iterator[Path]:
    """Yield a directory for PYTHONPATH that has the package as of a commit, or as it is now.

    Its bytecode is compiled, as after an installation, because the start of a process would otherwise differ.
    """
    if commit is None:
        compileall.compile_dir(REPOSITORY / "lakeshore", quiet=1)
        yield REPOSITORY
        return
    archive = subprocess.check_output(["git", "archive", commit, "lakeshore"], cwd=REPOSITORY)
    with tempfile.TemporaryDirectory(prefix="lakeshore-release-") as folder:
        subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
        compileall.compile_dir(folder, quiet=1)
        yield Path(folder)
