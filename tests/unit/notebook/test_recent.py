"""`%lakeshore` alone: which jobs it lists, and what it keeps of its earlier behaviour."""

from __future__ import annotations

import pickle
import random
from contextlib import closing

import pytest

from lakeshore import HttpDispatch, SyncQueue, thunk, wire
from lakeshore.operations import recent
from lakeshore.operations.followed import outputs_in
from lakeshore.operations.recent import RecentJobs
from lakeshore.operations.stored import StoredFacts
from lakeshore.server import Options, create_app
from lakeshore.server.run import background

OURS, THEIRS = "/home/ada/mnist.ipynb", "/home/bob/mnist.ipynb"
DEFINE = f"__session__ = {OURS!r}\ndef f(x=0):\n    yield {{'loss': 1 / x}}"


def submit(plane, notebook):
    return SyncQueue("gpu", dispatch=plane).submit(thunk(dict).with_cfg(origin={"notebook": notebook}))


def listed(jobs):
    return [(each.title, each.state, len(each.rows)) for each in jobs.read().submissions]


def test_it_lists_the_jobs_of_this_notebook_and_points_to_the_help(nb):
    assert "No jobs yet" in nb.run("%lakeshore").out
    nb(DEFINE)
    theirs = submit(nb.plane, THEIRS)
    assert theirs[-8:] in nb.run("%lakeshore").out  # there are none of its own yet
    nb("%%lakeshore submit gpu -q\nours = f(4)")
    nb.drain()
    out = nb.run("%lakeshore").out
    assert nb.names["ours"][-8:] in out and theirs[-8:] not in out
    assert "loss 0.25" in out and "%lakeshore help" in out


def test_its_value_is_the_status_and_an_assignment_displays_nothing(nb):
    assert nb.run("value = %lakeshore").out == nb.run("%lakeshore;").out == ""
    assert nb.names["value"] == nb("%lakeshore status")
    assert pickle.loads(pickle.dumps(nb.names["value"])) == nb.names["value"]


@pytest.fixture(params=["store", "http"])
def reader(request, nb):
    """The notebook's plane, directly or through a server."""
    if request.param == "store":
        yield nb.plane
        return
    with background(create_app(nb.plane, Options(auth=False))) as url, closing(HttpDispatch(url)) as plane:
        yield plane


@pytest.mark.parametrize("flags", ["", "--key k"])
def test_a_sweep_is_one_row_and_changes_are_followed(nb, reader, flags, monkeypatch):
    monkeypatch.setattr(recent, "_FINISHED_EVERY", 1)
    nb(DEFINE)
    nb(f"%%lakeshore submit gpu -q {flags}\n[f(x) for x in range(3)]")
    jobs = RecentJobs(reader, OURS, None)
    assert listed(jobs) == [("f", "queued", 3)]
    nb("%%lakeshore submit gpu -q --name whole\ny = 1")
    nb("%%lakeshore submit gpu -q\nbad = f(0)")
    assert not any(each.can_load for each in jobs.read().submissions)
    nb.drain()
    assert listed(jobs) == [("f(0)", "failed", 1), ("whole(y=1)", "succeeded", 1), ("f", "finished", 3)]
    assert [each.can_load for each in jobs.read().submissions] == [False, True, False]
    assert "ZeroDivisionError" in jobs.read().submissions[2].problem
    nb.plane.requeue(nb.names["bad"])
    nb.plane.prune(older_than=0)
    assert listed(jobs) == [("f(0)", "queued", 1)]


@pytest.mark.slow
def test_reading_the_changes_gives_the_newest_jobs_of_the_notebook(nb):
    rng, jobs, ours = random.Random(0), RecentJobs(nb.plane, OURS, None), [submit(nb.plane, OURS)]
    for _ in range(12):
        for _ in range(rng.choice([0, 1, 3, 49, 50, 70])):
            is_ours = rng.random() < 0.08
            id = submit(nb.plane, OURS if is_ours else THEIRS)
            ours += [id] * is_ours
        for each in (jobs, RecentJobs(nb.plane, OURS, None)):
            assert [each.key for each in each.read().submissions] == ours[::-1][: recent.SHOWN]


def test_a_search_that_stops_early_says_so(nb, monkeypatch):
    monkeypatch.setattr(recent, "SEARCHED_JOBS", 3)
    for notebook in [OURS, *[THEIRS] * 5]:
        submit(nb.plane, notebook)
    listing = RecentJobs(nb.plane, OURS, None).read()
    assert (listing.is_own, listing.searched) == (False, 3)


def test_a_cell_records_what_its_variables_are_but_not_its_strings(nb):
    cell = "import os\nsecret, n, items = 'hunter2', 3, [1, 2]\nlazy = (x for x in items)\ndef g(): pass"
    nb(f"%%lakeshore submit gpu -q --cell\n{cell}")
    nb.drain()
    variables = outputs_in(StoredFacts(nb.plane, nb.names["_lakeshore"]), folder="", prefix="").variables
    assert [(each.name, each.kind, bool(each.problem)) for each in variables] == [
        ("items", "list, 2 items", False),
        ("lazy", "", True),
        ("n", "3", False),
        ("secret", "str, 7 characters", False),
        ("g", "function", False),
    ]


def test_show_gives_the_usage(nb):
    id = submit(nb.plane, OURS)
    nb.plane.claim("gpu", "w", lease=600)
    nb.plane.journal_extend(f"{id}.progress", wire.value_frames({"done": None, "usage": [50.0, 1024, 2048]}))
    record = nb(f"%lakeshore show {id}")
    assert record["usage"]["peak_memory_bytes"] == 2048
    assert "CPU 50%" in repr(record)
