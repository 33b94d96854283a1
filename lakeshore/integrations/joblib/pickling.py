"""End the pool that joblib keeps between calls, if its processes are in the directory of another job."""

import os
import sys

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.opened.reducers import CLOSERS
from lakeshore.tracking.stamps import identity_of

_POOLS = "joblib.externals.loky.reusable_executor"


def _close_outdated() -> None:
    pool = sys.modules[_POOLS]._executor
    if pool is not None and not all(map(_is_here, list(pool._processes or ()))):
        pool.shutdown()


def _is_here(pid: int) -> bool:
    import psutil  # a kernel does not need it

    from lakeshore.base.processes import tree

    with tree.UNLESS_UNREADABLE:
        folder = f"/proc/{pid}/cwd" if sys.platform == "linux" else psutil.Process(pid).cwd()
        return identity_of(folder) == identity_of(os.curdir)
    return False


CLOSERS.add(
    "joblib",
    _close_outdated,
    Needs("give joblib's processes the job's directory", [f"{_POOLS}:_executor"], attributes=["_processes"]),
)
