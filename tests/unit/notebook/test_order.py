"""Order, limits, schedules and why, in the magics."""

from __future__ import annotations

import re
from typing import Any

import pytest
from IPython.core.completer import provisionalcompleter

from lakeshore import SyncQueue
from lakeshore.base.short_ids import shorten_ids
from lakeshore.planes.contract import Need
from tests.unit.notebook.conftest import Notebook

SUBMIT = "%%lakeshore submit gpu -q"


def state(nb: Notebook, id: str) -> Any:
    return (nb.plane.get(id) or {})["state"]


@pytest.mark.parametrize("ref", ["{id}", "train", "model", "models", "{{model}}"])
def test_a_job_waits_for_another_that_is_named_as_in_other_magics(nb: Notebook, ref: str) -> None:
    nb(f"{SUBMIT} -o model\ndef train(): return 3")
    model = nb.names["model"]
    nb("models = [model]")
    nb(f"{SUBMIT} --after {ref.format(id=model)} -o score\ndef evaluate(): return 4")
    score = nb.names["score"]
    assert nb.plane.needs(score) == [Need(model, "queued", False)]
    why = nb("%lakeshore why score")
    assert (why.cause, why.command) == ("waits", f"%lakeshore why {model}")
    assert "train" in str(why)
    assert nb.drain() == 2
    assert nb("%lakeshore result score") == 4


def test_each_job_of_a_fan_out_waits(nb: Notebook) -> None:
    nb("def f(x): return 1 / x")
    nb(f"{SUBMIT}\nfirst = [f(1), f(0)]")
    nb(f"{SUBMIT} --after first\nsecond = [f(2), f(4)]")
    nb(f"{SUBMIT} --after-any first --after-any second\nthird = f(5)")
    assert [row["due"] for row in nb("%lakeshore ls")] == ["after f +3", "after f +1", "after f +1", "", ""]
    nb.drain()
    assert [state(nb, id) for id in nb.names["second"]] == ["failed", "failed"]
    assert nb("%lakeshore result third") == 0.2


def test_a_job_that_is_not_there_is_refused_before_the_cell_runs(nb: Notebook) -> None:
    assert "'nobody' not found" in nb.refused(f"{SUBMIT} --after nobody\nran = True\nprint(ran)")
    assert "ran" not in nb.names


@pytest.mark.parametrize(
    ("flags", "body", "says"),
    [
        ("--cron '0 3 * * *' -w -k a", "f()", "--cron.*--wait.*--key"),
        ("--tz UTC", "f()", "--tz.*--cron"),
        ("--overlap", "f()", "--overlap.*--cron"),
        ("--cron @daily --missed some", "f()", "once"),
        ("--cron often", "f()", "'often'"),
        ("--cron '0 0 30 2 *'", "f()", r"'0 0 30 2 \*'"),
        ("--cron @daily --tz Mars/Base", "f()", "'Mars/Base'"),
        ("--cron @daily", "[f(), f()]", r"--cron.*\b2\b"),
        ("--cron @daily", "x = 1\nx + 1", "--cron needs a call"),
    ],
)
def test_an_invalid_schedule_is_rejected(nb: Notebook, flags: str, body: str, says: str) -> None:
    nb("def f(): return 3")
    assert re.search(says, nb.refused(f"{SUBMIT} {flags}\n{body}"))
    assert nb("%lakeshore schedules") == []


def test_a_cell_becomes_a_schedule(nb: Notebook) -> None:
    text = '%%lakeshore submit gpu --cron "0 3 * * *" --tz Europe/Berlin --name nightly\ndef f(): return 2'
    at_three = r"\d 03:00:00\+0[12]:00 \(in "  # by the schedule's clock, not by this machine's
    assert re.search(f"nightly.* gpu.*{at_three}", nb.run(text).out)
    nb(text)
    (row,) = nb("%lakeshore schedules")
    assert re.search(at_three, row["next"])
    expected = {
        "name": "nightly",
        "queue": "gpu",
        "cron": "0 3 * * *",
        "tz": "Europe/Berlin",
        "paused": False,
    }
    assert expected.items() <= row.items()
    assert nb.plane.queues() == {}
    (job,) = nb("%lakeshore schedules run nightly")
    assert nb.result(job["id"]) == 2
    assert nb.names["_lakeshore"] == job["id"]
    assert nb("%lakeshore schedules pause nightly")[0]["next"] == "paused"
    assert not nb("%lakeshore schedules resume nightly")[0]["paused"]
    assert nb("%lakeshore schedules remove nightly") == []
    for action in ("remove", "run", "pause", "resume"):
        cell = nb.run(f"%lakeshore schedules {action} nightly")
        assert "'nightly' not found" in cell.out + cell.err


def test_a_cell_replaces_its_own_schedule_and_no_other(nb: Notebook) -> None:
    nb("def train(rate): return rate")
    cell = "%%lakeshore submit gpu --cron @daily\ntrain(0.1)"
    nb(cell)
    assert re.search("replaced.* 'train'.* 'gpu'", nb.run(cell).out)
    for other in (cell.replace("gpu", "other"), cell.replace("0.1", "0.2")):
        assert re.search(r"'train'.* train\(0.1\).* 'gpu'", nb.refused(other))
    cell = "%%lakeshore submit other --cron @daily --name train\ntrain(0.2)"
    assert re.search("replaced.* 'train'.* 'gpu'", nb.run(cell).out)
    assert [row["queue"] for row in nb("%lakeshore schedules")] == ["other"]


def test_a_name_is_limited(nb: Notebook) -> None:
    nb(f"{SUBMIT}\ndef train(): return 3")
    limits = nb("%lakeshore limit gpu --name train --running 1")
    assert (limits["running"], limits["names"]) == (None, {"train": {"running": 1, "per_minute": None}})
    assert "train: 1 job at a time" in repr(limits)
    assert nb("%lakeshore limit gpu --name train --none")["names"] == {}
    assert "Did you mean train?" in nb.run("%lakeshore limit gpu --name trian --running 1").out


def test_a_queue_is_paused_and_limited(nb: Notebook) -> None:
    nb(f"{SUBMIT} -o job\ndef f(): return 3")
    assert nb("%lakeshore pause gpu") == {
        "queue": "gpu",
        "running": None,
        "per_minute": None,
        "paused": True,
        "names": {},
    }
    assert nb.drain() == 0
    why = nb("%lakeshore why job")
    assert (why.cause, why.command) == ("paused", "%lakeshore resume gpu")
    assert nb("%lakeshore show job")["why"] == str(why)
    assert nb("%lakeshore queues")[0]["limits"] == "paused"
    assert "%lakeshore resume gpu" in nb.run("%lakeshore").out
    limits = nb("%lakeshore limit gpu --running 2 --per-minute 60")
    assert limits == {"queue": "gpu", "running": 2, "per_minute": 60, "paused": True, "names": {}}
    assert nb("%lakeshore resume gpu") == nb("%lakeshore limit gpu") == {**limits, "paused": False}
    assert nb("%lakeshore limit gpu --running 3") == {**limits, "paused": False, "running": 3}
    assert nb("%lakeshore limit gpu --none --running 4")["per_minute"] is None
    assert nb("%lakeshore limit gpu --none")["running"] is None
    for name in ("running", "per-minute"):
        assert re.search(
            f"{name}.* got '?0", nb.refused(f"%lakeshore limit gpu --{name} 0").replace("_", "-")
        )
    assert nb.drain() == 1


def test_a_queue_that_is_none(nb: Notebook) -> None:
    nb(f"{SUBMIT} -o job\ndef f(): return 3")
    assert "%lakeshore requeue job --resume" in nb.run("%lakeshore resume job").err
    assert re.search(r"'gpo'.* Did you mean gpu\?", nb.run("%lakeshore pause gpo").out)


def test_why_names_the_magic_that_starts_a_worker(nb: Notebook) -> None:
    nb("%%lakeshore submit 'my gpu' -q -o job\ndef f(): return 3")
    assert nb("%lakeshore why job").command == "%lakeshore worker start 'my gpu'"


def test_a_requeue_goes_on_from_the_checkpoint(nb: Notebook) -> None:
    nb("runs = []\nfrom lakeshore import run")
    body = "def f():\n    n = run.resume(0)\n    run.checkpoint(n + 1)\n    raise ValueError(f'run {n}')"
    nb(f"{SUBMIT} -o job\n{body}")
    queue = SyncQueue("gpu", dispatch=nb.plane)
    for flags, number in (("", 0), ("--resume", 1), ("--resume", 2), ("", 0)):
        nb(f"%lakeshore requeue job {flags}")
        nb.drain()
        row = queue.status(nb.names["job"]) or {}
        assert f"run {number}" in row["error"], flags


def test_jobs_that_failed_because_of_another_follow_it(nb: Notebook) -> None:
    nb("def train(): return 1 / 0\ndef score(): return 3")
    nb(f"{SUBMIT}\nmodel = train()")
    nb(f"{SUBMIT} --after model\nfirst = score()")
    nb(f"{SUBMIT} --after first\nsecond = score()")
    nb.drain()
    command = f"%lakeshore requeue {nb.names['model']}"
    assert f"`{shorten_ids(command)}`" in nb.run("%lakeshore stream second --text").out
    assert nb("%lakeshore why second").command == command
    assert nb.names["model"] in nb.run("%lakeshore requeue second").err
    nb("jobs = [second, first, model]")
    assert [row["requeued"] for row in nb("%lakeshore requeue jobs")] == [True, True, True]
    assert [row["requeued"] for row in nb("%lakeshore requeue jobs")] == [False, False, False]


def test_completion(nb: Notebook) -> None:
    def complete(text: str) -> list[str]:
        with provisionalcompleter():
            return [each.text for each in nb.shell.Completer.completions(text, len(text))]

    nb(f"{SUBMIT} -o job\ndef f(): return 3")
    nb("%%lakeshore submit gpu -q --cron @daily\ndef g(): return 3")
    id = nb.names["job"]
    assert complete("%%lakeshore submit gpu --af") == ["--after", "--after-any"]
    for before in ("%%lakeshore submit gpu --after", "%%lakeshore submit gpu --after-any", "%lakeshore why"):
        assert complete(f"{before} {id[:6]}") == [id]
    for command in ("pause", "resume", "limit", "cancel --queue"):
        assert complete(f"%lakeshore {command} g") == ["gpu"]
    assert complete("%lakeshore schedules re") == ["remove", "resume"]
    assert complete("%lakeshore schedules run ") == ["g"]


@pytest.mark.parametrize("argument", ["result_of(model)", "lakeshore.result_of(model)"])
def test_a_call_gets_the_result_of_another_job(nb: Notebook, argument: str) -> None:
    nb("from lakeshore import result_of\nimport lakeshore")
    nb("def train(): return 3\ndef score(x, y=0): return x * 10 + y")
    nb(f"{SUBMIT}\nmodel = train()")
    nb(f"{SUBMIT} --after model\nscores = [score({argument}), score(1, y={argument})]")
    model, (first, second) = nb.names["model"], nb.names["scores"]
    assert nb.plane.needs(first) == nb.plane.needs(second) == [Need(model, "queued", False)]
    assert f"result_of({model})" in nb.run("%lakeshore stream scores --text").out
    nb.drain()
    assert nb("%lakeshore result scores") == [30, 13]


def test_a_call_gets_the_results_of_a_sweep(nb: Notebook) -> None:
    nb("from lakeshore import result_of\ndef train(x): return x\ndef best(values): return max(values)")
    nb(f"{SUBMIT}\nsweep = [train(x) for x in (3, 5, 4)]")
    nb(f"{SUBMIT}\nwinner = best(result_of(sweep))")
    nb.drain()
    assert nb("%lakeshore result winner") == 5


@pytest.mark.slow
def test_a_whole_cell_gets_the_result_of_another_job(nb: Notebook) -> None:
    nb("from lakeshore import result_of\ndef train(): return 3\ndef score(x): return x * 10")
    nb(f"{SUBMIT}\nmodel = train()")
    nb(f"{SUBMIT} -o direct\nx = score(result_of(model)) + 1")
    nb("value = result_of(model)")
    nb(f"{SUBMIT} -o job\nx = score(value) + 1")
    nb.drain()
    assert nb("%lakeshore result direct") == nb("%lakeshore result job") == 31
