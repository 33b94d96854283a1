"""Run 01_training_stream.ipynb in a real kernel, and print the values that its job streams as they arrive.

`python3 tasks.py demo` runs this program. Three processes take part, and they share only a SQLite file: the
kernel submits the job, a worker that the notebook starts runs it, and this process follows its stream.
"""

from __future__ import annotations

import argparse
import os
import shlex
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

from execute import execute

HERE = Path(__file__).resolve().parent
NOTEBOOK = HERE / "01_training_stream.ipynb"
QUEUE = "gpu"


def say(text: str) -> None:
    """Print one progress line at once."""
    print(f"[lakeshore] {text}", flush=True)


def shown(value: Any) -> str:
    """Return one streamed value as a line."""
    if not isinstance(value, dict):
        return str(value)
    return "  ".join(
        f"{key} {value[key]:.4f}" if isinstance(value[key], float) else f"{key} {value[key]}" for key in value
    )


class Follower(threading.Thread):
    """A thread that waits for the job to be submitted, then prints its values and its result.

    Attributes
    ----------
    id : str or None
        The job's id, once the job has been submitted.
    error : Exception or None
        The exception that stopped the thread, if any.
    """

    def __init__(self, database: Path, started: float) -> None:
        super().__init__(name="follower", daemon=True)
        self._database, self._began = database, started
        self._ended = threading.Event()
        self.id: str | None = None
        self.error: Exception | None = None

    def run(self) -> None:
        """Follow the queue's first job until it finishes."""
        try:
            self._follow()
        except Exception as error:  # noqa: BLE001 - handed to the main thread, which reports it
            self.error = error

    def stop(self) -> None:
        """Give up waiting for a job that was never submitted."""
        self._ended.set()

    def _since(self) -> str:
        return f"{time.time() - self._began:6.2f} s"

    def _follow(self) -> None:
        from lakeshore import Dispatch, SyncQueue

        queue = SyncQueue(QUEUE, dispatch=Dispatch(str(self._database)))
        while not (jobs := queue.invocations(limit=1)):
            if self._ended.wait(0.02):
                return
        self.id = jobs[0]["id"]
        say(f"{self._since()}  submitted by the notebook: {self.id}")
        first = True
        for value in queue.stream(self.id, timeout=None):  # the notebook has the time limits
            if first:
                say(f"{self._since()}  first streamed frame")
                first = False
            print(f"  {self._since()}  {shown(value)}", flush=True)
        result = queue.result(self.id)
        row = queue.status(self.id)
        say(f"{self._since()}  {row['state']}, attempt {row['attempt']}, by worker {row['worker_id']}")
        say(f"result: {shown(result)}")


def lab_command(home: Path, notebook: str) -> str:
    """Return the command that opens a notebook with the demo's jobs. On Windows, it is for PowerShell."""
    if os.name == "nt":
        return f'$env:LAKESHORE_HOME = "{home}"; .venv\\Scripts\\jupyter lab "{notebook}"'
    root = " --allow-root" if os.geteuid() == 0 else ""
    return f"LAKESHORE_HOME={shlex.quote(str(home))} .venv/bin/jupyter lab{root} {shlex.quote(notebook)}"


def main() -> int:
    """Run the demo and return its exit code."""
    sys.stdout.reconfigure(errors="backslashreplace")  # a pipe on Windows cannot encode every path
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--home", type=Path, help="LAKESHORE_HOME to use (default: a temporary directory)")
    parser.add_argument("--out", type=Path, default=HERE.parent / "build" / "demo", help="where to save")
    parser.add_argument("--started", type=float, default=time.time(), help=argparse.SUPPRESS)
    options = parser.parse_args()
    home = options.home or Path(tempfile.mkdtemp(prefix="lakeshore-demo-"))
    home.mkdir(mode=0o700, parents=True, exist_ok=True)
    os.environ["LAKESHORE_HOME"] = str(home)
    database = home / "dispatch.sqlite"
    saved = options.out / NOTEBOOK.name

    say(f"kernel, worker and this reader share one SQLite file: {database}")
    follower = Follower(database, options.started)
    follower.start()
    say(f"running {NOTEBOOK.relative_to(HERE.parent)} in a kernel")
    execute(NOTEBOOK, saved, home)
    follower.stop()
    follower.join(60)
    if follower.error is not None:
        raise follower.error
    if follower.id is None:
        say(f"the notebook ran, but submitted no job to queue {QUEUE!r}")
        return 1
    where = os.path.relpath(saved)
    say(f"the executed notebook is {where}; open it in JupyterLab with")
    print(f"\n    {lab_command(home, where)}\n")
    say("to run the tutorial yourself, with your own ~/.lakeshore, use: python3 tasks.py lab")
    return 0


if __name__ == "__main__":
    sys.exit(main())
