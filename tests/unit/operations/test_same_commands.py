"""The command line and the magics accept the same commands, display the same fields and explain errors."""

from __future__ import annotations

import json
import re
import shlex

import pytest
from IPython.core.error import UsageError

from lakeshore import SyncQueue, thunk
from lakeshore.cli.app import run
from lakeshore.operations import actions


@pytest.fixture
def usage_error(q, capsys):
    """Run a command line that must be a usage error, and return the message."""

    def call(line):
        assert run([*shlex.split(line), "--json"]) == 2
        error = json.loads(capsys.readouterr().err.splitlines()[-1])["error"]
        assert error["code"] == "usage"
        return error["message"]

    return call


def test_show_has_the_same_fields(q, cli, nb):
    first = q.submit(thunk(pow, 2, 3))
    second = q.submit(thunk(pow, 2, 4), after=first, tags=["a"])
    shell = dict(line.strip().split("  ", 1) for line in cli(f"show {second}").splitlines())
    record = nb(f"%lakeshore show {second}")
    notebook = dict(re.split("  +", line, maxsplit=1) for line in repr(record).splitlines())
    assert list(shell) == list(notebook)
    assert shell["needs"] == notebook["needs"] == f"{first} queued"
    assert notebook["lost workers"] == "0"
    assert record["losses"] == 0
    assert record["needs"] == cli(f"show {second} --json")["needs"]


def test_schedules_have_the_same_columns(cli, nb):
    cli("submit os:getcwd --queue gpu --cron @yearly --name yearly")
    shell, notebook = (
        [re.split("  +", re.sub(r"\(in .*?\)", "", line).strip()) for line in table.splitlines()]
        for table in (cli("schedules"), repr(nb("%lakeshore schedules")))
    )
    assert shell == notebook
    assert shell[1][:3] == ["yearly", "yearly", "gpu"]


@pytest.mark.parametrize("front_end", ["shell", "notebook"])
def test_a_whole_queue_is_cancelled_and_requeued(q, cli, nb, front_end):
    other = SyncQueue("cpu", dispatch=q.plane)
    other.cancel(other.submit_many([1, 2])[0])
    q.submit_many([1, 2])
    q.claim(lease=600)
    for verb, state in (("cancel", "cancelled"), ("requeue", "queued")):
        line = f"{verb} --queue gpu --all"
        cli(f"{line} --yes") if front_end == "shell" else nb(f"%lakeshore {line}")
        assert q.count(state) == 2
        assert (other.count("queued"), other.count("cancelled")) == (1, 1)


@pytest.mark.parametrize("words", ["--all", "--queue gpu", "x --queue gpu --all"])
def test_a_whole_queue_needs_both_options(q, nb, usage_error, words):
    q.submit(1)
    assert repr(words) in usage_error(f"cancel {words}")
    assert repr(words) in nb.refused(f"%lakeshore cancel {words}")
    assert q.count("queued") == 1


def test_ls_suggests_a_similar_queue(q, nb, capsys):
    q.submit(1)
    assert run(["ls", "gpuu"]) == 0
    note = capsys.readouterr().err
    assert re.search(r"'gpuu'.*\bgpu\b", note)
    assert note in nb.run("%lakeshore ls gpuu").out


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("ls --limit", "-7"),
        ("ls --limit", "many"),
        ("limit gpu --running", "1.5"),
        ("limit gpu --per-minute", "1,5"),
    ],
)
def test_a_bad_number_is_quoted(usage_error, line, value):
    message = usage_error(f"{line} {value}")
    assert value in message
    assert line.split()[-1] in message


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("show", ["REF", "lakeshore ls"]),
        ("tag", ["REF", "lakeshore ls"]),
        ("show one two", ["'two'", "lakeshore show REF"]),
        ("queues gpu", ["'gpu'", "lakeshore queues"]),
        ("worker stop gpu two", ["'two'", "lakeshore worker stop [QUEUE]"]),
    ],
)
def test_a_missing_or_extra_argument(nb, usage_error, line, words):
    shell, error = usage_error(line), nb.run(f"%lakeshore {line}").error
    assert isinstance(error, UsageError)
    assert all(word in message for word in words for message in (shell, str(error)))


def test_a_refused_requeue_gives_the_state(q, cli):
    id = q.submit(1)
    q.claim().ack(1)
    assert actions.requeue(q.plane, [id])[id].state == "succeeded"
    assert "succeeded" in cli(f"requeue {id}", code=1)
    assert cli(f"requeue {id} --json", code=1) == {id: False}


def test_why_mentions_the_worker_of_an_idle_queue_with_a_rate_limit(q, cli, nb):
    q.limit(per_minute=0.01)
    first, second = q.submit_many([thunk(pow, 2, 3)] * 2)
    with q.worker():
        q.result(first, timeout=60)
    for text in (
        cli(f"why {second} --json")["text"],
        nb(f"%lakeshore why {second}").text,
        q.why(second).text,
    ):
        assert "worker" in text


@pytest.mark.parametrize("sizes", [(1000, 1000, 1000), (10**30,), (2, 1_000_001)])
def test_a_huge_grid_is_refused_before_it_is_built(nb, usage_error, sizes):
    grids = " ".join(f"--grid {name}=range({n})" for name, n in zip(("base", "exp", "mod"), sizes))
    assert "2,000,000" in usage_error(f"submit builtins:pow --queue gpu {grids}")
    assert "2,000,000" in nb.refused(f"%%lakeshore submit gpu {grids}\ndef power(base, exp=1, mod=1): pass")


def test_an_endless_grid_is_read_only_up_to_the_limit(nb):
    nb("import itertools\nseeds = itertools.count()")
    cell = "%%lakeshore submit gpu --grid a=seeds --grid b=range(1000)\ndef train(a, b): pass"
    assert "2,000,000" in nb.refused(cell)
    assert nb("next(seeds)") == 2001
