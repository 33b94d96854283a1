"""The commands that show and free space, in the shell, the notebook and the web page."""

from __future__ import annotations

import shutil

import numpy as np
import pytest
from IPython.core.error import UsageError

from lakeshore import UnknownInvocation, thunk
from lakeshore.notebook import space

MIB = 1024**2


def cancelled(q, mebibytes, name="fit"):
    id = q.submit(thunk(len, np.random.default_rng().random(mebibytes * MIB // 8)).with_options(name=name))
    q.cancel(id)
    return id


@pytest.mark.slow
def test_every_front_end_shows_the_size_and_the_largest_jobs(q, cli, nb, web):
    small, large = cancelled(q, 2), cancelled(q, 3, "<b>")
    assert [job["id"] for job in cli("status --json")["largest"]] == [large, small]
    assert nb("%lakeshore status")["size_bytes"] == cli("status --json")["size_bytes"] >= 5 * MIB
    recent = nb.run("from IPython.display import display\nlisting = %lakeshore\ndisplay(listing)").out
    for shown in (cli("status"), repr(nb("%lakeshore status")), recent, web.view()):
        assert all(part in shown for part in ("free on its disk", "3.0 MiB", large))
    assert [row["size"] for row in web.table("largest")] == ["3.0 MiB", "2.0 MiB"]
    assert "<b>(" not in web.view()
    cli(f"status {large}", 2)


def test_delete_in_the_shell(q, cli):
    first, second, best = (cancelled(q, 2) for _ in range(3))
    cli(f"tag {best} keep")
    cli(f"delete {first} typo", 2)
    cli("delete", 2)
    assert "4.0 MiB" in cli("prune --older-than 0 --dry-run")
    assert "2.0 MiB" in cli(f"delete {first} --dry-run")
    assert len(q.invocations()) == 3
    assert cli(f"delete {first} --json")["deleted"] == 1
    answer = cli("delete fit --yes --json", 1)
    assert (answer["deleted"], list(answer["refused"])) == (1, [best])
    assert q.status(second) is None
    assert cli("prune --superseded --json") == {"superseded": 0, "freed_bytes": 0}
    cli("prune --superseded --older-than 1d", 2)


def test_delete_in_the_notebook(q, nb, monkeypatch):
    nb("def fit(x):\n    return x")
    nb("%%lakeshore submit gpu -q\nruns = [fit(x) for x in range(4)]")
    assert isinstance(nb.run("%lakeshore delete runs").error, UsageError)  # they are queued
    nb.drain()
    assert isinstance(nb.run("%lakeshore delete runs rnus").error, UnknownInvocation)
    assert nb("%lakeshore delete fit --dry-run") == 4
    ids = nb.names["runs"]
    assert nb(f"%lakeshore delete {ids[0]}") == 1
    nb(f"%lakeshore tag {ids[1]} keep")
    monkeypatch.setattr("sys.stdin", type("Terminal", (), {"isatty": lambda self: True})())
    answers = ["", "y"]
    monkeypatch.setattr("builtins.input", lambda text: answers.pop(0))
    assert nb("%lakeshore delete runs") == 0
    deleted = nb("%lakeshore delete runs")
    assert deleted == 2
    assert ids[1] in repr(deleted)
    assert [row["id"] for row in q.invocations()] == [ids[1]]


def test_the_warning_comes_once_until_space_was_freed(q, monkeypatch, capsys):
    def warns(free_mebibytes, total_mebibytes=100):
        usage = shutil.disk_usage(".")._replace(free=free_mebibytes * MIB, total=total_mebibytes * MIB)
        with monkeypatch.context() as patch:
            patch.setattr(shutil, "disk_usage", lambda path: usage)
            space.warn_if_low(q.plane, has_grown=True)
        return "%lakeshore prune --superseded" in capsys.readouterr().err

    assert not warns(5000, 500_000), "the store is not what fills this disk"
    cancelled(q, 8)
    assert [warns(free) for free in (60, 20, 15, 30, 10, 60, 20)] == [0, 1, 0, 0, 0, 0, 1]
    assert not warns(90)
    cancelled(q, 20)
    assert warns(35), "two more such cells would not fit"
