"""What a job's ranks need from their worker: GPUs, environment variables, and a port at which they meet.

See "Environment Variables" in https://docs.pytorch.org/docs/stable/elastic/run.html
"""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import sys
import time
from collections.abc import Iterator
from typing import Final

from lakeshore.base.gpus import visible_gpus
from lakeshore.base.text import plural
from lakeshore.operations.mismatch import described_workers
from lakeshore.operations.takers import Takers
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Claimed, Plane
from lakeshore.planes.workers import is_automatic
from lakeshore.worker.cores import thread_limits
from lakeshore.worker.outcome import Failed, Outcome, Stopped

ADDRESS: Final = "127.0.0.1"
_PORTS: Final = range(20_000, 29_000)
"""These are below the ports that Linux and macOS give to other sockets, and below PyTorch's default."""
_LOOPBACK: Final = "lo" if sys.platform == "linux" else "lo0"
_DEFAULTS: Final = {
    "GLOO_SOCKET_IFNAME": _LOOPBACK,
    "NCCL_SOCKET_IFNAME": _LOOPBACK,
    "TP_SOCKET_IFNAME": _LOOPBACK,
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1",
}
"""The worker's own values of these variables take precedence."""
_PAUSE_SECONDS: Final = 1.0
"""How long a worker keeps a job that it leaves to another, so that it does not claim the job in a loop."""


@contextlib.contextmanager
def reserved_port() -> Iterator[int]:
    """Yield a free TCP port that no other job on this machine chooses during the block.

    Rank 0 may bind the port only minutes later, and must find it free. The UDP port of the same number
    therefore serves as the lock.
    """
    for port in secrets.SystemRandom().sample(_PORTS, len(_PORTS)):  # a job may have seeded `random`
        with socket.socket(type=socket.SOCK_DGRAM) as lock:
            try:
                lock.bind((ADDRESS, port))
                with socket.socket() as trial:
                    trial.bind((ADDRESS, port))
            except OSError:
                continue
            yield port
            return
    raise OSError(f"the ranks need a free port from {_PORTS[0]} to {_PORTS[-1]} on {ADDRESS}, but found none")


def variables_of(rank: int, n_ranks: int, claimed: Claimed, port: int) -> dict[str, str]:
    """Return the variables with which torchrun describes one of the processes of a single node."""
    return {
        **{name: os.environ.get(name, value) for name, value in _DEFAULTS.items()},
        **dict.fromkeys(("RANK", "LOCAL_RANK", "ROLE_RANK"), str(rank)),
        **dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE", "ROLE_WORLD_SIZE"), str(n_ranks)),
        "GROUP_RANK": "0",
        "GROUP_WORLD_SIZE": "1",
        "ROLE_NAME": "default",
        "MASTER_ADDR": ADDRESS,
        "MASTER_PORT": str(port),
        "TORCHELASTIC_RUN_ID": claimed.id,  # Lightning starts no processes of its own if this is set
        "TORCHELASTIC_RESTART_COUNT": str(claimed.fence - 1),
        "TORCHELASTIC_MAX_RESTARTS": "0",
        "TORCHELASTIC_USE_AGENT_STORE": "False",  # rank 0 listens on the port
    }


def threads_of_rank(n_ranks: int, concurrency: int) -> dict[str, str]:
    """Return the variables that divide a job's share of the cores among its ranks."""
    names = thread_limits(2, {})
    first, *others = (os.environ.get(name, "") for name in names)
    # Only lakeshore sets all of them, when it starts several workers. A user's limit is for each process.
    if first.isdecimal() and set(others) == {first}:
        return dict.fromkeys(names, str(max(1, int(first) // n_ranks)))
    return thread_limits(n_ranks * concurrency)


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
