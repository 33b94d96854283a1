"""Dependencies, limits, pausing, schedules and `why` on the command line."""

from __future__ import annotations

import json
import re
import shlex
from contextlib import ExitStack, closing, suppress

import pytest

from lakeshore import Dispatch, HttpDispatch, SyncQueue, WaitTimeout, thunk, wire
from lakeshore.cli.app import run
from lakeshore.operations import wait
from lakeshore.planes.default import set_default_plane
from lakeshore.server import Options, create_app
from lakeshore.server.run import background


@pytest.fixture(params=["file", "server"])
def q(request, home):
    """A queue of the default plane, which is a file, then a control plane."""
    with ExitStack() as stack:
        plane = stack.enter_context(Dispatch(home / "dispatch.sqlite"))
        if request.param == "server":
            url = stack.enter_context(background(create_app(plane, Options(auth=False))))
            plane = stack.enter_context(closing(HttpDispatch(url)))
        set_default_plane(plane)
        yield SyncQueue("gpu", dispatch=plane)
        set_default_plane(None)


@pytest.fixture
def lakeshore(capsys):
    """Run a command line and check its exit code. Return its JSON with `--json`, or else all its output."""

    def call(line, code=0):
        assert run(shlex.split(line)) == code, capsys.readouterr()
        out, err = capsys.readouterr()
        return json.loads(out) if "--json" in line else out + err

    return call


def end(q, *, failed=False):
    job = q.claim()
    if failed:
        q.nack(job, "Error: bad", retry=False)
    else:
        q.ack(job)
    return job.id


@pytest.mark.slow
def test_a_job_waits_for_others_and_shows_it(q, lakeshore):
    call = "submit statistics:mean -a data=[1] --queue gpu"
    first = lakeshore(f"{call} --name first --json")["id"]
    second = lakeshore(f"{call} --after first --json")["id"]
    third = lakeshore(f"{call} --after {second[:-1]} --after-any {first} --json")["id"]
    assert "after first +1" in lakeshore("ls")
    shown = lakeshore(f"show {third} --json")
    assert shown["needs"] == [
        {"id": first, "state": "queued", "any_ending": True},
        {"id": second, "state": "queued", "any_ending": False},
    ]
    assert f"{first} queued, {second} queued" in lakeshore(f"show {third}")
    assert lakeshore(f"why {second} --json") == {
        "id": second,
        "cause": "waits",
        "text": q.why(second).text,
        "command": f"lakeshore why {first}",
    }
    assert [end(q), end(q), end(q)] == [first, second, third]
    assert "after" not in lakeshore("ls")
    assert "succeeded" in lakeshore(f"why {third}")
    lakeshore(f"{call} --after nobody", code=2)
    assert q.count() == 0


@pytest.mark.slow
def test_a_requeue_of_jobs_that_wait_for_each_other(q, lakeshore):
    ids = [q.submit({})]
    ids += [q.submit({}, after=ids[0])]
    ids += [q.submit({}, after=ids[1])]
    end(q, failed=True)
    for id in ids[1:]:
        assert f"{id} depends on {ids[0]}" in lakeshore(f"requeue {id}", code=1)
        assert lakeshore(f"why {id} --json")["command"] == f"lakeshore requeue {ids[0]}"
    assert lakeshore("requeue --yes --json --state failed") == dict.fromkeys(ids, True)
    assert [end(q), end(q), end(q)] == ids


def test_a_requeue_goes_on_from_the_checkpoint(q, lakeshore):
    for flag, kept in (("--resume", [b"state"]), ("", [])):
        job = q.submit({})
        claimed = q.plane.claim("gpu", "w")
        q.plane.checkpoint(job, "w", frame=b"state", fence=claimed.fence)
        q.plane.nack(job, "w", error="E", retry=False)
        lakeshore(f"requeue {job} {flag}")
        q.plane.claim("gpu", "w")
        frames = []
        with suppress(WaitTimeout):
            frames.extend(frame for _, frame in q.plane.journal_read(f"{job}.checkpoint", timeout=0))
        assert frames[:1] == kept


@pytest.mark.slow
def test_a_queue_is_paused_and_resumed(q, lakeshore):
    job = q.submit({})
    assert lakeshore("pause gpu --json") == {
        "queue": "gpu",
        "running": None,
        "per_minute": None,
        "paused": True,
        "names": {},
    }
    for line in ("ls", "ls gpu", f"why {job}", f"show {job}", "doctor"):
        output = lakeshore(line)
        assert "paused" in output, line
        assert "lakeshore resume gpu" in output, line
    assert "paused" in lakeshore("queues")
    assert q.claim() is None
    assert lakeshore("resume gpu") == "gpu resumed\n"
    assert "limits" not in lakeshore("queues")
    assert "paused" not in lakeshore("ls")
    assert end(q) == job


@pytest.mark.slow
def test_a_wait_says_why_a_job_does_not_run(q, lakeshore, monkeypatch):
    job = q.submit({})
    q.pause()
    for verb in ("result", "stream", "logs"):
        text = lakeshore(f"{verb} {job} --timeout 0.05", code=1)
        assert "0.05 s" in text
        assert "Run: lakeshore resume gpu" in text
    checks, stalled = [], wait.stalled

    def check_and_cancel(*args):
        checks.append(stalled(*args))
        if len(checks) == 3:
            q.cancel(job)
        return checks[-1]

    monkeypatch.setattr(wait, "FIRST_CHECK_SECONDS", 0.01)
    monkeypatch.setattr(wait, "_DIAGNOSIS_SECONDS", 600.0)
    monkeypatch.setattr(wait, "stalled", check_and_cancel)
    assert lakeshore(f"result {job}", code=1).count("Run: lakeshore resume gpu") == 1


@pytest.mark.slow
def test_a_name_is_limited(q, lakeshore):
    q.submit(thunk(round, 1))
    lakeshore("limit gpu --running 4")
    lakeshore("limit gpu --name round --running 1")
    text = lakeshore("limit --name round gpu --per-minute 6")
    assert text == "gpu: 4 jobs at a time; round: 1 job at a time, 6 a minute\n"
    assert "--name NAME --none" in lakeshore("limit gpu --none")
    assert lakeshore("limit gpu --json")["names"] == {"round": {"running": 1, "per_minute": 6}}
    assert lakeshore("limit gpu --name round --none") == "gpu: no limits\n"
    assert "Did you mean round?" in lakeshore("limit gpu --name ruond --running 1")


@pytest.mark.parametrize("name", [None, "abs"])
def test_the_command_of_why_lets_a_limited_job_start(q, lakeshore, name):
    q.limit(running=1, name=name)
    _, second = q.submit_many([thunk(abs, 1), thunk(abs, 2)])
    assert q.claim() and not q.claim()
    lakeshore(q.why(second).command.removeprefix("lakeshore "))
    assert q.claim().id == second


@pytest.mark.parametrize("line", ["pause gpu", "limit gpu --running 1"])
def test_a_queue_is_limited_before_the_first_job(home, lakeshore, line):
    lakeshore(f"{line} --namespace team")
    with Dispatch(home / "dispatch.sqlite", ns="team") as plane:
        assert list(plane.limits()) == ["gpu"]


@pytest.mark.slow
def test_limits_are_set_one_by_one_and_ended_together(q, lakeshore):
    q.submit({})
    assert lakeshore("limit gpu") == "gpu: no limits\n"
    assert lakeshore("limit gpu --running 2") == "gpu: 2 jobs at a time\n"
    assert lakeshore("limit gpu --per-minute 30") == "gpu: 2 jobs at a time, 30 a minute\n"
    assert "queue 'gpu' has limits: 2 jobs at a time, 30 a minute" in lakeshore("ls")
    assert lakeshore("limit gpu --none --running 1") == "gpu: 1 job at a time\n"
    assert lakeshore("limit gpu --none") == "gpu: no limits\n"
    assert re.search(r"running\b.*\b0\b", lakeshore("limit gpu --running 0", code=2))


def test_a_name_that_is_no_queue_yet(q, lakeshore):
    job = q.submit({})
    assert re.search(r"'gpo'.* Did you mean gpu\?", lakeshore("pause gpo"))
    output = lakeshore(f"resume {job}", code=2)
    assert "'gpu'" in output
    assert f"lakeshore requeue {job} --resume" in output


def test_a_call_is_submitted_with_its_options(q, lakeshore):
    line = "submit statistics:mean -a data=[1] --queue gpu --json --priority 2 --delay 1h --retries 0"
    job = lakeshore(f"{line} --timeout 5m")["id"]
    row = q.status(job)
    assert row["priority"] == 2
    assert 3590 < row["not_before"] - row["submitted_at"] <= 3600
    cfg = wire.Envelope.from_bytes(q.plane.envelope(job)).cfg
    assert (cfg["retries"], cfg["timeout"]) == (0, 300)


@pytest.mark.slow
def test_a_schedule_is_made_run_paused_and_removed(q, lakeshore):
    line = "submit statistics:mean -a data=[1] --queue gpu --cron '0 3 * * *' --tz Europe/Berlin --json"
    row = lakeshore(f"{line} --name nightly --missed all --overlap")
    assert row["next_at"] > 0
    assert {name: row[name] for name in ("name", "queue", "cron", "tz", "missed", "overlap")} == {
        "name": "nightly",
        "queue": "gpu",
        "cron": "0 3 * * *",
        "tz": "Europe/Berlin",
        "missed": "all",
        "overlap": True,
    }
    assert lakeshore("schedules --json") == lakeshore("schedules list --json") == [row]
    shown = lakeshore("schedules")
    assert "Europe/Berlin" in shown
    assert re.search(r" 03:00:00\+0[12]:00 \(in ", shown), "by the schedule's clock, not by this machine's"
    id = lakeshore("schedules run nightly --json")["id"]
    assert end(q) == id
    lakeshore("schedules pause nightly")
    assert lakeshore("schedules --json")[0]["paused"]
    assert "paused" in lakeshore("schedules")
    assert lakeshore("schedules resume nightly") == "nightly resumed\n"
    assert "Did you mean nightly?" in lakeshore("schedules remove nightli", code=2)
    assert lakeshore("schedules remove nightly --json") == {"nightly": True}
    assert re.match("no schedules.* lakeshore submit", lakeshore("schedules"))


@pytest.mark.slow
def test_a_schedule_replaces_another_only_by_name(q, lakeshore):
    line = "submit statistics:mean -a data=[1] --cron @daily --queue"
    for _ in range(2):
        lakeshore(f"{line} gpu")
    assert re.search(r"'mean'.* mean\(data=\[1\]\).* 'gpu'", lakeshore(f"{line} cpu", code=2))
    lakeshore(f"{line} cpu --name mean")
    assert [row["queue"] for row in lakeshore("schedules --json")] == ["cpu"]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("submit statistics:mean -a data=1 --queue gpu --tz UTC", "--tz.*--cron"),
        ("submit statistics:mean -a data=1 --queue gpu --cron @daily --wait", "--cron.*--wait"),
        ("submit statistics:mean -a data=1 --queue gpu --retries -1", "retries.*0 to 100"),
        ("submit statistics:mean -a data=1 --queue gpu --delay soon", "--delay.*'soon'"),
        ("submit statistics:mean -a data=1 --queue gpu --cron '0 0 30 2 *'", r"cron.*'0 0 30 2 \*'"),
        ("submit statistics:mean -a data=1 --queue gpu --cron @daily --tz Mars", "tz.*'Mars'"),
        ("submit statistics:mean -a data=1 --queue gpu --cron @daily --missed no", "once, skip, all"),
        ("schedules rm nightly", "'rm'.*list, run, pause, resume, remove"),
        ("schedules remove", "NAME"),
    ],
)
def test_invalid_arguments_are_rejected(q, lakeshore, line, message):
    assert re.search(message, lakeshore(line, code=2))
    assert q.schedules() == []


@pytest.mark.slow
def test_names_are_completed(q, monkeypatch, capsys):
    job = q.submit({})
    q.schedule(thunk(pow, 2, 3), "@daily", name="nightly")
    monkeypatch.setenv("_LAKESHORE_COMPLETE", "complete_bash")
    for words, name in (
        ("schedules", "pause"),
        ("schedules run", "nightly"),
        ("limit", "gpu"),
        ("why", job),
        ("submit x:y --after", job),
    ):
        monkeypatch.setenv("COMP_WORDS", f"lakeshore {words} ")
        monkeypatch.setenv("COMP_CWORD", str(len(words.split()) + 1))
        with pytest.raises(SystemExit):
            run([])
        assert name in capsys.readouterr().out.split(), words
