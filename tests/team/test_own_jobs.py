"""Names, keys, reuse and bulk commands apply to a member's own jobs, whose variables are private."""

import ast
import re
from dataclasses import replace

import pytest

from lakeshore import DispatchError, HttpDispatch, SyncQueue, thunk
from lakeshore.planes.contract import SIBLINGS

SECRET = "hf_s3cret"


def start_worker(lab):
    lab.start("service", "worker", "start", "--queue", "gpu", "--allow-pickled", "--grace", "1")


def states_of(lab, owner):
    return [row["state"] for row in lab.queue(owner).invocations(owner=owner)]


def test_two_members_run_the_same_notebook(lab):
    alice, bob = lab.notebook("alice"), lab.notebook("bob")
    define = "def train(n):\n    return n\n"
    cells = {
        "single": f"%%lakeshore submit gpu --text --key single\n{define}job = train(1)",
        "sweep": f"%%lakeshore submit gpu -q --key sweep\n{define}job = [train(n) for n in range(2)]",
        "shell": "%%lakeshore submit gpu -q --key shell -o job\n!true",
    }
    for key, cell in cells.items():
        first, second, repeated = (member.ok(cell, "str(job)") for member in (alice, bob, bob))
        assert first != second == repeated
        alice.ok(f"%lakeshore rename {key} train")  # the server would refuse this for the newer job of bob
    assert "key 'single' exists" in bob.run(cells["single"]).text
    bob.ok("%lakeshore cancel single")
    bob.ok("%lakeshore cancel --queue gpu --all")
    assert "duplicate" not in bob.run(cells["single"].replace("--key single", "")).text
    bob.ok("%lakeshore cancel --queue gpu --all")
    assert (set(states_of(lab, "alice")), set(states_of(lab, "bob"))) == ({"queued"}, {"cancelled"})
    assert bob.ok("rows = %lakeshore ls --owner alice\n{row['owner'] for row in rows}") == "{'alice'}"
    assert bob.ok("row = %lakeshore show train --owner alice\nrow['owner']") == "'alice'"

    bob.ok("%lakeshore prune --older-than 0s --yes")
    assert "A name selects only the jobs of bob" in bob.run("%lakeshore cancel train").text
    assert "train" in alice.run("%lakeshore").static_text
    assert "train(" not in bob.run("%lakeshore").static_text
    for member in (alice, bob):
        seen = member.run(f"%%lakeshore submit gpu --cron @yearly --name nightly\n{define}train(1)")
        assert "schedule nightly will" in seen.text
        assert "replaced" not in seen.text


def test_a_shared_job_is_readable_without_its_variables(lab):
    start_worker(lab)
    alice, bob = lab.notebook("alice"), lab.notebook("bob")
    for member in (alice, bob):
        member.ok(f"os.chdir({str(lab.home('project'))!r}); os.environ['HF_TOKEN'] = {SECRET!r}")
    length = "len(os.environ['HF_TOKEN'])"
    submit = f"%%lakeshore submit gpu --env HF_TOKEN --wait -r n\ndef count():\n    return {length}\ncount()"
    run = f"%%lakeshore run gpu --env HF_TOKEN --allow-pickled\nn = {length}"
    run += "\nos.environ['HF_TOKEN'] += '-renewed'"
    for cell in (submit, run):
        assert alice.ok("n = 0", cell, "n") == str(len(SECRET))
        id = ast.literal_eval(alice.ok("str(_lakeshore)"))
        assert SECRET.encode() in lab.plane("alice").envelope(id)
        for command in ("logs", "result", "load --allow-pickled", "fetch", "fetch --project p"):
            assert f"Ask alice to run: lakeshore share {id}" in bob.run(f"%lakeshore {command} {id}").text
        assert re.search("(?s)succeeded.*is private", bob.run(f"%lakeshore stream {id} --text --wait").text)
        assert "HF_TOKEN" not in bob.ok(f"%lakeshore show {id}")
        alice.ok("%lakeshore share _lakeshore")
        assert "HF_TOKEN" in bob.ok(f"%lakeshore show {id}")
        plane = lab.plane("bob")
        journals = {id + suffix: (-1, False) for suffix in ("", *SIBLINGS)}
        read = plane.envelope(id), plane.newest({id: None}, {}, most=2), plane.look(journals, {}, hold=0)
        assert SECRET not in repr(read)
        assert "alice" in bob.ok(f"%lakeshore show {id}")
        assert "succeeded" in bob.run(f"%lakeshore stream {id} --text --wait").text
    assert bob.ok(f"%lakeshore load {id} --allow-pickled", "n") == str(len(SECRET))
    assert lab.shell("alice", "unshare", id).returncode == 0
    assert "is private" in lab.shell("bob", "logs", id).stderr
    alice.ok("%lakeshore release")
    bob.ok("del n", run)
    assert states_of(lab, "bob") == ["succeeded"]


def test_members_cannot_read_each_others_notification_addresses(lab):
    queue = lab.queue("alice")
    address = f"https://hooks.invalid/{SECRET}"
    job = queue.submit(thunk(pow, 2, 3), notify=address)
    (notice,) = (row["id"] for row in queue.invocations() if row["id"] != job)
    queue.schedule(thunk(pow, 2, 3), cron="@yearly", name="nightly", notify=address)
    for member in ("alice", "bob"):
        plane = lab.plane(member)
        (schedule,) = plane.schedules()
        for envelope in (plane.envelope(notice), schedule.envelope):
            assert (SECRET.encode() in envelope) == (member == "alice")
    queue.share(notice)
    assert SECRET.encode() not in plane.envelope(notice)
    with pytest.raises(DispatchError, match="only describes another user's job"):
        plane.set_schedule(replace(schedule, name="copy"))


def test_the_children_of_a_job_inherit_its_owner(lab):
    """A job gets no token from its worker, so a lab gives its jobs a producer token without a user."""

    def submit_child(url, token):
        return str(SyncQueue("children", dispatch=HttpDispatch(url, token=token)).submit(1))

    start_worker(lab)
    token = lab.shell("server", "token", "create", "--role", "producer").stdout.strip()
    queue = lab.queue("alice")
    child = queue.result(queue.submit(thunk(submit_child, lab.url, token)), timeout=120)
    assert queue.status(child)["owner"] == "alice"


@pytest.mark.long
def test_a_study_does_not_reuse_the_jobs_of_another_member(lab):
    pytest.importorskip("joblib")
    start_worker(lab)
    study = """import joblib, lakeshore.joblib
with joblib.parallel_config(backend="lakeshore", queue="gpu", study="grid", n_jobs=2):
    powers = joblib.Parallel()(joblib.delayed(pow)(2, n) for n in range(2))"""
    for name in ("alice", "bob"):
        assert lab.notebook(name).ok(study, study, "powers") == "[1, 2]"
        assert states_of(lab, name) == ["succeeded"] * 2
