"""`import lakeshore` loads nothing heavy and touches no file; each light part stays light."""

import json
import os
import subprocess
import sys

import pytest

HEAVY = {
    "IPython",
    "apsw",
    "asyncio",
    "cloudpickle",
    "httpx",
    "ipywidgets",
    "msgpack",
    "numpy",
    "pandas",
    "psycopg",
    "rich",
    "starlette",
    "typer",
}
CASES = {
    "import lakeshore": HEAVY,
    "import lakeshore; dir(lakeshore); lakeshore.errors.ClaimLost; lakeshore.State": HEAVY,
    "import lakeshore; lakeshore.wire.pack({'a': 1})": HEAVY - {"msgpack"},
    "import lakeshore; lakeshore.Dispatch; lakeshore.SyncQueue; lakeshore.run_worker": HEAVY
    & {"IPython", "httpx", "ipywidgets", "numpy", "pandas", "psycopg", "starlette", "typer"},
    "import lakeshore; lakeshore.SyncQueue; lakeshore.run_worker": {"IPython", "apsw", "httpx", "psycopg"},
    "import lakeshore.daemon": HEAVY - {"cloudpickle", "httpx", "msgpack", "psycopg", "rich"},
    "import lakeshore.worker.child": {"IPython", "apsw", "asyncio", "httpx", "numpy", "starlette", "typer"},
}
REMOTE = "httpx lakeshore.planes.http lakeshore.planes.ssh.plane"
STORE = "apsw lakeshore.planes.store"
SWEEPS = "lakeshore.cell_jobs.sweeps.command lakeshore.cell_jobs.sweeps.loading"
PROCESSES = {
    "relay": (
        "kernel.client.main",
        f"{REMOTE} {STORE} IPython cloudpickle importlib.metadata lakeshore.kernel.host.keeper",
    ),
    "worker, until it starts its child": (
        "daemon worker.detached worker.children.spawned",
        f"{REMOTE} {STORE} lakeshore.wire",
    ),
    "worker": ("daemon planes.sqlite queues.sync worker.loop", f"{REMOTE} asyncio cloudpickle tarfile zmq"),
    "child": (
        "worker.child",
        f"{REMOTE} {STORE} lakeshore.outputs lakeshore.planes.base lakeshore.planes.content lakeshore.queues",
    ),
    "keeper": (
        "worker.child kernel.host.job kernel.host.keeper",
        f"{REMOTE} {STORE} IPython importlib.metadata jupyter_client urllib.request",
    ),
    "durable kernel": (
        "kernel.process.main kernel.process.kernel",
        f"{REMOTE} {STORE} ipywidgets lakeshore.cell_jobs lakeshore.notebook",
    ),
    "extension": ("magics.extension", f"{REMOTE} {STORE} ipywidgets lakeshore.shipping.git_trees.archive"),
    "submit": (
        "magics.extension notebook.kernel_workers notebook.submit.command notebook.panels.live_panel",
        f"{REMOTE} lakeshore.cells.job lakeshore.planes.files lakeshore.shipping.shipment",
    ),
    "run": (
        "magics.extension cell_jobs.client.command",
        f"{REMOTE} {SWEEPS} lakeshore.cell_jobs.fetch lakeshore.cells.resume.session",
    ),
    "child that runs a cell": (
        "worker.child cells.job_steps",
        f"{REMOTE} {STORE} ipykernel ipywidgets zmq lakeshore.shipping.own_folders.running",
    ),
    "child that runs a call": ("worker.child calls.job", f"{STORE} IPython lakeshore.operations.find"),
}
"""The modules with which each process starts on a local store, and those that must not delay its start."""


def loaded(code, home):
    """Run `code` in a fresh interpreter and return the modules it holds after."""
    report = "import json, sys; print(json.dumps(sorted(sys.modules)))"
    env = dict(os.environ, LAKESHORE_HOME=str(home))
    done = subprocess.run(
        [sys.executable, "-c", f"{code}\n{report}"], env=env, capture_output=True, text=True, check=True
    )
    return set(json.loads(done.stdout))


@pytest.mark.parametrize("code", CASES)
def test_the_import_loads_no_heavy_package(code, tmp_path):
    home = tmp_path / "home"
    heavy = loaded(code, home) & CASES[code] - loaded("pass", home)
    assert not heavy, f"{code!r} loads {sorted(heavy)}"
    assert not home.exists(), f"{code!r} made LAKESHORE_HOME"


@pytest.mark.slow
@pytest.mark.parametrize("process", PROCESSES)
def test_a_process_starts_without_the_modules_of_others(process, tmp_path):
    modules, unwanted = PROCESSES[process]
    code = "\n".join(f"import lakeshore.{module}" for module in modules.split())
    assert loaded(code, tmp_path) & set(unwanted.split()) - loaded("pass", tmp_path) == set()
