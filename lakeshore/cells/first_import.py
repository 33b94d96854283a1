"""Give the random generators the states that an import would leave if it ran for the first time.

Some modules draw numbers when they are imported, but a worker's process may have them already.
"""

from __future__ import annotations

import contextlib
import pickle
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from lakeshore.base.own_copy import module_command
from lakeshore.cells import generators
from lakeshore.tracking.accesses import unobserved


def repeat_draws(earlier: list[str], code: str, states: dict[str, Any]) -> bool:
    """Run an import in a new process, after `earlier` ones and from `states`. Return whether it worked."""
    with unobserved(), tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "states")
        file.write_bytes(pickle.dumps((sys.path, earlier, code, states)))
        done = subprocess.run([*module_command(__name__), file], check=False)  # noqa: S603 - this module
        if done.returncode == 0:
            generators.restore(pickle.loads(file.read_bytes()))  # noqa: S301 - from `_serve`
    return done.returncode == 0


def _serve(file: Path) -> None:
    sys.path[:], earlier, code, states = pickle.loads(file.read_bytes())  # noqa: S301 - from `repeat_draws`
    for statement in (*earlier, *(f"import {name}" for name in states)):
        with contextlib.suppress(Exception):  # the worker need not have all of the notebook's packages
            exec(statement, {})  # noqa: S102 - the notebook's code
    generators.restore(states)
    exec(code, {})  # noqa: S102 - the notebook's code
    file.write_bytes(pickle.dumps({name: generators.states()[name] for name in states}))


if __name__ == "__main__":
    _serve(Path(sys.argv.pop()))
