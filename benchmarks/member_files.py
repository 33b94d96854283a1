"""What each file costs a member's job whose worker cannot use the notebook's directory, and `fetch`.

    python benchmarks/member_files.py [--files 2200] [--rounds 3]

Each figure is the difference from a job that writes one file.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from IPython.core.interactiveshell import InteractiveShell

from lakeshore import Dispatch
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.server.tokens import Tokens

WORKER = [sys.executable, "-m", "lakeshore.cli", "worker", "start", "--queue", "gpu", "--allow-pickled"]
AS_USER = ["setpriv", "--bounding-set=-dac_override"] if os.geteuid() == 0 else []
CELL = """
def write(n):
    os.mkdir("out")
    for i in range(n):
        with open(f"out/{i}.bin", "wb") as file:
            file.write(os.urandom(1000))
job = write(n_files)
"""


def measure(shell: InteractiveShell, root: Path, n_files: int) -> tuple[float, float]:
    """Return the seconds of a job in a new project, and those of fetching its files."""
    project = Path(tempfile.mkdtemp(dir=root))
    os.chdir(project)
    shell.user_ns.update(os=os, n_files=n_files)
    project.chmod(0o555)
    began = time.perf_counter()
    shell.run_cell_magic("lakeshore", "submit gpu -q", CELL)
    shell.ex("lakeshore.SyncQueue('gpu').result(job, timeout=None)")
    finished = time.perf_counter()
    project.chmod(0o755)
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        shell.run_line_magic("lakeshore", "fetch job")
    fetched = time.perf_counter()
    assert len(list(project.glob("out/*"))) == n_files
    return finished - began, fetched - finished


def main() -> None:
    """Print the milliseconds for each file."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=2200)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.callback(os.chdir, Path.cwd())
        store = stack.enter_context(Dispatch(root / "dispatch.sqlite"))
        os.environ["LAKESHORE_URL"] = stack.enter_context(background(create_app(store, Options())))

        def account(name: str, role: str, user: str | None) -> dict[str, str]:
            token, _ = Tokens(store).create(ns="default", role=role, name=name, user=user)
            return {"LAKESHORE_CLIENT_TOKEN": token, "LAKESHORE_HOME": str(root / name)}

        env = os.environ | account("service", "worker", None)
        worker = subprocess.Popen([*AS_USER, *WORKER], env=env, cwd=root, stderr=subprocess.DEVNULL)
        stack.callback(worker.wait)
        stack.callback(worker.terminate)
        os.environ.update(account("ada", "producer", "ada"))
        shell = InteractiveShell.instance()
        shell.run_cell("import lakeshore\n%load_ext lakeshore")
        measure(shell, root, 1)
        rounds = []
        for _ in range(options.rounds):
            one, many = measure(shell, root, 1), measure(shell, root, 1 + options.files)
            rounds.append([1000 * (b - a) / options.files for a, b in zip(one, many, strict=True)])
    for name, each in zip(("the job", "fetch"), zip(*rounds, strict=True), strict=True):
        print(f"{name}: {statistics.median(each):.2f} ms for each file ({min(each):.2f} to {max(each):.2f})")


if __name__ == "__main__":
    main()
