"""A pickle that came through a server is not loaded unasked by the owner of the served file."""

import asyncio
import contextlib
import os
import pickle
from dataclasses import dataclass

import pytest

from lakeshore import Dispatch, HttpDispatch, Queue, SyncQueue, run_worker, thunk, wire
from lakeshore.cells.consent import give_consent, has_consent
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.server.tokens import Tokens


@dataclass
class Model:
    weight: int


def fit():
    yield Model(1)
    return Model(2)


@pytest.fixture
def q(tmp_path):
    with Dispatch(tmp_path / "d.sqlite") as plane:
        yield SyncQueue("q", dispatch=plane)


@pytest.fixture(params=["worker", "admin", None])
def client(request, q):
    """The same queue through a server, with a token of this role or without tokens."""
    role = request.param
    token = role and Tokens(q.plane).create(ns="default", role=role)[0]
    with (
        background(create_app(q.plane, Options(auth=role is not None))) as url,
        contextlib.closing(HttpDispatch(url, token=token)) as plane,
    ):
        served = SyncQueue("q", dispatch=plane)
        served.role = role
        yield served


@pytest.fixture
def trap(tmp_path):
    """A pickle that makes a folder; the test fails if that exists at its end."""

    class Maker:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "loaded"),)

    yield wire.Pickled("Maker", "Maker()", pickle.dumps(Maker()))
    assert not (tmp_path / "loaded").exists()


def test_a_result_and_its_values_stay_pickles(q, client, trap):
    job = q.submit({"x": 1})
    claimed = client.claim()
    claim = {"worker_id": client.worker_id, "fence": claimed.fence}
    client.plane.journal_extend(job, wire.value_frames(trap), **claim)
    claimed.ack({"model": trap})
    assert q.result(job) == {"model": trap}
    assert list(q.stream(job)) == [trap]

    async def read():
        aq = Queue("q", dispatch=q.plane)
        return await aq.result(job), [value async for value in aq.stream(job)]

    assert asyncio.run(read()) == ({"model": trap}, [trap])


def test_the_pieces_of_a_large_result_stay_pickles(q, client, trap):
    job = q.submit({"x": 1})
    client.post("pieces", trap, final=True)
    client.claim().ack(wire.LargeResult("pieces", "result", "", [[b"", 0, 1]]))
    with pytest.raises(Exception, match=r"Pickled|unpack"):
        q.result(job)


def test_a_post_stays_a_pickle(q, client, trap):
    client.post("news", trap, final=True)
    assert list(q.topic("news").listen()) == [trap]


def test_a_value_stays_a_pickle_when_its_job_is_pruned_meanwhile(q, client, trap):
    job = q.submit({"x": 1})
    claimed = client.claim()
    frames = [*wire.value_frames(1), *wire.value_frames(trap)]
    client.plane.journal_extend(job, frames, worker_id=client.worker_id, fence=claimed.fence)
    claimed.ack()
    stream = q.stream(job)
    assert next(stream) == 1
    client.plane.prune(older_than=0)
    assert next(stream) == trap


@pytest.mark.parametrize("client", ["admin", None], indirect=True)  # a worker ends only its own claims
def test_an_admin_may_end_the_claim_of_the_owner_and_is_recorded(q, client, trap):
    job = q.submit({"x": 1})
    claimed = q.claim()
    client.plane.ack(job, q.worker_id, result=wire.pack(trap), fence=claimed.fence)
    assert q.result(job) == trap


def test_the_variables_of_a_served_job_need_consent(q, client, home):
    served, own = q.submit({"x": 1}), q.submit({"x": 2})
    for queue in (client, q):
        claimed = queue.claim()
        claim = {"worker_id": queue.worker_id, "fence": claimed.fence}
        queue.plane.journal_extend(f"{claimed.id}.variables", wire.value_frames({"storing": True}), **claim)
    assert (has_consent(q.plane, served), has_consent(q.plane, own)) == (False, True)
    give_consent(q.plane)
    assert has_consent(q.plane, served)


def test_what_the_owner_wrote_is_loaded_while_the_file_is_served(q, client):
    job = q.submit(thunk(fit))
    run_worker(q, once=True)
    assert (list(q.stream(job)), q.result(job)) == ([Model(1)], Model(2))
    again = q.submit(thunk(fit))
    client.claim().release()
    run_worker(q, once=True)
    assert q.result(again) == Model(2)
