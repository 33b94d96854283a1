"""What a line magic returned travels in a job as plain data."""

from __future__ import annotations

from lakeshore import Dispatch, SyncQueue, run_worker, thunk
from lakeshore.notebook.notes import abridged, listed
from lakeshore.notebook.tables import Record, Table


def test_a_captured_table_travels_as_its_rows():
    table = Table([{"id": "a", "state": "queued"}], {"id": str})
    record = Record(id="a")

    def job():
        return [type(table).__name__, [row["state"] for row in table], record["id"]]

    q = SyncQueue("gpu", dispatch=Dispatch(":memory:"))
    inv = q.submit(thunk(job))
    run_worker(q, once=True)
    assert q.result(inv) == ["list", ["queued"], "a"]


def test_a_list_of_names_is_abbreviated_only_above_its_limit() -> None:
    assert abridged(["a", "b"], 2) == "a, b"
    assert abridged(["a", "b", "c"], 2, " ") == "a b …"
    assert listed(list("abcdefgh")).endswith("`g`, `h`")
    assert listed(list("abcdefghi")).endswith("`h` and 1 more")
