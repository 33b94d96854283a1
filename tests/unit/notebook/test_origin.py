"""A job records its notebook and its cell, and lists show them."""

from __future__ import annotations

import pytest

from lakeshore import wire
from lakeshore.notebook.written import SUBMIT_CHARACTERS, recorded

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
    assert sources[0].endswith("more characters were not recorded")


def test_addresses_in_the_line_of_the_magic_are_not_recorded():
    text = recorded("%%lakeshore submit --plane 'postgresql://ada:secret@db/jobs' gpu\nget('https://a.b/c')")
    assert text == "%%lakeshore submit --plane 'postgresql://…' gpu\nget('https://a.b/c')"
