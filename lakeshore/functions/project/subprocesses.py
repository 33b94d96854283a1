"""Sends the copied functions and classes of a job to the processes that it starts.

A fork has the job's modules, so a name is enough. Any other process gets copies of its own, once.
"""

from __future__ import annotations

import contextlib
import importlib
import operator
from typing import Any

from lakeshore.base.processes.identity import this_process
from lakeshore.functions import pickler
from lakeshore.functions.project import copying, running
from lakeshore.functions.project.in_process import ModulesOfProcess
from lakeshore.functions.project.kept import Kept
from lakeshore.functions.project.locations import Locations
from lakeshore.functions.project.record import NO_BUNDLE, Project

_adopted: list[ModulesOfProcess] = []
"""In a process that a job has started, the modules that it has for that job."""


def reduce(definition: Any, token: str) -> tuple[Any, ...]:
    """Return the reduction of a definition that the job with this token has in one of its copies."""
    pickled = None
    with contextlib.suppress(Exception):  # its globals may include a lock, which a fork has anyway
        pickled = copying.dumps(definition)
    return find, (token, definition.__module__, definition.__qualname__, pickled)


def find(token: str, module: str, qualname: str, pickled: bytes | None) -> Any:
    """Return this process's version of a job's definition."""
    job = running.current()
    if job is None or job.token != token:
        if (
            token.startswith(f"{this_process()}/") and pickled is not None
        ):  # a thread outside the job reads it
            return pickler.loads(pickled)
        job = _adopt(token)
    is_there = module in job.modules and qualname.partition(".")[0] in vars(job.modules[module])
    if not is_there and pickled is not None:
        return job.load_missing(pickled)
    return operator.attrgetter(qualname)(job.modules.get(module) or importlib.import_module(module))


def _adopt(token: str) -> ModulesOfProcess:
    """Start empty modules for a job. A pool that outlives one job may serve another."""
    if _adopted:
        _adopted.pop().close()
    running.on_thread.set(None)
    job = ModulesOfProcess(Project(), NO_BUNDLE, Kept(set()), Locations(NO_BUNDLE, None), lambda text: None)
    job.token = token
    job.open()
    _adopted.append(job)
    return job
