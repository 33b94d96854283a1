"""The unmodified legacy client submits, runs, streams and posts through the control plane.

It runs in an interpreter that has its package: this one, or the one that LEGACY_PYTHON names.
"""

from __future__ import annotations

import datetime
import importlib.util
import json
import math
import os
import subprocess
import sys
from pathlib import Path

import msgpack
import pytest

from lakeshore import Dispatch, SyncQueue, run_worker, thunk
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.server.tokens import EVERYWHERE, Tokens

CLIENT = Path(__file__).with_name("legacy_client.py")


def interpreter() -> str:
    named = os.environ.get("LEGACY_PYTHON")
    if named is None:
        try:
            found = importlib.util.find_spec("dreamlake.lakeshore")
        except ModuleNotFoundError:
            found = None
        if found is None:
            pytest.skip(
                "no dreamlake-lakeshore here: install it, or set LEGACY_PYTHON to a Python that has it"
            )
    return named or sys.executable


OTHER_SIDE = """
import sys
from dreamlake.lakeshore import HttpDispatch, SyncQueue, run_worker, thunk
q = SyncQueue("ours", dispatch=HttpDispatch(sys.argv[1]))
print(sum(run_worker(q, once=True, allow_pickled=True) for _ in range(4)))
print(SyncQueue("theirs", dispatch=HttpDispatch(sys.argv[1])).submit(thunk(lambda n: bytes(n), 5_000_000)))
"""


def test_plain_calls_cross_between_the_two_packages(tmp_path: Path) -> None:
    python = interpreter()
    minor = subprocess.check_output([python, "-c", "import sys; print(sys.version_info.minor)"])
    if int(minor) != sys.version_info.minor:
        pytest.skip("a function by value needs the Python of dreamlake-lakeshore's environment")
    with Dispatch(tmp_path / "d.sqlite") as plane, background(create_app(plane, Options(auth=False))) as url:
        q = SyncQueue("ours", dispatch=plane)
        left = q.submit(thunk(repr, datetime.date(2020, 1, 2)))
        plain = [q.submit(thunk(math.hypot, 3, 4)), q.submit(thunk(lambda x: math.sqrt(x), 25))]
        n_jobs, theirs = subprocess.check_output(
            [python, "-c", OTHER_SIDE, url], cwd=tmp_path, text=True
        ).split()
        assert (n_jobs, [q.result(id, timeout=0) for id in plain]) == ("2", [5.0, 5.0])
        assert (q.status(left)["attempt"], q.why(left).cause) == (0, "old_workers")
        assert run_worker(SyncQueue("theirs", dispatch=plane), once=True, retries=0) == 1
        assert msgpack.unpackb(plane.result(theirs, timeout=0)) == bytes(5_000_000)


@pytest.mark.parametrize("auth", [False, True], ids=["no-auth", "token"])
def test_the_legacy_client(auth: bool, tmp_path: Path) -> None:
    python = interpreter()
    root = tmp_path / "root"
    root.mkdir()
    with Dispatch(tmp_path / "d.sqlite") as plane:
        token = Tokens(plane).create(ns=EVERYWHERE, role="admin")[0] if auth else ""
        with background(create_app(plane, Options(auth=auth))) as url:
            done = subprocess.run(
                [python, str(CLIENT), url, token, str(root)],
                capture_output=True,
                text=True,
                timeout=100,
                env={**os.environ, "PYTHONPATH": ""},
            )
        errors = [row["error"] for row in plane.invocations(state="failed")]
    assert done.returncode == 0, done.stderr
    told = json.loads(done.stdout)
    assert told["key"][0] == told["key"][1]
    assert told["queued"] == "queued"
    assert told["payload"] == {"x": 1}
    assert told["payload result"] == {"done": True}
    assert told["payload stream"] == [{"half": 1}]
    assert told["sum"] == 5
    assert told["stream"] == [{"k0": 0}, {"k1": 1}, {"k2": 4}, {"k3": 9}]
    assert told["stream again"] == told["stream"][2:]
    # The ERROR frame of a retried attempt is dropped, so readers continue. The next attempt counts from 0.
    assert told["retried live"][-2:] == told["retried stream"] == [{"before": 1}, {"after": 2}]
    assert "never" in told["failed"]
    assert "never" in told["failed stream"]
    assert errors == ["WorkerError: KeyError: 'never'"]
    assert told["topic"] == [0, 1, 2]
    assert told["listen"] == 2
    assert told["silence"] is told["unknown"] is None
    assert "409" in told["lost"]
