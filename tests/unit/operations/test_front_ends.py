"""The command line, the magics and the web page display the same values."""

from __future__ import annotations

import re
import time
from types import SimpleNamespace

import numpy as np
import pytest

from lakeshore import SyncQueue, thunk
from lakeshore.base import text
from lakeshore.operations import summary
from lakeshore.states import State


@pytest.fixture
def jobs(q, monkeypatch):
    """Create a job in each state and situation, and freeze the clock that displays use 200 s later."""
    ids = {}

    def submit(name, **options):
        ids[name] = q.submit(thunk(pow, 2, np.ones(3), mod=len(ids)).with_options(name=name), **options)
        return ids[name]

    submit("succeeded", key="first", tags=["a", "b"])
    q.claim().ack(1)
    submit("failed")
    q.claim().nack("ValueError: bad", retry=False)
    q.cancel(submit("cancelled"))
    submit("retrying")
    q.claim().nack("OSError: again", delay=7200)
    submit("running")
    q.claim(lease=3600)
    submit("lost")
    q.plane.claim("gpu", "elsewhere", lease=0.0)
    submit("delayed", delay=36_000)
    submit("waiting", after=ids["running"])
    origin = {"notebook": "/home/ada/mnist.ipynb", "cell": "3", "source": "%%lakeshore run\nmodel.fit(X)"}
    ids["cell"] = q.submit(thunk(dict).with_options(name="cell-3").with_cfg(origin=origin))
    ids["payload"] = SyncQueue("cpu", dispatch=q.plane).submit({"x": 1})
    now = q.status(ids["running"])["started_at"] + 200
    for module in (summary, text):
        monkeypatch.setattr(module, "time", SimpleNamespace(**{**vars(time), "time": lambda: now}))
    return ids


def parse(table):
    """Return the rows of a text table, in which each cell starts below its heading."""
    head, *lines = table.splitlines()
    starts = {match[0]: match.start() for match in re.finditer(r"\S+", head)}
    spans = list(zip(starts, starts.values(), [*list(starts.values())[1:], None], strict=True))
    return [{name: line[start:end].strip() for name, start, end in spans} for line in lines]


def test_ls_is_identical_in_the_shell_and_the_notebook(jobs, cli, nb):
    rows = parse(cli("ls"))
    assert rows == parse(repr(nb("%lakeshore ls")))
    assert list(rows[0]) == [column.heading for column in summary.JOB_COLUMNS if column.heading != "owner"]
    assert {row["state"] for row in rows} == set(State)
    by_name = dict(zip(reversed(jobs), rows, strict=True))
    assert by_name["succeeded"]["job"] == "succeeded(2, …, mod=0)"
    assert (by_name["cell"]["job"], by_name["cell"]["notebook"]) == ("cell-3: model.fit(X)", "mnist.ipynb")
    assert {name for name, row in by_name.items() if row["took"]} == {"succeeded", "failed", "running"}
    assert by_name["running"]["took"] == "3 min 20 s"
    due = {name: row["due"] for name, row in by_name.items() if row["due"]}
    assert due == {"waiting": "after running", "delayed": "in 10 h", "retrying": "in 117 min"}
    assert {name for name, row in by_name.items() if row["error"]} == {"failed", "retrying", "lost"}


@pytest.mark.slow
def test_the_web_page_lists_the_same_values(jobs, cli, web):
    for shell, page in zip(parse(cli("ls")), web.table("jobs", "jobs=1"), strict=True):
        for heading in ("state", "queue", "key"):
            assert page[heading] == shell[heading]
        assert page["job"] == f"{shell['job'] or 'payload'} {shell['id']} {shell['notebook']}".strip()
        assert page["tags"] == shell["tags"].replace(",", "")
        assert page["latest value"] == shell["error"]
        for heading in ("took", "due"):
            if page[heading].endswith("UTC"):  # the browser formats a time that is relative to now
                assert shell[heading].startswith("in ") or (heading, shell["state"]) == ("took", "running")
                assert shell[heading]
            else:
                assert page[heading] == shell[heading]


@pytest.mark.slow
def test_show_displays_the_values_of_ls(jobs, cli, nb):
    for row in parse(cli("ls")):
        lines = (line.strip().partition("  ") for line in cli(f"show {row['id']}").splitlines())
        shell, notebook = {name: value for name, _, value in lines}, nb(f"%lakeshore show {row['id']}")
        for heading in ("job", "state", "due", "took"):
            assert shell.get(heading, "") == notebook.get(heading, "") == row[heading]


def test_queues_are_identical(jobs, q, cli, nb, web):
    q.limit(running=2)
    SyncQueue("empty", dispatch=q.plane).pause()
    rows = parse(cli("queues"))
    assert [(row["queue"], row["queued"], row["limits"]) for row in rows] == [
        ("cpu", "1", ""),
        ("empty", "0", "paused"),
        ("gpu", "4", "2 jobs at a time"),
    ]
    assert rows == parse(repr(nb("%lakeshore queues")))
    assert rows == [{name: row[name] for name in rows[0]} for row in web.table("queues")]


def test_programs_get_exact_values_instead_of_cells(jobs, q, cli, nb):
    row = q.invocations(state="succeeded")[0]
    assert cli("ls --state succeeded --json") == [{**row, "name": "succeeded"}]
    (listed,) = nb("%lakeshore ls --state succeeded")
    assert row.items() <= listed.items()
    assert listed.keys() - row.keys() == {"name", "job", "notebook", "source", "submitted", "due", "took"}


def test_a_sorted_table_displays_its_rows_in_the_new_order(jobs, nb):
    table = nb("%lakeshore ls")
    rows = parse(repr(table))
    table.reverse()
    assert parse(repr(table)) == rows[::-1]
