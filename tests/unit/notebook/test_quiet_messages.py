"""Panels and messages give an id once and in its short form, and fold away what few people need."""

from __future__ import annotations

import re
import sys
import time

import pytest

from lakeshore import SyncQueue
from lakeshore.base.short_ids import shorten_ids
from lakeshore.ids import ids_from
from lakeshore.notebook.panels.job_feeds import GroupFeed, JobFeed
from lakeshore.notebook.render.panel import fields_table

ID = "01KPZ4T9Q0V7M2D8R5XW3YHBNC"
SUBMIT = "%%lakeshore submit gpu -q"


@pytest.fixture
def nb(nb):
    nb("def train(x):\n    yield {'step': 1, 'total': 2}\n    yield {'step': 2, 'total': 2}\n    return x")
    return nb


def feed_of(nb, id):
    feed = JobFeed(nb.plane, id)
    while feed.poll() and not feed.ended:
        pass
    return feed


@pytest.mark.parametrize("form", ["{}", "job {}.", "({})", "`%lakeshore load {}`", "for {}: why", "a, {}, b"])
def test_an_id_in_a_sentence_is_shortened(form):
    assert shorten_ids(form.format(ID)) == form.format("XW3YHBNC")


@pytest.mark.parametrize(
    "form", ["q.result('{}')", "jobs/{}/kept", "{}/out.pt", "C:\\jobs\\{}", "{}.log", "my-{}", "{}:1", "{}0"]
)
def test_an_id_in_python_a_path_or_a_longer_name_stays_whole(form):
    assert shorten_ids(form.format(ID)) == form.format(ID)


def test_commands_tell_apart_the_short_ids_of_one_millisecond(nb):
    assert len(set(map(shorten_ids, ids_from(ID, 5000)))) == 5000
    nb(f"{SUBMIT}\nids = [train(x) for x in range(3)]")
    first, second, third = map(shorten_ids, nb.names["ids"])
    nb(f"%lakeshore cancel {first} {second}")
    nb(f"%lakeshore requeue {first} {second}")
    nb.drain()
    assert [nb(f"%lakeshore result {id}") for id in (first, second, third)] == [0, 1, 2]
    for command in ("stream", "wait", "logs", "why", "show"):
        nb(f"%lakeshore {command} {second}")


def test_a_message_gives_the_id_once_in_a_command_that_works(nb):
    nb(f"{SUBMIT}\ninv = train(7)")
    message = str(nb.run("%lakeshore wait inv --timeout 0.01").error)
    assert nb.names["inv"] not in message and message.count(nb.names["inv"][-8:]) == 1
    nb.drain()
    assert nb(re.search("%lakeshore .*", message)[0]) == 7


def test_why_names_a_dependency_once(nb):
    nb(f"{SUBMIT}\nfirst = train(1)")
    nb(f"{SUBMIT} --after first\nsecond = train(2)")
    why = nb("%lakeshore why second")
    assert repr(why).count(nb.names["first"][-8:]) == 1 and nb.names["first"] not in repr(why)
    assert nb.names["first"] in why.text


def test_a_record_folds_away_the_id_the_worker_and_the_frames(nb):
    nb(f"{SUBMIT}\ninv = train(7)")
    nb.drain()
    id = nb.names["inv"]
    feed = feed_of(nb, id)
    glance, _, folded = feed.record().replace(f'data-id="{id}"', "").partition("<details")
    *lines, last = feed.text().splitlines()
    for detail in (id, feed.panel.worker[:20], "2 frames"):
        assert detail in folded and detail in last
        assert detail not in glance and detail not in "".join(lines)
    assert ">total" not in glance


@pytest.mark.parametrize(
    "rows",
    [[{"step": 1, "total": 3}, {"step": 2, "total": 4}], [{"total": 3}] * 2, [{"step": 1, "total": 3}]],
)
def test_a_total_that_may_be_data_keeps_its_column(rows):
    assert ">total" in fields_table([list(row.items()) for row in rows])


@pytest.mark.skipif(sys.platform == "win32", reason="needs time.tzset")
def test_times_are_local(nb):
    nb(f"{SUBMIT}\nids = [train(1), train(2)]")
    sweep = GroupFeed(nb.plane, nb.names["ids"])
    sweep.poll()
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "JST-9")
            time.tzset()
            for text in (feed_of(nb, nb.names["ids"][0]).text(), sweep.text()):
                assert " JST" in text and "UTC" not in text
    finally:
        time.tzset()


def test_a_variable_finds_its_job_after_a_restart(nb):
    nb(f"{SUBMIT}\ninv = [train(1), train(2)]")
    nb(f"{SUBMIT}\ninv = train(3)")
    nb(f"{SUBMIT} -o out\ntrain(4)")
    nb(f"{SUBMIT}\nswept = train(5)")
    nb(f"{SUBMIT}\nswept = [train(6), train(7)]")
    nb.drain()
    id = nb.names["inv"]
    for name in ("inv", "out", "swept"):
        del nb.names[name]
    cell = nb.run("%lakeshore result inv")
    assert cell.value == 3 and f"job {id[-8:]}" in cell.out
    assert nb("%lakeshore show inv")["id"] == id
    assert (nb("%lakeshore result out"), nb("%lakeshore result swept")) == (4, [6, 7])
    assert nb.run("%lakeshore requeue inv").error is not None, "a job was changed on a guess"
    nb.names["__session__"] = "another.ipynb"
    assert nb.run("%lakeshore result inv").error is not None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("columns", "n_rows"),
    [("'a': range(n)", 3), ("'a': range(n)", 500_000), ("'a': [slice(1)] * n", 500)],
    ids=["small", "large", "pickled"],
)
def test_a_returned_frame_is_one_table(nb, columns, n_rows):
    pytest.importorskip("pandas")
    make = f"def make(n):\n    import pandas\n    return pandas.DataFrame({{{columns}, 'b': '<i>x</i>'}})"
    nb(f"{SUBMIT}\n{make}\ninv = make({n_rows})")
    nb.drain()
    record = feed_of(nb, nb.names["inv"]).record()
    assert record.count("<table") == 1 and record.count("<tr") <= 12 and "<pre" not in record
    assert "&lt;i&gt;x" in record and "<i>x" not in record
    assert len(SyncQueue("gpu", dispatch=nb.plane).result(nb.names["inv"])) == n_rows
