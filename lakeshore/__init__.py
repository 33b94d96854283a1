"""lakeshore: durable jobs for notebooks. Submit a cell, stream what it yields, fetch the result by id.

Public names are loaded on first use, so ``import lakeshore`` is fast and accesses no files or network.
Type checkers read `__init__.pyi` instead.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any

from lakeshore import errors
from lakeshore.base import hooks, own_code
from lakeshore.errors import *  # noqa: F403 - every error is public here, too
from lakeshore.version import __version__

own_code.keep()

_MODULE_OF = {
    "Claimed": "planes.contract",
    "Dispatch": "planes.sqlite",
    "Executor": "executor",
    "HttpDispatch": "planes.http",
    "Job": "queues.job",
    "Plane": "planes.contract",
    "Queue": "queues.aio",
    "RunContext": "context",
    "SshDispatch": "planes.ssh.plane",
    "State": "states",
    "Stream": "queues.stream",
    "Submission": "planes.contract",
    "SyncQueue": "queues.sync",
    "Thunk": "functions.thunk",
    "Topic": "queues.stream",
    "UDF": "functions.udf",
    "WorkerThread": "worker.thread",
    "connect": "operations.connect",
    "disconnect": "operations.connect",
    "notebook_job": "notebook_jobs.job",
    "result_of": "functions.thunk",
    "run": "context",
    "run_worker": "worker.loop",
    "scope": "context",
    "thunk": "functions.thunk",
    "track": "functions.track",
    "udf": "functions.udf",
}

__all__ = ["__version__", "errors", "wire", *errors.__all__, *_MODULE_OF]  # noqa: F405 - `wire` loads on first use


def __getattr__(name: str) -> Any:
    if name == "wire":
        return import_module("lakeshore.wire")
    try:
        module = _MODULE_OF[name]
    except KeyError:
        raise AttributeError(f"module 'lakeshore' has no attribute {name!r}") from None
    value = getattr(import_module(f"lakeshore.{module}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted(__all__)


if "joblib" in sys.modules:
    sys.modules["joblib"].register_parallel_backend("lakeshore", hooks.joblib_backend)


def load_ipython_extension(ipython: Any) -> None:
    """Register ``%%lakeshore`` and ``%lakeshore``. IPython calls this for ``%load_ext lakeshore``."""
    with import_module("lakeshore.base.start_up").collector_paused():
        extension = import_module("lakeshore.magics.extension")
    extension.load(ipython)


def unload_ipython_extension(ipython: Any) -> None:
    """Stop worker threads and panels and remove the magics."""
    import_module("lakeshore.magics.extension").unload(ipython)
