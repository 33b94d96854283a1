"""A worker that its control plane or store refuses ends with code 3 and one line."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest
from unit.planes_http.legacy_server import LegacyServer
from unit.planes_http.scripted_server import status

from lakeshore import Dispatch
from lakeshore.planes.sqlite.transfer import SqliteEndpoint
from lakeshore.planes.store.transfer import transfer


def ended(*argv: str, **env: str) -> tuple[int, list[str]]:
    done = subprocess.run(
        [sys.executable, "-m", *argv], env={**os.environ, **env}, capture_output=True, text=True, timeout=60
    )
    return done.returncode, done.stderr.splitlines()


STARTED = [("lakeshore.daemon",), ("lakeshore.cli", "worker", "start"), ("lakeshore.cli", "worker", "once")]


@pytest.mark.variants("daemon")
@pytest.mark.parametrize(
    ("argv", "code"),
    [(STARTED[0], 403), (STARTED[1], 401), (STARTED[2], 401)],
    ids=["daemon", "start", "once"],
)
def test_a_refused_worker_ends_with_3_and_one_line(argv, code):
    with LegacyServer() as field:
        field.script["poll"] = [status(code, b"not you") for _ in range(50)]
        field.script["invocations"] = [status(code, b"not you") for _ in range(50)]
        returned, lines = ended(*argv, "--queue", "gpu", LAKESHORE_URL=field.url)
        assert returned == 3, lines
        assert len(field.posts("poll")) == 1
    refusals = [line for line in lines if re.search(rf"\b{code}\b", line.replace(field.url, ""))]
    assert len(refusals) == 1
    assert "LAKESHORE_CLIENT_TOKEN" in refusals[0] and "--token-file FILE" in refusals[0]
    assert not any("Traceback" in line or "crashed" in line for line in lines)
    assert len(lines) <= 2


def test_a_worker_continues_when_it_may_not_list_jobs():
    with LegacyServer() as field:
        field.script["invocations"] = [status(403, b"not you")]
        returned, lines = ended(
            *("lakeshore.daemon", "--queue", "gpu", "--once", "--after", "4194305"), LAKESHORE_URL=field.url
        )
        assert field.posts("poll")
    assert returned == 0, lines
    assert not any("Traceback" in line for line in lines)


@pytest.mark.variants("start")
@pytest.mark.parametrize("argv", STARTED[:2], ids=["daemon", "start"])
def test_a_worker_on_a_moved_store_ends_with_3_and_one_line(argv, home, tmp_path):
    here, there = home / "dispatch.sqlite", tmp_path / "there.sqlite"
    Dispatch(str(here)).close()
    source, target = SqliteEndpoint(here), SqliteEndpoint(there, is_target=True)
    try:
        transfer(source, target)
    finally:
        source.close()
        target.close()
    returned, lines = ended(*argv, "--queue", "gpu")
    assert returned == 3, lines
    assert len(lines) == 1
    assert str(there) in lines[0]
