"""A job on two gloo ranks beside ``torchrun --standalone``: the time to the first step, and that of a step.

All systems run the same DDP loop, in turns. In a job, each step also yields a value and calls `run.log`, and
this process reads the values as they come. Needs PyTorch.
"""

from __future__ import annotations

import argparse
import functools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator
from pathlib import Path
from typing import NamedTuple

import lakeshore

N_RANKS = 2


class Times(NamedTuple):
    """The seconds from the start until the first step has ended, and the mean seconds of a later step."""

    first: float
    step: float


TARGETS = Times(first=1.2, step=1.05)


def train(n_steps: int, width: int, *, is_job: bool) -> Generator[dict[str, float], None, list[float]]:
    """Train a small network, and return the Unix times at which the first step and the last one ended."""
    import torch

    torch.set_num_threads(1)
    torch.distributed.init_process_group("gloo")
    layers = torch.nn.Linear(width, width), torch.nn.ReLU(), torch.nn.Linear(width, 1)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    optimizer = torch.optim.SGD(model.parameters(), 0.001)
    batch = torch.randn(width, width)
    ends = []
    for step in range(n_steps):
        optimizer.zero_grad()
        loss = (model(batch) - 1).square().mean()
        loss.backward()
        optimizer.step()
        value = loss.item()
        if is_job:
            lakeshore.run.log(loss=value)
            yield {"step": step, "loss": value}
        ends.append(time.time())
    torch.distributed.destroy_process_group()
    return [ends[0], ends[-1]]


def as_script(n_steps: int, width: int) -> None:
    """Be one of torchrun's ranks."""
    try:
        next(train(n_steps, width, is_job=False))
    except StopIteration as end:
        if os.environ["RANK"] == "0":
            print(json.dumps(end.value))


def with_torchrun(n_steps: int, width: int) -> list[float]:
    """Return the result of `train` under torchrun."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={N_RANKS}"]
    command = [*torchrun, "--local-addr=127.0.0.1", __file__, f"--steps={n_steps}", f"--width={width}"]
    variables = {**os.environ, "GLOO_SOCKET_IFNAME": "lo" if sys.platform == "linux" else "lo0"}
    done = subprocess.run(command, env=variables, check=True, capture_output=True, text=True)
    return list(json.loads(done.stdout.splitlines()[-1]))


def as_job(queue: lakeshore.SyncQueue, n_steps: int, width: int) -> list[float]:
    """Return the result of `train` in a job."""
    call = lakeshore.thunk(train, n_steps, width, is_job=True)
    id = queue.submit(call.with_options(ranks=N_RANKS, log=True, retries=0))
    for _ in queue.stream(id, timeout=300):
        pass
    return list(queue.result(id))


def measure(system: Callable[[int, int], list[float]], n_steps: int, width: int) -> Times:
    """Run one system once."""
    time.sleep(1)  # a worker replaces its spare process after a job
    started_at = time.time()
    first_at, last_at = system(n_steps, width)
    return Times(first_at - started_at, (last_at - first_at) / (n_steps - 1))


def report(times: dict[str, list[Times]]) -> None:
    """Print the medians, and the median of each round's ratio to torchrun."""
    for name, rounds in times.items():
        cells = []
        for field, target in TARGETS._asdict().items():
            own = [getattr(each, field) for each in rounds]
            ratios = [
                seconds / getattr(base, field) for seconds, base in zip(own, times["torchrun"], strict=True)
            ]
            spread = f"{min(ratios):.2f} to {max(ratios):.2f}, target {target}"
            ratio = "" if name == "torchrun" else f" = {statistics.median(ratios):.2f} x ({spread})"
            cells.append(f"{field} {statistics.median(own) * 1e3:.1f} ms{ratio}")
        print(f"{name:<16} {'; '.join(cells)}")


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9, help="turns of each system (default 9)")
    parser.add_argument("--steps", type=int, default=50, help="steps in a turn (default 50)")
    parser.add_argument("--width", type=int, default=1024, help="of the layer and the batch (default 1024)")
    options = parser.parse_args()
    if "RANK" in os.environ:
        as_script(options.steps, options.width)
        return
    with tempfile.TemporaryDirectory() as folder:
        os.environ["LAKESHORE_HOME"] = folder
        plane = lakeshore.Dispatch(Path(folder, "dispatch.sqlite"))
        thread, detached = (lakeshore.SyncQueue(name, dispatch=plane) for name in ("thread", "detached"))
        systems = {
            "torchrun": with_torchrun,
            "thread worker": functools.partial(as_job, thread),
            "detached worker": functools.partial(as_job, detached),
        }
        times: dict[str, list[Times]] = {name: [] for name in systems}
        command = [sys.executable, "-m", "lakeshore.daemon", "--queue=detached", f"--root={folder}"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as daemon:
            try:
                with thread.worker(root=folder):
                    with_torchrun(2, options.width)  # this reads PyTorch into the file cache
                    names = list(systems)
                    for n in range(options.rounds):
                        for name in names[n % 3 :] + names[: n % 3]:
                            times[name].append(measure(systems[name], options.steps, options.width))
            finally:
                daemon.terminate()
        plane.close()
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}, medians of {options.rounds} rounds")
    report(times)


if __name__ == "__main__":
    main()
