"""Panels, status lines and `why` say what a member's job is waiting for."""

import json
import time

import pytest
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue, thunk
from lakeshore.cli.app import run
from lakeshore.errors import NotSupported
from lakeshore.notebook.kernel_workers import table_of_all
from lakeshore.notebook.panels.job_feeds import GroupFeed, JobFeed
from lakeshore.operations.why import Position, explain


def notes_with(feed, text):
    def has_text():
        feed.poll()
        return any(text in note for note in feed.panel.notes)

    wait_until(has_text)
    return "\n".join(feed.panel.notes)


def test_a_member_sees_the_jobs_that_are_ahead(lab):
    alice, bob, plane = lab.queue("alice"), lab.queue("bob"), lab.plane("bob")
    sweep = alice.submit_many([thunk(pow, 2, n) for n in range(6)])
    own = bob.submit_many([thunk(abs, n) for n in range(2)])
    assert "6 jobs are ahead" in bob.why(own[0]).text  # even without a worker
    lab.plane("service").claim("gpu", "w", lease=600)
    text = bob.why(own[0]).text
    assert "5 jobs are ahead" in text and "alice's pow" in text

    feeds = JobFeed(plane, own[0]), GroupFeed(plane, own)
    for feed in feeds:
        notes = notes_with(feed, "5 jobs are ahead")
        assert "alice's pow" in notes and "%lakeshore cancel" not in notes
    assert "%lakeshore cancel" in notes_with(JobFeed(plane, sweep[1]), "no job is ahead")

    lab.queue("admin").cancel(sweep[1])
    assert "was cancelled by" in alice.why(sweep[1]).text and "admin" in alice.why(sweep[1]).text
    for feed in feeds:
        notes_with(feed, "4 jobs are ahead")

    notebook = lab.notebook("bob")
    cell = notebook.send("%%lakeshore run gpu --allow-pickled\nx = 1")
    seen = notebook.read_until(cell, lambda seen: "ahead" in seen.text or seen.is_idle)
    assert "6 jobs are ahead" in seen.text


def test_a_busy_worker_does_not_look_absent(home, capsys):
    with Dispatch(home / "dispatch.sqlite") as plane:
        q = SyncQueue("gpu", dispatch=plane)
        _, lost, waiting = q.submit_many([{}] * 3)
        plane.claim("gpu", "busy", lease=600)
        plane.claim("gpu", "silent", lease=0.01)
        wait_until(lambda: q.why(lost).cause == "lost")
        plane._write(lambda tx: tx.raw.execute("UPDATE worker SET seen_at = seen_at - 3000, host = 'far'"))
        assert q.why(waiting).cause == "turn"
        began = time.time()
        assert run(["workers", "--json"]) == 0
        for rows in (json.loads(capsys.readouterr().out), table_of_all(plane, None)):
            are_recent = {row["worker_id"]: row["seen_at"] > began - 600 for row in rows}
            assert are_recent == {"busy": True, "silent": False}


@pytest.mark.long
def test_a_filled_gpu_is_named(lab):
    (lab.root / "full0").touch()
    lab.workers("--gpus", "0")
    q = lab.queue("bob")
    job = q.submit(thunk(abs, 1))
    notes_with(JobFeed(lab.plane("bob"), job), "another program")
    assert q.why(job).cause == "gpu"


@pytest.mark.long
def test_a_claimed_job_says_that_it_waits_for_its_other_gpus(lab):
    lab.workers("--gpus", "0,1")
    alice, bob = lab.queue("alice"), lab.queue("bob")
    small = alice.submit(thunk(lambda: time.sleep(600)))
    wait_until(lambda: alice.why(small).cause == "running")
    large = bob.submit(thunk(lambda: time.sleep(600)).with_options(ranks=2))
    feed = JobFeed(lab.plane("bob"), large)
    notes_with(feed, "enough GPUs")
    assert bob.why(large).cause == "gpu"
    alice.cancel(small)
    wait_until(lambda: feed.poll() and not feed.panel.notes)


def test_a_plane_that_cannot_count_is_asked_once():
    asked = []

    class Older(Dispatch):
        def jobs_ahead(self, inv_id):
            asked.append(inv_id)
            raise NotSupported("jobs_ahead")

    with Older(":memory:") as plane:
        plane.submit("gpu", b"", id="a")
        position = Position(plane)
        assert [position.ahead_of("a"), position.ahead_of("a"), asked] == [None, None, ["a"]]
        assert explain(plane, "a").cause == "no_worker"


def test_a_member_is_shown_the_queues_that_have_workers(lab):
    q = lab.queue("alice", "gpuu")
    job = q.submit(thunk(abs, 1))
    assert "lakeshore worker start gpuu" in str(q.why(job))
    lab.plane("service").claim("gpu", "w")
    panel = notes_with(JobFeed(q.plane, job), "no worker")
    for text in (panel, str(q.why(job)), lab.notebook("alice").run("%lakeshore").text):
        assert "has workers ('gpu')" in text and "start your own workers" in text
    assert "worker start" in lab.queue("admin").why(job).command
