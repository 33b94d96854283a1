"""Every import that the documentation shows loads, as the first one of a program."""

from __future__ import annotations

import subprocess
import sys

import pytest

DOCUMENTED = {
    "lakeshore": "ClaimLost, Dispatch, HttpDispatch, InvocationCancelled, InvocationFailed, LakeshoreError, "
    "PackError, Queue, SyncQueue, WaitTimeout, __version__, errors, run, run_worker, scope, thunk, track, "
    "udf, wire",
    "lakeshore.wire": "Codec, Envelope, Frame, FrameKind, pack, register, unpack",
    "lakeshore.errors": "ClaimLost, InvocationFailed, JobCancelled, LakeshoreError, WaitTimeout",
    "lakeshore.planes.contract": "Claimed, ClaimSpec, Plane, Submission",
    "lakeshore.planes.postgres": "PostgresDispatch",
    "lakeshore.server": "Options, create_app",
    "lakeshore.server.run": "background, listen, server_of",
    "lakeshore.conformance": "Outcome, check, rules",
    "lakeshore.daemon": "main",
    "lakeshore.cli": "main",
}


@pytest.mark.slow
@pytest.mark.parametrize("module", DOCUMENTED)
def test_it_loads(module: str) -> None:
    code = f"from {module} import {DOCUMENTED[module]}"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
