"""Keep a job from a worker that has fewer GPUs than the job has ranks."""

from __future__ import annotations

import time
from typing import Final

from lakeshore.base.gpus import visible_gpus
from lakeshore.base.text import plural
from lakeshore.operations.mismatch import described_workers
from lakeshore.operations.takers import Takers
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Claimed, Plane
from lakeshore.planes.workers import is_automatic
from lakeshore.worker.outcome import Failed, Outcome, Stopped

_PAUSE_SECONDS: Final = 1.0
"""How long a worker keeps a job that it leaves to another, so that it does not claim the job in a loop."""


def refusal(plane: Plane, claimed: Claimed, n_ranks: int) -> Outcome | None:
    """Return the outcome of a job that this worker must not run. A worker without GPUs runs any job.

    A job that no worker can run fails, because on a cluster it would otherwise keep an allocation idle.
    """
    n_gpus = len(visible_gpus())
    if not 0 < n_gpus < n_ranks:
        return None
    problem = (
        f"its worker has only {n_gpus} {plural(n_gpus, 'GPU')}. Pass --gpus-per-worker {n_ranks} to "
        "`connect`, or restart `lakeshore worker start` with --gpus all --exclusive. Then submit the job "
        "again, since a requeued job keeps its earlier options of `connect`. If the machine has too few "
        "GPUs, use fewer ranks, or hide its GPUs with an empty CUDA_VISIBLE_DEVICES"
    )
    return _left_or_failed(plane, claimed, n_ranks, problem)


def refusal_in_pool(plane: Plane, claimed: Claimed, n_ranks: int, n_gpus: int) -> Outcome:
    """Return the outcome of a job that has more ranks than the command of an exclusive worker has GPUs."""
    problem = (
        f"its workers have only {n_gpus} {plural(n_gpus, 'GPU')} on one machine. Submit the job with "
        f"--ranks {n_gpus}, or restart the workers with more GPUs in --gpus"
    )
    return _left_or_failed(plane, claimed, n_ranks, problem)


def _left_or_failed(plane: Plane, claimed: Claimed, n_ranks: int, problem: str) -> Outcome:
    # An agent's larger worker is for other options of `connect`, which `would_take` cannot tell remotely.
    workers = (each for each in described_workers(plane, claimed.queue) if not is_automatic(each.worker_id))
    takers = Takers.of(plane, claimed.queue, claimed.owner)
    larger = (
        each for each in workers if len(each.inventory.gpus) >= n_ranks and takers.include(each.worker_id)
    )
    if any(capabilities(plane).would_take(worker.worker_id, claimed.id) for worker in larger):
        time.sleep(_PAUSE_SECONDS)
        return Stopped("release")
    return Failed("TooFewGPUs", f"the job has {n_ranks} ranks, but {problem}", refused=True)
