"""The record of who owns an agent's store. tests/integration/connect has the tests with several hosts."""

import json
import subprocess
import sys
import time

import pytest

from lakeshore import Dispatch
from lakeshore.agent import ownership
from lakeshore.agent.layout import Layout

RACER = """
import sys, pathlib
from lakeshore.agent import ownership, layout
print("ready", flush=True)
for _ in sys.stdin:
    print(ownership.acquire(layout.Layout(pathlib.Path(sys.argv[1]))) is not None, flush=True)
"""


def owned_by(folder, **changes):
    layout = Layout(folder)
    file = ownership.acquire(layout).folder / "owner.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))
    return layout


@pytest.mark.parametrize(
    ("changes", "state"),
    [
        ({}, "running"),
        ({"started_at": 1.0}, "running"),  # the clock was set
        ({"start": "0"}, "gone"),  # the pid has been reused
        ({"boot": "earlier", "started_at": 1.0}, "gone"),
        ({"boot": "of a cloned machine", "started_at": time.time()}, "unknown"),
        ({"namespace": "a container", "started_at": 1.0}, "unknown"),
        ({"machine": "another", "started_at": 1.0}, "unknown"),
    ],
)
def test_only_proof_or_the_user_passes_the_store_on(tmp_path, changes, state):
    layout = owned_by(tmp_path, **changes)
    assert ownership.current(layout).state == state
    assert (ownership.acquire(layout) is not None) == (state == "gone")
    if state != "gone":
        assert ownership.acquire(layout, depose=7) is None, "the user spoke of another owner"
        assert ownership.acquire(layout, depose=1).store == 2


@pytest.mark.slow
def test_racing_processes_make_one_owner_each_time(tmp_path):
    command = [sys.executable, "-c", RACER, tmp_path]
    racers = [subprocess.Popen(command, stdin=-1, stdout=-1, text=True, bufsize=1) for _ in range(3)]
    try:
        assert [racer.stdout.readline() for racer in racers] == ["ready\n"] * 3
        for number in range(1, 31):
            for racer in racers:
                racer.stdin.write("\n")
            assert sorted(racer.stdout.readline() for racer in racers) == ["False\n", "False\n", "True\n"]
            owner = ownership.current(Layout(tmp_path))
            assert (owner.number, owner.store) == (number, 1)
            owner.release()
    finally:
        for racer in racers:
            racer.communicate()
    assert len(list((tmp_path / "owners").iterdir())) < 30


def test_an_interrupted_take_over_is_completed_by_the_next_owner(tmp_path, monkeypatch):
    layout = owned_by(tmp_path, machine="another")
    with Dispatch(ownership.database_of(layout, ownership.current(layout))) as store:
        store.submit("gpu", b"x", id="kept")
    monkeypatch.setattr(ownership, "_SETTLE_SECONDS", -1)  # time.sleep raises, after the first step
    interrupted = ownership.acquire(layout, depose=1)
    with pytest.raises(ValueError):
        ownership.database_of(layout, interrupted)
    interrupted.release()
    monkeypatch.setattr(ownership, "_SETTLE_SECONDS", 0)
    with Dispatch(ownership.database_of(layout, ownership.acquire(layout))) as store:
        assert store.get("kept")["state"] == "queued"
