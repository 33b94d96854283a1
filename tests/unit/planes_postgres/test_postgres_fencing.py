"""The statement that completes one job and claims the next checks the fence itself."""

import uuid

import pytest

from lakeshore import ClaimLost
from lakeshore.planes.contract import ClaimSpec
from lakeshore.planes.postgres import PostgresDispatch
from lakeshore.planes.store import inventories


def test_an_earlier_claim_of_the_same_worker_completes_and_claims_nothing(dsn, monkeypatch):
    monkeypatch.setattr(inventories, "PRESENCE_SECONDS", 600.0)  # writing the presence takes a transaction
    with PostgresDispatch(dsn, ns=uuid.uuid4().hex) as plane:
        plane.submit("q", b"", id="job")
        stale = plane.claim("q", "w", lease=600)
        plane.release("job", "w", fence=stale.fence)
        current = plane.claim("q", "w", lease=600)
        plane.submit("q", b"", id="next")
        with pytest.raises(ClaimLost):
            plane.ack("job", "w", fence=stale.fence, result=b"stale", next=ClaimSpec("q"))
        assert plane.ack("job", "w", fence=current.fence, result=b"new", next=ClaimSpec("q")).id == "next"
        assert plane.get("job")["result"] == b"new"
