"""`%lakeshore` and `%%lakeshore` in a shell in this process."""

from __future__ import annotations

import os
import re
import select
import threading
from typing import Any

import pytest
from IPython.core.completer import provisionalcompleter
from IPython.core.error import UsageError
from IPython.core.interactiveshell import InteractiveShell
from support.waiting import disappearing, wait_until

from lakeshore import Dispatch, SyncQueue, thunk, wire
from lakeshore.errors import InvocationFailed, PlaneUnavailable, UnknownInvocation, WaitTimeout
from lakeshore.planes.default import default_plane, set_default_plane
from tests.unit.notebook.conftest import Notebook

JOB = "%%lakeshore submit gpu -q\ndef job():\n    return 3"


# -- loading


def test_loading_twice_leaves_one_of_each(nb: Notebook) -> None:
    matchers, threads = len(nb.shell.Completer.custom_matchers), threading.active_count()
    events = {name: len(callbacks) for name, callbacks in nb.shell.events.callbacks.items()}
    nb("%load_ext lakeshore\n%reload_ext lakeshore\n%reload_ext lakeshore")
    import lakeshore

    lakeshore.load_ipython_extension(nb.shell)
    assert len(nb.shell.Completer.custom_matchers) == matchers
    assert {name: len(callbacks) for name, callbacks in nb.shell.events.callbacks.items()} == events
    nb(JOB)
    assert nb.plane.count("gpu") == 1
    assert threading.active_count() == threads


def test_reloading_hands_a_running_job_back_at_once(nb: Notebook, tmp_path) -> None:
    started = tmp_path / "started"
    nb("%lakeshore worker start gpu")
    cell = f"import os, time\nos.mkdir({str(started)!r})\nwhile True:\n    time.sleep(0.01)"
    nb("%%lakeshore submit gpu -q\n" + cell)
    id = nb.names["_lakeshore"]
    wait_until(started.exists, 60)  # a thread that is stopped during an import may leave a file open
    nb("%reload_ext lakeshore")  # the job never finishes, so this would hang if it waited for the job
    row = nb.plane.get(id)
    assert row is not None
    assert (row["state"], row["attempt"]) == ("queued", 0)
    wait_until(lambda: nb("%lakeshore worker status") == [])


def test_unloading_removes_all(nb: Notebook) -> None:
    def worker_threads():
        return [each for each in threading.enumerate() if each.name.startswith("lakeshore-worker")]

    nb("%lakeshore worker start gpu")
    with disappearing(worker_threads, timeout=0):
        nb("%unload_ext lakeshore")
    assert not nb.shell.Completer.custom_matchers
    assert nb.shell.find_line_magic("lakeshore") is None
    assert nb.shell.find_cell_magic("lakeshore") is None
    assert "not found" in nb.run("%lakeshore ls").err
    nb("%load_ext lakeshore")
    assert nb("%lakeshore ls") == []


@pytest.mark.slow
def test_the_first_cell_loads_nothing_heavy() -> None:
    import subprocess
    import sys

    code = (
        "from IPython.core.interactiveshell import InteractiveShell as S; ip = S.instance(); import sys; "
        "ip.run_line_magic('load_ext', 'lakeshore'); "
        "print([m for m in ('httpx', 'cloudpickle', 'ipywidgets', 'numpy') if m in sys.modules])"
    )
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert run.stdout.strip().splitlines()[-1] == "[]", run.stdout + run.stderr


# -- help


@pytest.mark.parametrize("line", ["%lakeshore -h", "%lakeshore help", "%lakeshore submit_help"])
def test_help(nb: Notebook, line: str) -> None:
    if line == "%lakeshore submit_help":
        line = "%lakeshore help submit"
    assert "%%lakeshore submit" in nb.run(line).out


def test_help_of_a_command(nb: Notebook) -> None:
    cell = nb.run("%lakeshore ls --help")
    assert cell.error is None
    assert "--state" in cell.out
    assert "--retries" in nb.run("%%lakeshore submit --help\nx = 1").out
    for line in ("%lakeshore submit -h", "%lakeshore submit gpu --help  # how?"):
        assert "--retries" in nb.run(line).out
    assert nb.plane.queues() == {}


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("%lakeshore sumbit gpu", "Did you mean submit"),
        ("%lakeshore canel x", "Did you mean cancel"),
        ("%lakeshore submit gpu", "%%lakeshore submit"),
        ("%%lakeshore ls\nx = 1", " %lakeshore ls"),
        ("%%lakeshore gpu\nx = 1", "%%lakeshore run gpu"),
        ("%lakeshore ls --stat queued", "Did you mean --state"),
        ("%lakeshore ls --state lost", "queued"),
        ("%lakeshore worker", "start"),
        ("%lakeshore worker strat gpu", "start"),
        ("%lakeshore stream", "REF"),
        ("%lakeshore cancel", "--queue Q --all"),
        ("%lakeshore cancel --all", "--queue Q --all"),
        ("%lakeshore cancel --queue gpu", "--queue Q --all"),
        ("%lakeshore help nope", "'nope'"),
        ("%lakeshore help worker strat", "Did you mean start"),
        ("%lakeshore help ls all", "no action 'all'"),
        ("%lakeshore ls $nope", "nope"),
        ("%lakeshore ls {nope}", "nope"),
    ],
)
def test_usage_errors_are_one_line(nb: Notebook, text: str, says: str) -> None:
    cell = nb.run(text)
    assert type(cell.error) is UsageError
    assert says in cell.err
    assert cell.err.count("\n") == 1
    assert cell.out == ""


def test_bare_is_status(nb: Notebook) -> None:
    nb(JOB)
    status = nb("%lakeshore")
    assert status["last"] == nb.names["_lakeshore"]
    assert status["queues"][0]["queued"] == 1
    assert "gpu" in repr(status)
    assert "gpu" in status._repr_html_()


def test_bare_says_what_to_do_next(nb: Notebook) -> None:
    assert "%%lakeshore run" in repr(nb("%lakeshore"))
    nb("%%lakeshore submit 'my gpu' -q\n1 / 0")
    shown = repr(nb("%lakeshore"))
    assert shown.startswith("next     %lakeshore worker start 'my gpu'")
    assert "Dispatch" not in shown and "trusted" not in shown
    nb.drain("my gpu")
    shown = nb("%lakeshore")._repr_html_()
    assert "%lakeshore ls --state failed" in shown
    assert "worker start" not in shown.split("<th>")[0]


def test_a_semicolon_hides_the_value_of_a_line(nb: Notebook) -> None:
    nb(JOB)
    assert nb.run("%lakeshore ls;").out == ""
    assert nb.run("1\n%lakeshore ls ; ").out == ""
    assert len(nb("rows = %lakeshore ls;\nrows")) == 1
    assert len(nb("%lakeshore ls")) == 1


# -- looking


def test_ls_returns_rows(nb: Notebook) -> None:
    assert re.fullmatch("no jobs.* %%lakeshore run", repr(nb("%lakeshore ls")))
    for _ in range(3):
        nb(JOB)
    nb("%%lakeshore submit cpu -q\nimport math\nmath.pi")
    nb("rows = %lakeshore ls gpu -n 2")
    rows = nb.names["rows"]
    assert [row["queue"] for row in rows] == ["gpu", "gpu"]
    assert rows[0]["id"] in repr(rows)
    assert len(nb("%lakeshore ls")) == 4
    assert nb("%lakeshore ls --state failed") == []
    assert "no jobs in void" in repr(nb("%lakeshore ls void"))
    assert [row["queue"] for row in nb("%lakeshore queues")] == ["cpu", "gpu"]


def test_ls_names_jobs(nb: Notebook) -> None:
    nb("def train(x): return x")
    nb("%%lakeshore submit gpu -q\ntrain(1)")
    nb("%%lakeshore submit gpu -q -n mine\ntrain(1)")
    SyncQueue("gpu", dispatch=nb.plane).submit({"plain": 1})
    rows = nb("%lakeshore ls")
    assert [row["name"] for row in rows] == [None, "mine", "train"]
    assert [row["job"] for row in rows] == ["", "mine(1)", "train(1)"]
    assert "train(1)" in repr(rows)


def test_jobs_of_one_name_are_told_apart_by_their_arguments(nb: Notebook) -> None:
    nb("def fit(data, lr): return lr")
    nb("data = list(range(10_000))")
    nb("%%lakeshore submit gpu -q\nfits = [fit(data, lr=0.1), fit(data, lr=0.2)]")
    shown = repr(nb("%lakeshore ls"))
    assert "lr=0.1)" in shown and "lr=0.2)" in shown
    assert "lr=0.2)" in nb.run("%lakeshore stream {fits[1]}").out
    assert "fit(…, lr=0.3)" in nb.run("%%lakeshore submit gpu\nfit(data, lr=0.3)").out


def test_show_writes_times_for_people(nb: Notebook) -> None:
    nb("%%lakeshore submit gpu -q --delay 1h\n1 + 1")
    record = nb("%lakeshore show _lakeshore")
    assert re.fullmatch(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d \(in \d+ min\)", record["not_before"])
    assert re.fullmatch(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d \([\d.]+ s ago\)", record["submitted_at"])
    assert not re.search(r"\d{9,}\.", repr(record))


def test_workers_are_those_of_the_plane_with_the_columns_of_the_command_line(
    nb: Notebook, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert nb("%lakeshore workers") == []
    nb("%lakeshore worker start gpu --threads 2")
    (row,) = nb("%lakeshore workers")
    assert (row["queue"], row["kind"], row["state"], row["executed"]) == ("gpu", "2 threads", "running", 0)
    assert nb("%lakeshore workers cpu") == []
    nb.plane.submit("cpu", b"", id="x" * 20)
    nb.plane.claim("cpu", "elsewhere-7-a")
    wait_until(lambda: nb.plane.described_workers("gpu"))
    rows = nb("%lakeshore workers")
    columns = "worker queue host pid version seen running python platform packages gpus"
    assert repr(rows).split("\n")[0].split() == columns.split()
    assert {row["queue"]: row["kind"] for row in rows} == {"gpu": "2 threads", "cpu": "elsewhere"}
    nb("%lakeshore worker stop")
    assert [row["queue"] for row in nb("%lakeshore workers")] == ["cpu"]
    monkeypatch.setattr("lakeshore.notebook.kernel_workers.is_gone", lambda worker: True)
    assert nb("%lakeshore workers") == []


def test_own_workers_are_known_without_the_plane(nb: Notebook, monkeypatch: pytest.MonkeyPatch) -> None:
    nb("%lakeshore worker start gpu")

    def away(queue: str | None = None) -> list[dict[str, Any]]:
        raise PlaneUnavailable("away")

    monkeypatch.setattr(nb.plane, "workers", away)
    (row,) = nb("%lakeshore workers")
    assert (row["queue"], row["seen"]) == ("gpu", "not yet")
    assert isinstance(nb.run("%lakeshore workers cpu").error, PlaneUnavailable)


def test_tables_escape(nb: Notebook) -> None:
    nb.plane.submit("<script>alert(1)</script>", b"", id="x" * 20, key="<b>&")
    for line in ("%lakeshore ls", "%lakeshore queues", "%lakeshore", "%lakeshore doctor"):
        page = nb(line)._repr_html_()
        assert "<script>" not in page
        assert "<b>" not in page
        assert "&lt;script&gt;" in page


def test_a_variable_of_a_function(nb: Notebook) -> None:
    nb(JOB)
    nb("def ask(queue):\n    return get_ipython().run_line_magic('lakeshore', 'ls $queue')")
    assert len(nb("ask('gpu')")) == 1
    assert nb("ask('cpu')") == []


def test_refs(nb: Notebook) -> None:
    nb("def train(x):\n    return x")
    nb("%%lakeshore submit gpu -q -k mine -o one\ntrain(1)")
    nb("%%lakeshore submit gpu -q\nmany = [train(2), train(3)]")
    one, many = nb.names["one"], nb.names["many"]
    for ref in (
        "one",
        one,
        one[:-2] if one[:-2] not in many[0] else one,
        "mine",
        "$one",
        "{one}",
        one.lower(),
    ):
        assert nb(f"%lakeshore show {ref}")["id"] == one
    assert [row["id"] for row in nb("%lakeshore cancel many")] == many
    nb.drain()
    assert nb("%lakeshore result one") == 1
    nb("class Holder:\n    id = one\nholder = Holder()")
    assert nb("%lakeshore result holder") == 1
    assert nb("%lakeshore tag one best")["tags"] == "best"
    assert [row["tags"] for row in nb("%lakeshore tag many week-7")] == ["week-7"] * 2
    nb("rows = %lakeshore ls gpu --state cancelled")
    assert [row["id"] for row in nb("%lakeshore cancel rows")] == many[::-1]
    nb("limit = 5")
    cell = nb.run("%lakeshore show limit")
    assert isinstance(cell.error, UnknownInvocation)
    assert "variable limit" in cell.err + cell.out
    assert isinstance(nb.run(f"%lakeshore show {one[:3]}").error, UnknownInvocation)
    assert "3 ids" in nb.refused(f"%lakeshore show {one[:3]}")
    assert isinstance(nb.run("%lakeshore show many").error, UnknownInvocation)


def test_a_name_of_several_jobs_means_the_newest(nb: Notebook) -> None:
    nb("def train(x):\n    return x")
    nb("%%lakeshore submit gpu -q\ntrain(1)")
    nb("%%lakeshore submit gpu -q\nsecond = train(2)")
    nb.drain()
    second = nb.names["second"]
    shown = nb.run("%lakeshore result train").out
    assert f"newest, {second[-8:]}" in shown
    assert nb("%lakeshore show train")["id"] == second
    for line in ("cancel train", "requeue train", "tag train best"):
        assert "'train' matches 2 jobs" in nb.refused(f"%lakeshore {line}")


def test_results_keep_their_shape(nb: Notebook) -> None:
    nb("def train(x):\n    return x * 2")
    nb("%%lakeshore submit gpu -q\nruns = {'a': train(1), 'b': [train(2), train(3)]}")
    nb.drain()
    assert nb("%lakeshore result runs") == {"a": 2, "b": [4, 6]}
    assert nb("%lakeshore wait runs") == [2, 4, 6]
    nb("found = %lakeshore ls gpu\nnewest = found[0]\nmixed = {'model': 1.5, 'fit': newest}")
    assert nb("%lakeshore result found") == [6, 4, 2]
    assert nb("%lakeshore result newest") == 6
    assert nb("%lakeshore result mixed") == {"model": 1.5, "fit": 6}


def test_results_of_several_jobs_name_the_failed_ones(nb: Notebook) -> None:
    nb("def fit(x):\n    return 100 // x")
    nb("%%lakeshore submit gpu -q\nfits = {'a': fit(1), 'b': [fit(x) for x in (0, 2)]}")
    nb.drain()
    cell = nb.run("fits_results = %lakeshore result fits\nfits_results")
    assert cell.error is None
    error = cell.value["b"][0]
    assert cell.value == {"a": 100, "b": [error, 50]}
    assert isinstance(error, InvocationFailed)
    assert (error.type, len(str(error).splitlines())) == ("ZeroDivisionError", 1)
    assert "100 // x" in (error.traceback or "")
    assert "1 of 3 jobs" in cell.out
    assert f"{nb.names['fits']['b'][0]}  fit(0)  ZeroDivisionError: " in cell.out


def test_results_of_several_jobs_that_all_failed_raise(nb: Notebook) -> None:
    nb("def fit(x):\n    return 100 // x")
    nb("%%lakeshore submit gpu -q\nfits = [fit(0), fit(0)]")
    nb.drain()
    cell = nb.run("%lakeshore result fits")
    assert isinstance(cell.error, InvocationFailed)
    assert "2 of 2 jobs" in cell.out


def test_lists_and_logs_are_cut_as_in_a_terminal(nb: Notebook) -> None:
    nb("def say(n):\n    print(*range(n), sep='\\n')")
    nb("%%lakeshore submit gpu -q\njobs = [say(n) for n in (1, 5, 2)]")
    nb("job = jobs[1]")
    nb.drain()
    for limit in ("--limit 2", "-n 2", "--limit=2"):
        assert [row["id"] for row in nb(f"%lakeshore ls gpu {limit}")] == nb.names["jobs"][:0:-1]
    for tail in ("--tail 3", "-n 3", "--tail=3"):
        assert nb(f"%lakeshore logs job {tail}") == "2\n3\n4\n"
    assert nb("%lakeshore logs job --tail 9") == nb("%lakeshore logs job") == "0\n1\n2\n3\n4\n"
    assert re.search(r"--tail.*\b0\b", nb.refused("%lakeshore logs job --tail 0"))


def test_logs_show_and_errors(nb: Notebook) -> None:
    nb("%%lakeshore submit gpu -q -n '<b>named</b>'\nprint('hello')\n1 / 0")
    nb.drain()
    assert str(nb("%lakeshore logs _lakeshore")) == "hello\n"
    assert repr(nb("%lakeshore logs _lakeshore")) == "hello\n"
    record = nb("%lakeshore show _lakeshore")
    assert record["state"] == "failed"
    assert record["options"]["name"] == "<b>named</b>"
    assert "<b>" not in record._repr_html_()
    cell = nb.run("%lakeshore result _lakeshore")
    assert isinstance(cell.error, InvocationFailed)
    assert "ZeroDivisionError" in cell.out
    assert "magics.py" not in cell.out
    assert "1 / 0" in cell.out


def test_wait_gives_up(nb: Notebook) -> None:
    nb(JOB)
    cell = nb.run("%lakeshore wait _lakeshore --timeout 0")
    assert isinstance(cell.error, WaitTimeout)
    assert "still queued" in cell.out
    assert cell.out.count("\n") == 1


# -- doing


def test_cancel_and_requeue(nb: Notebook) -> None:
    nb(JOB)
    nb(JOB)
    (row,) = nb("%lakeshore cancel _lakeshore")
    assert (row["cancelled"], row["state"]) == (True, "cancelled")
    (row,) = nb("%lakeshore cancel _lakeshore")
    assert not row["cancelled"]
    (row,) = nb("%lakeshore requeue _lakeshore")
    assert (row["requeued"], row["state"]) == (True, "queued")
    assert len(nb("%lakeshore cancel --queue gpu --all")) == 2
    assert nb.plane.count("gpu") == 0
    assert nb("%lakeshore cancel --queue gpu --all") == []


def test_prune(nb: Notebook) -> None:
    nb(JOB)
    nb.drain()
    for flags, number, parts in [
        ("", 0, ["0 jobs", "30 days"]),
        ("--older-than 0 --state failed", 0, ["0 failed jobs"]),
        ("--older-than 1h", 0, ["0 jobs", "1 hour"]),
        ("--older-than 0s --dry-run", 1, ["would remove 1 job"]),
        ("--older-than 0s", 1, ["removed 1 job"]),
    ]:
        removed = nb(f"%lakeshore prune {flags}")
        assert removed == number
        assert all(part in repr(removed) for part in parts)
    assert nb.plane.queues() == {}


def test_a_person_is_asked_before_a_prune(nb: Notebook, monkeypatch: pytest.MonkeyPatch) -> None:
    nb(JOB)
    nb.drain()
    monkeypatch.setattr("sys.stdin", type("Terminal", (), {"isatty": lambda self: True})())
    questions: list[str] = []
    answers = ["", "y"]
    monkeypatch.setattr("builtins.input", lambda text: questions.append(text) or answers.pop(0))
    assert nb("%lakeshore prune") == 0
    assert questions == []
    refused = nb("%lakeshore prune --older-than 0s")
    assert (refused, repr(refused)) == (0, "removed nothing")
    assert ["1 job" in question for question in questions] == [True]
    assert nb("%lakeshore prune --older-than 0s") == 1
    nb(JOB)
    nb.drain()
    assert nb("%lakeshore prune --older-than 0s --yes") == 1
    assert len(questions) == 2


def test_plane(nb: Notebook, tmp_path: Any) -> None:
    assert "memory" in nb("%lakeshore plane")["plane"]
    file = tmp_path / "other.sqlite"
    assert nb(f"%lakeshore plane {file}")["file"] == str(file)
    other = default_plane()
    try:
        nb(JOB)
        assert (other.count("gpu"), nb.plane.count("gpu")) == (1, 0)
        nb(f"%lakeshore plane {file}")
        assert default_plane() is other
    finally:
        set_default_plane(nb.plane)
        other.close()
    nb(f"%%lakeshore submit gpu -q --plane {tmp_path / 'third.sqlite'}\ndef job(): return 1")
    third = Dispatch(tmp_path / "third.sqlite")
    assert (third.count("gpu"), nb.plane.count("gpu")) == (1, 0)
    third.close()


def test_worker_in_the_kernel(nb: Notebook) -> None:
    first = nb("%lakeshore worker start gpu")
    assert nb("%lakeshore worker start gpu") is first
    assert len([t for t in threading.enumerate() if t.name == "lakeshore-worker-gpu"]) == 1
    nb("%%lakeshore submit gpu -q -w 60 -r value\nprint('from the body')\n6 * 7")
    assert nb.names["value"] == 42
    wait_until(
        lambda: nb("%lakeshore worker status")[0]["executed"], 60
    )  # counted after the result is stored
    (row,) = nb("%lakeshore worker status")
    assert (row["queue"], row["state"], row["executed"]) == ("gpu", "running", 1)
    assert "running" in repr(first)
    for command in ("worker stop", "worker status", "workers"):
        assert re.fullmatch("no worker .*'nevr'.*'gpu'.?", repr(nb(f"%lakeshore {command} nevr")))
    (row,) = nb("%lakeshore worker stop gpu")
    assert (row["state"], row["executed"]) == ("stopped", 1)
    assert repr(nb("%lakeshore worker stop gpu")).startswith("no worker")
    assert nb("%lakeshore worker stop") == nb("%lakeshore worker status") == []
    assert not first.running
    assert nb("%lakeshore worker start gpu") is not first


@pytest.mark.slow
def test_a_worker_whose_own_thread_blocks_is_abandoned(nb: Notebook) -> None:
    first = nb("%lakeshore worker start gpu")
    blocked, release = os.pipe()
    try:
        # A buffered read consumes the first byte and blocks for the second one, all inside one C call.
        nb.names["block"] = lambda fd: open(fd, "rb", closefd=False).read(2)  # noqa: SIM115
        os.write(release, b"x")
        nb(f"import lakeshore\njob = lakeshore.SyncQueue('gpu').submit(lakeshore.thunk(block, {blocked}))")
        id = nb.names["job"]
        wait_until(lambda: not select.select([blocked], [], [], 0)[0], 60)
        nb("%lakeshore cancel job")
        rows = nb("%lakeshore worker stop gpu")
        assert rows[0]["state"] == "stopping"
        assert re.search(f"stopping: .*{id}", repr(rows))
        assert re.search(f"stopping: .*{id}", repr(first))
        assert [row["state"] for row in nb("%lakeshore worker status")] == ["stopping"]
        second = nb("%lakeshore worker start gpu")
        assert second is not first
        nb("%%lakeshore submit gpu -q -w 60 -r value\n6 * 7")
        assert nb.names["value"] == 42
        assert [row["state"] for row in nb("%lakeshore worker status")] == ["running", "stopping"]
    finally:
        os.close(release)
    wait_until(lambda: not first.running, 60)
    os.close(blocked)
    assert [row["state"] for row in nb("%lakeshore worker status")] == ["running"]
    assert "stopped" in repr(nb("%lakeshore worker stop gpu"))


def test_a_worker_of_another_size_is_said(nb: Notebook) -> None:
    first = nb("%lakeshore worker start gpu")
    cell = nb.run("%lakeshore worker start gpu --threads 3")
    assert cell.value is first
    assert "%lakeshore worker stop gpu" in cell.out
    assert "worker start gpu --threads 3" in cell.out
    assert "worker stop" not in nb.run("%lakeshore worker start gpu").out
    nb("%lakeshore worker start cpu --threads 3")
    assert "worker stop" not in nb.run("%lakeshore worker start cpu --threads 3").out
    assert "worker stop" not in nb.run("%lakeshore worker start cpu").out
    assert "%lakeshore worker stop cpu" in nb.run("%lakeshore worker start cpu --threads 2").out


def test_worker_refusals(nb: Notebook, tmp_path: Any) -> None:
    file = tmp_path / "file"
    file.touch()
    assert str(file) in nb.refused(f"%lakeshore worker start gpu --root {file}")
    assert "--process" in nb.refused("%lakeshore worker start gpu --process")
    assert "not allowed with" in nb.refused("%lakeshore worker start gpu --process --threads 2")


def test_stream_shows_one_panel(nb: Notebook) -> None:
    nb("%%lakeshore submit gpu -q\ndef f():\n    yield 1\n    yield 2")
    nb.drain()
    cell = nb.run("p = %lakeshore stream _lakeshore\np")
    assert cell.error is None
    assert nb.names["p"].state == "succeeded"
    assert cell.out.count(nb.names["_lakeshore"]) >= 1
    nb("%lakeshore stream _lakeshore --wait --text")


def test_doctor(nb: Notebook) -> None:
    nb(JOB)
    rows = {row["check"]: row for row in nb("%lakeshore doctor")}
    assert rows["plane"]["state"] == "ok"
    assert rows["queue gpu"]["state"] == "fault"
    assert rows["queue gpu"]["fix"] == "%lakeshore worker start gpu"


# -- completion


def complete(nb: Notebook, text: str) -> list[str]:
    with provisionalcompleter():
        return [c.text for c in nb.shell.Completer.completions(text, len(text))]


def test_completion(nb: Notebook) -> None:
    nb(JOB)
    id = nb.names["_lakeshore"]
    assert complete(nb, "%lakeshore st") == ["stack", "status", "stream"]
    assert "cancel" in complete(nb, "%lakeshore ")
    assert complete(nb, "%%lakeshore su") == ["submit"]
    assert complete(nb, "%%lakeshore submit g") == ["gpu"]
    assert complete(nb, "%%lakeshore submit gpu --re") == ["--result", "--resume", "--retries"]
    assert complete(nb, "rows = %lakeshore ls g") == ["gpu"]
    assert complete(nb, "x = 1\n%lakeshore worker start g") == ["gpu"]
    assert complete(nb, "%lakeshore help wo") == ["worker", "workers"]
    assert complete(nb, "%lakeshore help worker sto") == ["stop"]
    assert complete(nb, "%lakeshore worker s") == ["start", "status", "stop"]
    assert complete(nb, f"%lakeshore cancel {id[:6]}") == [id]
    assert complete(nb, "%lakeshore ls --st") == ["--state"]


@pytest.mark.slow
def test_completion_in_the_body_is_untouched(nb: Notebook) -> None:
    nb("submarine = 1")
    plain = complete(nb, "subm")
    assert "submarine" in plain
    assert complete(nb, "%%lakeshore submit gpu\nsubm") == plain
    assert "gpu" not in complete(nb, "%%lakeshore submit gpu\ng")


def test_completion_survives_a_lost_plane(nb: Notebook) -> None:
    nb.plane.close()
    assert not [text for text in complete(nb, "%lakeshore ls x") if not text.startswith("%")]
    set_default_plane(Dispatch(":memory:"))


def test_a_row_that_no_magic_submitted(nb: Notebook) -> None:
    q = SyncQueue("gpu", dispatch=nb.plane)
    id = q.submit(thunk(pow, 2, 3))
    nb.drain()
    record = nb(f"%lakeshore show {id}")
    assert record["transport"] == "ref"
    plain = q.submit({"x": 1})
    assert nb(f"%lakeshore show {plain}")["id"] == plain
    assert wire.unpack(nb.plane.envelope(plain) or b"") == {"x": 1}


def test_a_bare_shell_is_left_alone(bare_shell: InteractiveShell) -> None:
    import lakeshore

    lakeshore.unload_ipython_extension(bare_shell)
    assert bare_shell.find_line_magic("lakeshore") is None
