"""How much longer a loop takes on the thread worker, with a live panel, than in a direct call.

python benchmarks/live_panel.py [--release COMMIT] [--rounds N] [--seconds S] [--only NAME ...]

Each step of the loop computes in Python, and then reports. The loop's time is divided by the CPU time of its
own steps, because the speed of a shared core varies. The overhead is the excess of that ratio over the direct
call's. The kernels take turns, and each figure is the median of the rounds, with their range.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import platform
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from jupyter_client.manager import start_new_kernel
from peers.ranges import spread
from peers.release import checked_out

LOOP = """
import time
import lakeshore

def loop(n_steps, work, report):
    began = time.perf_counter()
    worked = 0.0
    for step in range(n_steps):
        before = time.thread_time()
        for _ in range(work):
            loss = 1 / (1 + step)
        worked += time.thread_time() - before
        if report == "print":
            print(f"step {step}/{n_steps} loss={loss:.3g}")
        elif report == "log":
            lakeshore.run.log(step=step, loss=loss)
        else:
            yield {"step": step, "total": n_steps, "loss": loss}
    with open("figures", "w") as file:
        print(time.perf_counter() - began, worked, file=file)
"""
TRIAL_WORK = 5_000_000


class Case(NamedTuple):
    """How a loop reports, and how long each of its steps takes."""

    report: str
    step_seconds: float


class Figures(NamedTuple):
    """The elapsed time of one loop, the CPU time of its steps, and how often its panel's status changed."""

    seconds: float
    worked_seconds: float
    n_updates: int

    @property
    def ratio(self) -> float:
        """The loop's time as a multiple of its steps' CPU time."""
        return self.seconds / self.worked_seconds


CASES = {
    "yield-10": Case("yield", 0.01),
    "yield-1": Case("yield", 0.001),
    "print-10": Case("print", 0.01),
    "print-1": Case("print", 0.001),
    "log-10": Case("log", 0.01),
    "log-1": Case("log", 0.001),
}


class Notebook:
    """A kernel that has the loop."""

    def __init__(self, client: Any, folder: Path) -> None:
        self._client = client
        self._folder = folder

    def run(self, code: str) -> list[dict[str, Any]]:
        """Run a cell, and return its messages."""
        messages: list[dict[str, Any]] = []
        reply = self._client.execute_interactive(code, timeout=300, output_hook=messages.append)
        assert reply["content"]["status"] == "ok", reply["content"]
        return messages

    def measure(self, code: str) -> Figures:
        """Run a cell that calls the loop."""
        widgets = [str(each["content"]) for each in self.run(code) if each["msg_type"] == "comm_msg"]
        seconds, worked_seconds = map(float, (self._folder / "figures").read_text().split())
        return Figures(seconds, worked_seconds, sum('class="lk-top"' in each for each in widgets))


@contextlib.contextmanager
def notebook(package: Path, *, has_worker: bool) -> Iterator[Notebook]:
    """Start a kernel that imports lakeshore from a directory."""
    with tempfile.TemporaryDirectory() as folder:
        env = {**os.environ, "LAKESHORE_HOME": f"{folder}/home", "PYTHONPATH": str(package)}
        manager, client = start_new_kernel(cwd=folder, env=env, stderr=subprocess.DEVNULL)
        try:
            opened = Notebook(client, Path(folder))
            opened.run(LOOP)
            if has_worker:
                opened.run("%load_ext lakeshore\n%lakeshore worker start gpu")
                # The first panel and the first printed metrics import modules.
                opened.run(f"%%lakeshore submit gpu --wait\njob = loop(6, {TRIAL_WORK}, 'print')")
            yield opened
        finally:
            client.stop_channels()
            manager.shutdown_kernel()


def report(name: str, rounds: dict[str, list[Figures]]) -> None:
    """Print the figures of one case."""
    print(f"{name}: direct call {spread([each.ratio for each in rounds['direct']], '.3f')}")
    overheads: dict[str, list[float]] = {}
    for side in ("release", "now"):
        if side not in rounds:
            continue
        ratios = [
            ours.ratio / plain.ratio for ours, plain in zip(rounds[side], rounds["direct"], strict=True)
        ]
        overheads[side] = [ratio - 1 for ratio in ratios]
        rates = spread([each.n_updates / each.seconds for each in rounds[side]], ".1f")
        print(f"  {side:8}{spread(ratios, '.3f')} times the direct call; {rates} updates a second")
    if "release" in overheads:
        shares = [now / before for now, before in zip(overheads["now"], overheads["release"], strict=True)]
        print(f"  the overhead is {spread(shares)} of the release's", flush=True)


def main() -> None:
    """Measure each case, and print the ratios."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--release", metavar="COMMIT", help="also measure this commit")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=4.0, help="the length of each loop (default 4)")
    parser.add_argument("--only", nargs="+", choices=list(CASES), default=list(CASES))
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        packages = {"now": stack.enter_context(checked_out(None))}
        if options.release:
            packages["release"] = stack.enter_context(checked_out(options.release))
        plain = stack.enter_context(notebook(packages["now"], has_worker=False))
        sides = {
            side: stack.enter_context(notebook(path, has_worker=True)) for side, path in packages.items()
        }
        work_per_second = TRIAL_WORK / plain.measure(f"list(loop(1, {TRIAL_WORK}, 'yield'))").worked_seconds
        print(f"Python {platform.python_version()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
        for name in options.only:
            case = CASES[name]
            n_steps = round(options.seconds / case.step_seconds)
            call = f"loop({n_steps}, {round(work_per_second * case.step_seconds)}, {case.report!r})"
            rounds: dict[str, list[Figures]] = {side: [] for side in ("direct", *sides)}
            for _ in range(options.rounds):
                rounds["direct"].append(plain.measure(f"for value in {call}: pass"))
                for side, opened in sides.items():
                    rounds[side].append(opened.measure(f"%%lakeshore submit gpu --wait\njob = {call}"))
            report(name, rounds)


if __name__ == "__main__":
    main()
