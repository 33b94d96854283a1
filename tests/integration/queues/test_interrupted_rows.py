"""What the stores do with an interrupt, and where they keep the frames of an error."""

import pytest
from support import postgres_server

from lakeshore import ClaimLost, Dispatch, SyncQueue, run_worker, thunk
from lakeshore.operations import post_mortems
from lakeshore.planes.contract import ClaimSpec


@pytest.fixture(params=["sqlite", "postgres"])
def plane(request, tmp_path, home):
    if request.param == "sqlite":
        opened = Dispatch(tmp_path / "store.sqlite")
    else:
        pytest.importorskip("psycopg", reason="needs the extra lakeshore[postgres]")
        from lakeshore.planes.postgres import PostgresDispatch

        opened = PostgresDispatch(postgres_server.shared().fresh())
    with opened:
        yield opened


def test_a_request_belongs_to_one_claim_and_turns_its_failure_into_a_cancellation(plane):
    for id in "ab":
        plane.submit("gpu", b"e", id=id)
    first = plane.claim("gpu", "w")
    assert plane.interrupt("a", fence=first.fence, at=5.0)
    assert plane.get("a")["interrupted_at"] == 5.0
    plane.release("a", "w", fence=first.fence)
    second = plane.claim("gpu", "w")
    assert not plane.interrupt("a", fence=first.fence, at=6.0)
    assert "interrupted_at" not in plane.get("a")

    assert plane.interrupt("a", fence=second.fence, at=7.0)
    for _ in range(2):  # the retry of a completion gets the same claim
        following = plane.nack("a", "w", error="E: m", fence=second.fence, next=ClaimSpec("gpu"))
        assert following.id == "b"
    row = plane.get("a")
    assert (row["state"], row["error"], row["not_before"]) == ("cancelled", "E: m", None)
    with pytest.raises(ClaimLost):
        plane.save_post_mortem("a", "w", data=b"late", fence=second.fence)


def test_a_shared_store_gets_no_values_and_pruning_deletes_the_frames(plane, home, monkeypatch, tmp_path):
    def fail(parts):
        note = "-".join(parts)
        try:
            raise KeyError(len(note))
        except KeyError as error:  # the frames of a cause have the variables too
            raise ValueError(len(note)) from error

    q = SyncQueue("gpu", dispatch=plane)
    job = q.submit(thunk(fail, ["local", "value"]).with_options(retries=1))
    for _ in range(2):
        run_worker(q, once=True, allow_pickled=True)
    found = post_mortems.read(plane, q.status(job))
    assert (found.attempt, found.has_values, found.is_own) == (2, True, True)
    assert b"local-value" in found.frames[-1]["values"]["note"]["pickled"]
    assert (b"local-value" in plane.post_mortem(job)[0]) == plane.trusted

    monkeypatch.setenv("LAKESHORE_HOME", str(tmp_path / "other"))
    found = post_mortems.read(plane, q.status(job))
    assert (found.frames[-1]["name"], found.has_values) == ("fail", plane.trusted)
    assert [raised["name"] for raised in found.frames[-1]["chain"]] == ["ValueError", "KeyError"]
    assert bool(found.frames[-1]["chain"][1]["frames"][-1]["values"]) == plane.trusted
    assert plane.prune(older_than=0) == 1
    assert plane.post_mortem(job) is None
