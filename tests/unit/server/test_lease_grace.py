"""After an outage, no other worker may claim a running job before its worker has had time to renew."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path
from typing import Any

import httpx
import msgpack
import pytest
from support.waiting import wait_until

from lakeshore import Dispatch, HttpDispatch, PlaneUnavailable
from lakeshore.server import Options, context, create_app
from lakeshore.server.namespaces import LeaseGrace
from lakeshore.server.run import background


class Away(Dispatch):
    """A store that can simulate an outage."""

    away = False

    def _write(self, work: Any, *, durable: bool = True) -> Any:
        if self.away:
            raise PlaneUnavailable("the store is away")
        return super()._write(work, durable=durable)


def claimed_and_lapsed(plane: Dispatch, *ids: str) -> None:
    for id in ids:
        plane.submit("gpu", b"e", id=id)
    assert len(plane.claim_many("gpu", "holder", len(ids), lease=0.05)) == len(ids)
    time.sleep(0.06)


def test_expired_leases_get_a_grace_period_after_a_server_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(context, "REJOIN_SECONDS", 600.0)
    with Dispatch(tmp_path / "d.sqlite") as store:
        claimed_and_lapsed(store, "alive", "dead")
        with Dispatch(tmp_path / "d.sqlite", ns="other") as other:
            claimed_and_lapsed(other, "there")
        with background(create_app(store, Options(auth=False))) as url:
            with (
                contextlib.closing(HttpDispatch(url)) as plane,
                contextlib.closing(HttpDispatch(url, namespace="other")) as beside,
            ):
                assert plane.claim("gpu", "robber") is None
                assert beside.claim("gpu", "robber") is None
                plane.heartbeat("alive", "holder", fence=1)
                assert plane.get("dead")["lease_expires_at"] == pytest.approx(time.time() + 600, abs=60)
                plane.ack("alive", "holder", result=b"r", fence=1)
                assert plane.result("alive") == b"r"


def test_expired_leases_get_a_grace_period_after_a_store_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(context, "REJOIN_SECONDS", 600.0)
    with Away(tmp_path / "d.sqlite") as store, background(create_app(store, Options(auth=False))) as url:
        with contextlib.closing(HttpDispatch(url)) as plane:
            claimed_and_lapsed(store, "a")
            assert plane.claim("gpu", "second", lease=0) is not None, "no grace period without an outage"
            store.away = True
            poll = msgpack.packb({"worker_id": "third", "queue": "gpu"})
            assert httpx.post(f"{url}/v1/daemon/poll", content=poll, timeout=60).status_code == 503
            store.away = False
            assert plane.claim("gpu", "third") is None
            plane.ack("a", "second", result=b"r", fence=2)
            assert plane.result("a") == b"r"


def test_a_lease_longer_than_the_grace_period_is_unchanged(tmp_path: Path) -> None:
    with Dispatch(tmp_path / "d.sqlite") as store:
        store.submit("gpu", b"e", id="a")
        store.claim("gpu", "w", lease=3600)
        before = store.get("a")
        with (
            background(create_app(store, Options(auth=False))) as url,
            contextlib.closing(HttpDispatch(url)) as plane,
        ):
            after = plane.get("a")
        assert before is not None
        assert after is not None
        assert abs(after["lease_expires_at"] - before["lease_expires_at"]) < 1


def test_repeated_restarts_grant_one_grace_period(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Dispatch(tmp_path / "d.sqlite") as store:
        claimed_and_lapsed(store, "dead")
        sparing = LeaseGrace(store)
        sparing.begin(3000.0)
        assert store.claim("gpu", "robber") is None
        assert sparing.served(1000.0)
        ends = [row["lease_expires_at"] for row in store.invocations()]
        LeaseGrace(store).begin(3000.0)  # a restart grants only the remaining time
        assert [row["lease_expires_at"] for row in store.invocations()] == pytest.approx(
            [end - 1000 for end in ends], abs=60
        )
        store.submit("gpu", b"e", id="alive")
        assert store.claim("gpu", "holder", lease=0.05) is not None
        time.sleep(0.06)
        LeaseGrace(store).begin(3000.0)  # this lease has not had a grace period yet
        assert store.claim("gpu", "robber") is None
        assert sparing.served(2500.0)  # the first grace period is over, and the second has 500 s left
        left = {row["id"]: row["lease_expires_at"] - time.time() for row in store.invocations()}
        sparing.begin(3000.0)
        found = {row["id"]: row["lease_expires_at"] - time.time() for row in store.invocations()}
        assert found == pytest.approx({"dead": left["dead"], "alive": 500.0}, abs=60)
        store.heartbeat("alive", "holder", lease=0.05, fence=1)
        time.sleep(0.06)
        sparing.begin(3000.0)  # a renewed lease gets a new grace period
        found = {row["id"]: row["lease_expires_at"] - time.time() for row in store.invocations()}
        assert found == pytest.approx({"dead": left["dead"], "alive": 3000.0}, abs=60)
        assert sparing.served(3000.0)
        assert not sparing.served(3000.0)


def test_a_dead_workers_job_is_retried_despite_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(context, "REJOIN_SECONDS", 0.6)
    monkeypatch.setattr(context, "_MOVED_SECONDS", 0.05)
    with Dispatch(tmp_path / "d.sqlite") as store:
        claimed_and_lapsed(store, "dead")

        def claim_after_a_short_run() -> Any:
            with background(create_app(store, Options(auth=False))):
                time.sleep(0.2)
            return store.claim("gpu", "w")

        taken = wait_until(claim_after_a_short_run)
        assert (taken.id, taken.attempt) == ("dead", 2)
