"""A job records its notebook and its cell, and lists show them."""

from __future__ import annotations

import pytest

from lakeshore import SyncQueue, thunk, wire
from lakeshore.notebook.origin import SUBMIT_CHARACTERS, recorded

DEFINE = "__session__ = '/home/ada/mnist.ipynb'\ndef f(x=0):\n    return x"


def origins(nb):
    envelopes = (nb.plane.envelope(row["id"]) for row in nb.plane.invocations(limit=10_000))
    return [wire.Envelope.from_bytes(data).cfg["origin"] for data in envelopes]


@pytest.mark.parametrize(
    "cell",
    [
        "%%lakeshore submit gpu -q\nf(1)",
        "%%lakeshore submit gpu -q\n[f(x) for x in range(3)]",
        "%%lakeshore submit gpu -q\ndef g():\n    return 1",
        "%%lakeshore submit gpu -q\ny = f(1) + 1",
        "%lakeshore submit gpu -q --fn f",
    ],
)
def test_every_shape_records_its_origin(nb, cell):
    nb(DEFINE)
    nb(cell)
    found = {(origin["notebook"], origin["cell"], origin["source"]) for origin in origins(nb)}
    assert found == {("/home/ada/mnist.ipynb", "2", cell)}


def test_a_schedule_records_its_origin(nb):
    nb(DEFINE)
    nb("%%lakeshore submit gpu -q --cron '0 3 * * *'\nf(1)")
    nb("%lakeshore schedules run f")
    assert origins(nb)[0]["source"].endswith("\nf(1)")


def test_a_large_sweep_records_the_beginning_of_a_long_cell(nb):
    nb(DEFINE)
    nb("%%lakeshore submit gpu -q\n" + "# a comment\n" * 2000 + "[f(x) for x in range(500)]")
    sources = [origin["source"] for origin in origins(nb)]
    assert sum(map(len, sources)) < 1.1 * SUBMIT_CHARACTERS
    assert "more characters" in sources[0].rpartition("\n")[2]


def test_addresses_in_the_line_of_the_magic_are_not_recorded():
    text = recorded("%%lakeshore submit --plane 'postgresql://ada:secret@db/jobs' gpu\nget('https://a.b/c')")
    assert text == "%%lakeshore submit --plane 'postgresql://…' gpu\nget('https://a.b/c')"


def test_lists_and_show_have_the_notebook_and_the_cell(nb):
    nb(DEFINE)
    cell = "%%lakeshore submit gpu -q --tag cell:0123456789abcdef0123 --tag mine\n"
    cell += "import os\n\ny = '<b>' + os.sep\nprint(y)"
    nb(cell)
    nb("%%lakeshore submit gpu -q\nf(2)")
    rows = nb("%lakeshore ls")
    assert [row["job"] for row in rows] == ["f(2)", "cell-2: y = '<b>' + os.sep"]
    assert [row["name"] for row in rows] == ["f", "cell-2"]
    assert "mnist.ipynb" in repr(rows)
    assert "mine" in repr(rows)
    assert "cell:0123456789abcdef0123" not in repr(rows)
    assert "<b>" not in rows._repr_html_()
    record = nb("%lakeshore show cell-2")
    assert (record["notebook"], record["cell"]) == ("/home/ada/mnist.ipynb", cell)
    assert record["options"] == {"name": "cell-2", "log": True, "logging": None}
    assert repr(record).count("print(y)") == 1


def test_a_job_with_a_large_hidden_argument_is_listed(nb):
    origin = {"notebook": "C:\\work\\a.ipynb", "cell": "3", "source": "%%lakeshore run\nfor x in y:\n    f()"}
    call = thunk(len, bytes(3_000_000)).with_options(name="cell-3")
    call = call.with_cfg(origin=origin, shown=[wire.pack([]), wire.pack({})])
    SyncQueue("gpu", dispatch=nb.plane).submit(call)
    (row,) = nb("%lakeshore ls")
    assert (row["name"], row["job"], row["notebook"]) == ("cell-3", "cell-3: for x in y:", "a.ipynb")


@pytest.mark.parametrize("origin", [3, [], {"notebook": 1, "source": b"x", "cell": None}])
def test_an_origin_of_another_form_is_left_out(nb, origin):
    id = SyncQueue("gpu", dispatch=nb.plane).submit(thunk(len, "a").with_cfg(origin=origin, sweep=origin))
    assert nb("%lakeshore ls")[0]["job"] == "len('a')"
    assert "notebook" not in nb(f"%lakeshore show {id}")
    nb.drain()
    assert nb("%lakeshore result len") == 1
