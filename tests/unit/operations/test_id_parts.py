"""An id is accepted in the form in which a table shows it."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
from support.postgres_server import shared_dsn

from lakeshore import thunk
from lakeshore.errors import UnknownInvocation
from lakeshore.ids import new_id
from lakeshore.operations import find
from lakeshore.operations.find import find_ids
from lakeshore.planes.default import open_postgres, set_default_plane
from lakeshore.planes.http import HttpDispatch
from lakeshore.server import Options, create_app
from lakeshore.server.run import background


@pytest.fixture
def ids(q):
    return q.submit_many([thunk(pow, 2, n) for n in range(3)])


@pytest.mark.parametrize("start", ["", "\u2026", "..."])
def test_all_front_ends_accept_the_end(q, ids, cli, nb, web, start):
    ref = start + ids[1][-6:]
    assert cli(f"show {ref} --json")["id"] == nb(f"%lakeshore show {ref.lower()}")["id"] == ids[1]
    assert [row["id"] for row in cli(f"ls --before {ref} --json")] == ids[:1]
    assert [row["id"] for row in nb(f"%lakeshore ls --before {ref}")] == ids[:1]
    assert nb(f"%lakeshore compare {ref} {ids[2][-4:]}") == ids[1:]
    assert ids[1] in web.view(f"find={ref}")
    nb(f"%lakeshore cancel {ref}")
    assert [q.plane.get(id)["state"] for id in ids] == ["queued", "cancelled", "queued"]


def test_a_name_takes_precedence_unless_there_is_an_ellipsis(q, ids, nb):
    end = ids[0][-6:]
    nb(f"%lakeshore rename {ids[1]} {end}")
    assert find_ids(q.plane, end) == [ids[1]]
    assert find_ids(q.plane, f"\u2026{end}") == [ids[0]]


def test_a_short_text_selects_nothing(q, ids):
    assert find_ids(q.plane, ids[0][-1:].replace("0", "Z")) == find_ids(q.plane, "...") == []


def test_an_ambiguous_part_lists_the_candidates(q, ids):
    with pytest.raises(UnknownInvocation) as raised:
        find_ids(q.plane, f"{ids[0][:2]}\u2026")
    assert all(id in str(raised.value) for id in ids)


def test_the_end_is_found_beyond_the_recent_jobs(q, ids, monkeypatch):
    monkeypatch.setattr(find, "MAX_ROWS", 2)
    assert find_ids(q.plane, ids[0][-6:]) == ids[:1]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["http", "postgres"])
def test_other_planes_find_the_end_of_an_id_and_the_latest_sweep(q, nb, kind):
    with ExitStack() as stack:
        if kind == "http":
            plane = HttpDispatch(stack.enter_context(background(create_app(q.plane, Options(auth=False)))))
        else:
            plane = open_postgres(shared_dsn(), new_id().lower())
        stack.callback(plane.close)
        set_default_plane(plane)
        nb("%%lakeshore submit gpu -q --grid x=[1,2]\ndef train(x): pass")
        ids = nb.names.pop("_lakeshore")
        assert nb("_lakeshore") == ids
        assert nb(f"%lakeshore show \u2026{ids[0][-6:]}")["id"] == ids[0]
