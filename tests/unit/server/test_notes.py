"""A job's request metadata is kept as long as its row, and is shared by all servers of the store."""

from __future__ import annotations

import os
from typing import Any

import httpx
import msgpack
import pytest

from lakeshore import Dispatch
from lakeshore.planes.store.engine import RESERVED
from lakeshore.server import Options, create_app
from lakeshore.server.namespaces import NamespaceStore, RequestMetadata
from lakeshore.server.run import background
from lakeshore.server.tokens import Tokens

SUBMIT = "/v1/namespaces/default/producer/submit"
JOB = {"invocation_id": "a", "queue": "gpu", "args_blob": b"e", "function": "f", "code_context": {"v": 1}}


def test_a_long_job_stays_bound_to_the_claiming_token(serve):
    first, second = serve(auth=True), serve(auth=True)
    first.submit(token=first.token("producer"))
    mine = first.token("worker")
    (job,) = first.poll(token=mine, lease=600.0)
    claim = {"invocation_id": "a", "worker_id": "w", "fence": job["fence"]}
    first.app.context.notes.forget(older_than=0)
    for verb, body in (
        ("heartbeat", {"lease": 600.0}),
        ("result-chunk", {"seq": None, "bytes": b"frame"}),
        ("ack", {"state": "succeeded", "result_blob": b"of 31 days"}),
    ):
        answer = second.post(f"/v1/daemon/{verb}", {**claim, **body}, token=mine)
        assert answer.status_code == 200, (verb, answer.text)
    assert first.plane.result("a") == b"of 31 days"


@pytest.mark.slow
def test_a_legacy_claim_survives_a_restart(tmp_path):
    with Dispatch(tmp_path / "d.sqlite") as plane:
        mine, others = (Tokens(plane).create(ns="default", role="worker")[0] for _ in range(2))
        plane.submit("gpu", b"e", id="a")
        poll = {"queue": "gpu", "worker_id": "w", "capacity": 1}
        assert len(ask(plane, "poll", mine, poll)[1]["commands"]) == 1
    with Dispatch(tmp_path / "d.sqlite") as plane:  # as after an upgrade
        ended = {"invocation_id": "a", "state": "succeeded", "result_blob": b"r"}
        assert ask(plane, "ack", others, ended)[0] == 409
        assert ask(plane, "ack", mine, ended)[0] == 200
        assert plane.result("a") == b"r"


def ask(plane: Dispatch, verb: str, token: str, body: Any) -> tuple[int, Any]:
    """Start a server for the store, and send it one request."""
    with background(create_app(plane, Options(auth=True))) as url:
        headers = {"authorization": f"Bearer {token}", "accept": "application/x-msgpack"}
        answer = httpx.post(
            f"{url}/v1/daemon/{verb}",
            content=msgpack.packb(body),
            headers=headers,
            trust_env=False,
            timeout=60,
        )
        return answer.status_code, msgpack.unpackb(answer.content)


def test_submit_metadata_is_kept_while_the_job_is_queued(served):
    assert served.post(SUBMIT, JOB).status_code == 200
    served.app.context.notes.forget(older_than=0)
    (job,) = served.poll()
    assert (job["function"], job["code_context"]) == ("f", {"v": 1})


def test_metadata_is_removed_with_its_row_or_by_age(guarded):
    assert guarded.post(SUBMIT, JOB, token=guarded.token("producer")).status_code == 200
    mine = guarded.token("worker")
    (job,) = guarded.poll(token=mine, lease=600.0, nonce=os.urandom(16))
    row = NamespaceStore(guarded.plane, "default").row_of("a")
    keep = NamespaceStore(guarded.plane, RESERVED)
    journals = [f"claim-row-{row}", f"submit-row-{row}"]

    def noted() -> list[str]:
        read = guarded.plane._read(
            lambda tx: tx.rows("silent_notes", {"ns": RESERVED, "cut": 1e12, "after": ""})
        )
        return [name for name in journals if keep.next_seqs(name)[0]] + ["silent"] * len(read)

    assert noted() == [*journals, "silent"]  # the last one records the response for the nonce
    guarded.app.context.notes.forget(older_than=3600)
    assert noted() == [*journals, "silent"]
    guarded.app.context.notes.forget(older_than=0)
    assert noted() == journals
    guarded.plane.ack("a", "w", fence=job["fence"])
    assert RequestMetadata(guarded.plane).claimer(row, job["fence"]) is not None
    assert guarded.plane.prune(older_than=0) == 1
    guarded.app.context.notes.forget(older_than=3600)
    assert noted() == [*journals, "silent", "silent"]
    guarded.app.context.notes.forget(older_than=0)
    assert noted() == []
    assert RequestMetadata(guarded.plane).claimer(row, job["fence"]) is None


@pytest.mark.slow
def test_many_metadata_records_are_removed_in_batches(served):
    keep = NamespaceStore(served.plane, RESERVED)
    for n in range(1100):
        keep.journal_append(f"frames-{n}", None, b"x")
    served.submit()  # its note stays
    served.app.context.notes.forget(older_than=0)
    left = served.plane._read(lambda tx: tx.rows("silent_topics", {"ns": RESERVED, "cut": 1e12}))
    assert len(left) == 1


@pytest.mark.parametrize("journal", ["claim-row-", "claim-row-0", "submit-row-99999999999", "claim-rows"])
def test_metadata_without_a_row_is_removed(served, journal):
    NamespaceStore(served.plane, RESERVED).journal_append(journal, None, b"x")
    served.submit()
    served.plane.claim("gpu", "w")
    served.app.context.notes.forget(older_than=0)
    assert served.app.context.notes._at(journal, 0) is None
