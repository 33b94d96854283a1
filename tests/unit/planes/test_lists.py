"""Lists and searches of a store with many rows: the same as a look at each row, however they are found."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

import pytest

from lakeshore import Dispatch, Submission, wire

ROWS = 5000


def envelope(n: int) -> bytes:
    fn = {"kind": "ref", "module": "m", "qualname": f"f{n % 7}"}
    filler = b"x" * (2000 if n % 50 == 0 else 0)
    return wire.Envelope(
        id=str(n), fn=fn, args=wire.pack([filler]), kwargs=wire.pack({"n": n % 100})
    ).to_bytes()


def tags(n: int) -> list[str]:
    return [f"t{each}" for each in (2, 3, 1000) if n % each == 0]


@pytest.fixture(scope="module")
def plane() -> Iterator[Dispatch]:
    """A store whose newest rows are all queued in one queue, and others are rare there."""
    with Dispatch(":memory:") as plane:
        for queue, numbers in (("old", range(1000)), ("new", range(1000, ROWS))):
            jobs = [Submission(envelope=envelope(n), id=str(n), tags=tuple(tags(n))) for n in numbers]
            plane.submit_many(queue, jobs)
        for n in range(0, 1000, 3):
            plane.cancel(str(n))
        plane.claim_many("old", "w", 5)
        yield plane


@pytest.fixture(scope="module")
def rows(plane: Dispatch) -> list[Any]:
    rows = plane.invocations(limit=ROWS)
    assert [row["id"] for row in rows] == [str(n) for n in reversed(range(ROWS))]
    return rows


SEARCHES: list[dict[str, Any]] = [
    dict(zip(("queue", "state", "tags", "name", "args"), values, strict=True))
    for values in itertools.product(
        (None, "old", "none"), (None, "queued", "running", "cancelled"), ([], ["t2"], ["t3", "t1000"]),
        (None, "f3"), (None, {"n": 50}),
    )
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("search", SEARCHES, ids=lambda search: "-".join(map(str, search.values())))
def test_a_search_finds_the_same_as_filtering_all_rows(
    plane: Dispatch, rows: list[Any], search: dict[str, Any]
) -> None:
    wanted = [
        row["id"]
        for row in rows
        if search["queue"] in (None, row["queue"])
        and search["state"] in (None, row["state"])
        and set(search["tags"]) <= set(row["tags"])
        and search["name"] in (None, f"f{int(row['id']) % 7}")
        and (search["args"] is None or int(row["id"]) % 100 == 50)
    ]
    assert [row["id"] for row in plane.invocations(**search, limit=ROWS)] == wanted
    first = plane.invocations(**search, limit=3)
    assert [row["id"] for row in first] == wanted[:3]
    if wanted[3:]:
        second = plane.invocations(**search, limit=3, before=first[-1]["id"])
        assert [row["id"] for row in second] == wanted[3:6]


def test_times_are_found_without_an_index() -> None:
    with Dispatch(":memory:") as plane:
        moments = iter(range(1000, 1100))
        plane._now = lambda: float(next(moments))  # type: ignore[method-assign]
        for n in range(100):
            plane.submit("q", b"e", id=str(n))
        plane._now = lambda: 2000.0  # type: ignore[method-assign]
        for since, until in itertools.combinations((0, 1000, 1000.5, 1033, 1099, 1100, 5000), 2):
            found = [int(row["id"]) + 1000 for row in plane.invocations(since=since, until=until)]
            assert found == [moment for moment in reversed(range(1000, 1100)) if since <= moment < until]
