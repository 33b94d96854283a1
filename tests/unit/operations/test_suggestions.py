"""A suggested command is data, which each front end renders in its own syntax."""

from __future__ import annotations

import subprocess
import sys

import pytest

from lakeshore import Dispatch, SyncQueue, thunk
from lakeshore.notebook.job_refs import as_magic
from lakeshore.operations.why import Suggestion


@pytest.mark.parametrize(
    ("suggestion", "shell", "magic", "python"),
    [
        (
            Suggestion("worker start", "a b"),
            "worker start --queue 'a b'",
            "worker start 'a b' --detach",
            "q.worker()",
        ),
        (Suggestion("resume", "gpu"), "resume gpu", "resume gpu", "q.resume()"),
        (Suggestion("requeue", "j"), "requeue j", "requeue j", "q.requeue('j')"),
        (
            Suggestion("limit", "gpu", (("per_minute", 12.0), ("name", "a --name"))),
            "limit --per-minute 12 --name 'a --name' gpu",
            "limit --per-minute 12 --name 'a --name' gpu",
            "q.limit(per_minute=12.0, name='a --name')",
        ),
    ],
)
def test_rendering(q, suggestion, shell, magic, python):
    assert suggestion.for_shell() == f"lakeshore {shell}"
    assert as_magic(q.plane, suggestion) == f"%lakeshore {magic}"
    assert suggestion.for_python() == python


def test_the_python_call_raises_the_limit():
    with Dispatch(":memory:") as plane:
        q = SyncQueue("gpu", dispatch=plane)
        q.limit(running=1, name="abs")
        _, second = q.submit_many([thunk(abs, 1), thunk(abs, 2)])
        assert q.claim(lease=600) and not q.claim()
        eval(q.why(second).command, {"q": q})
        assert q.claim().id == second


def test_doctor_suggests_a_command_of_its_own_front_end(q, cli, nb):
    q.submit({})
    q.pause()
    for findings, prefix in ((cli("doctor --json"), ""), (nb("%lakeshore doctor"), "%")):
        assert {row["check"]: row["fix"] for row in findings}["queue gpu"] == f"{prefix}lakeshore resume gpu"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "unwanted"),
    [
        ("import lakeshore.operations.why", {"apsw", "sqlite3"}),
        (
            "import lakeshore as ls; ls.SyncQueue('q').submit(ls.thunk(abs, 1))",
            {f"lakeshore.operations.{name}" for name in ("actions", "find", "status", "summary", "why")},
        ),
    ],
    ids=["why", "submit"],
)
def test_imports_stay_light(home, code, unwanted):
    modules = subprocess.check_output(
        [sys.executable, "-c", f"{code}; import sys; print(*sys.modules)"], text=True
    )
    assert not unwanted & set(modules.split())
