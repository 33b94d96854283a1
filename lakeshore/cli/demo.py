"""``lakeshore demo``: runs a small job end to end in a temporary directory, with a worker of its own."""

from __future__ import annotations

import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

import typer

from lakeshore.cli.options import Json
from lakeshore.cli.output import answer
from lakeshore.errors import LakeshoreError
from lakeshore.planes.sqlite import Dispatch
from lakeshore.queues.sync import SyncQueue
from lakeshore.worker.launch import Daemon

QUEUE: Final = "demo"
STEPS: Final = 5
_TIMEOUT: Final = 30.0


def demo(json: Json = False) -> None:
    """Run a small example job in a temporary plane.

    The demo does not touch your own plane, and removes its files when it finishes.
    """
    start = time.monotonic()
    report: Callable[[str], object] = (lambda text: None) if json else typer.echo
    with tempfile.TemporaryDirectory(prefix="lakeshore-demo-") as folder:
        outcome = _run(Path(folder), report)
    seconds = outcome["seconds"] = round(time.monotonic() - start, 3)
    text = (
        f"\nThe demo took {seconds:.1f} s and removed its files. "
        "To check your own setup, run: lakeshore doctor"
    )
    answer(outcome, text, json=json)


def _run(home: Path, report: Callable[[str], object]) -> dict[str, Any]:
    from lakeshore.functions.thunk import thunk  # imported here to save other commands 10 ms

    with closing(Dispatch(home / "dispatch.sqlite")) as plane:
        q = SyncQueue(QUEUE, dispatch=plane)
        id = q.submit(thunk(_training(), STEPS))
        report(f"submitted  {id}; the function is sent by value, so the worker does not import it")
        with _worker_process(home, report) if hasattr(os, "fork") else q.worker(root=home):
            frames = []
            for frame in q.stream(id, timeout=_TIMEOUT):
                frames.append(frame)
                report(f"frame      {frame}")
            result = q.result(id, timeout=_TIMEOUT)
    report(f"result     {result}")
    return {"id": id, "frames": frames, "result": result}


@contextmanager
def _worker_process(home: Path, report: Callable[[str], object]) -> Iterator[None]:
    """Run a worker for one job during the block, and add its output to the block's error."""
    daemon = Daemon(queue=QUEUE, once=True, isolation="inline", root=home)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("LAKESHORE_")}
    with (home / "worker.log").open("w+", encoding="utf-8") as log:
        worker = subprocess.Popen(  # noqa: S603 - our own interpreter and module
            daemon.command(),
            env={**environment, "LAKESHORE_HOME": str(home)},
            stdin=subprocess.DEVNULL,
            stderr=log,
        )
        report(f"worker     process {worker.pid}: python -m lakeshore.daemon --queue {QUEUE} --once")
        try:
            yield
            worker.wait(_TIMEOUT)
        except (LakeshoreError, subprocess.TimeoutExpired) as exc:
            log.seek(0)
            raise LakeshoreError(f"demo: {exc}\nWorker output: {log.read().strip()}") from exc
        finally:
            worker.kill()
            worker.wait()


def _training() -> Callable[[int], Any]:
    """Return a local function, which cannot be imported and is therefore sent by value."""

    def train(steps: int) -> Any:
        import time

        loss = 1.0
        for step in range(1, steps + 1):
            time.sleep(0.05)
            loss /= 2
            yield {"step": step, "loss": loss}
        return {"loss": loss}

    return train
