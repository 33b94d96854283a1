"""How commands select jobs: by state, by name, and with a confirmation."""

from __future__ import annotations

import io
import json

import pytest

from lakeshore import Dispatch, SyncQueue, run_worker, thunk
from lakeshore.cli.app import run
from lakeshore.planes.default import set_default_plane


@pytest.fixture
def q(home):
    plane = Dispatch(str(home / "dispatch.sqlite"))
    set_default_plane(plane)
    yield SyncQueue("gpu", dispatch=plane)
    set_default_plane(None)
    plane.close()


@pytest.fixture
def jobs(q):
    """A failed job, two cancelled ones, and a queued one, newest last."""
    ids = {}
    for name in ("fail", "old", "new", "wait"):
        ids[name] = q.submit(thunk(int, "x").with_options(name=name, retries=0))
        if name == "fail":
            run_worker(q, once=True)
        elif name != "wait":
            q.cancel(ids[name])
    return ids


def listed(capsys, *argv):
    assert run([*argv, "--json"]) == 0
    return json.loads(capsys.readouterr().out)


@pytest.mark.parametrize(
    ("flags", "names"),
    [
        (["--state", "Failed"], "fail"),
        (["--state", "failed,cancelled"], "new old fail"),
        (["--state", " FAILED , Canceled "], "new old fail"),
        (["--state", "failed", "--state", "queued"], "wait fail"),
        (["--state", "cancelled", "-n", "1"], "new"),
        ([], "wait new old fail"),
    ],
)
def test_ls_takes_states_as_people_write_them(jobs, capsys, flags, names):
    assert [row["id"] for row in listed(capsys, "ls", *flags)] == [jobs[name] for name in names.split()]


@pytest.mark.parametrize("words", [["ls"], ["prune", "--dry-run"], ["requeue"]])
@pytest.mark.parametrize("state", ["lost", "failed,lost", ""])
def test_an_unknown_state_is_refused_with_the_known_ones(q, capsys, words, state):
    assert run([*words, "--state", state]) == 2
    err = capsys.readouterr().err
    assert all(word in err for word in ("--state", repr(state[-4:]), "cancelled, "))


@pytest.mark.slow
def test_requeue_by_state_asks_for_several(jobs, q, capsys, monkeypatch):
    assert list(listed(capsys, "requeue", "--state", "failed")) == [jobs["fail"]]
    both = [jobs["new"], jobs["old"]]
    for typed in ("", "n\n"):
        monkeypatch.setattr("sys.stdin", io.StringIO(typed))
        assert run(["requeue", "--state", "cancelled"]) == 2
        assert "--yes" in capsys.readouterr().err
        assert q.status(jobs["new"])["state"] == "cancelled"
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    assert list(listed(capsys, "requeue", "--state", "cancelled")) == both
    assert run(["cancel", "--state", "queued", "--queue", "gpu", "--yes"]) == 0
    assert q.count("queued") == 0
    assert run(["requeue", "--state", "failed"]) == 0
    assert capsys.readouterr().out.endswith("no matching jobs\n")


def test_jobs_are_found_by_name(jobs, q, capsys):
    assert run(["requeue", "old", jobs["new"]]) == 0
    assert q.status(jobs["old"])["state"] == q.status(jobs["new"])["state"] == "queued"
    assert run(["result", "fail"]) == 1
    assert "ValueError" in capsys.readouterr().err
    assert listed(capsys, "show", "wait")["id"] == jobs["wait"]


def test_of_several_jobs_with_one_name_the_newest_is_read_and_the_fitting_changed(q, capsys):
    first, second = (q.submit(thunk(pow, 2, n).with_options(name="a power")) for n in (3, 4))
    run_worker(q, once=True)
    assert listed(capsys, "show", "a power")["id"] == second
    assert run(["show", "a power"]) == 0
    assert f"newest, {second[-8:]}" in capsys.readouterr().err
    assert listed(capsys, "cancel", "a power") == {second: True}
    assert q.status(first)["state"] == "succeeded"


def test_a_state_in_the_place_of_a_queue_is_refused(q, capsys):
    assert run(["ls", "--state", "failed", "cancelled"]) == 2
    assert "--state failed,cancelled" in capsys.readouterr().err


@pytest.mark.parametrize("words", [["requeue"], ["cancel"], ["requeue", "x", "--state", "failed"]])
def test_which_jobs_must_be_said(q, capsys, words):
    assert run(words) == 2
    assert "--state" in capsys.readouterr().err
