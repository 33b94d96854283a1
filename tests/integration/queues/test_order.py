"""Random graphs of jobs that wait for each other, while some fail, are cancelled, or lose their worker.

Each job runs after all that it waits for, what waits for several starts once, and nothing waits for ever.
`LONG_TESTS=1` makes 1,000 graphs.
"""

import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import postgres_server
from support.long_form import LONG

from lakeshore import ClaimLost, Dispatch
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Submission

GRAPHS = 1000 if LONG else 10
ENDED = {"succeeded", "failed", "cancelled"}
LEASE = 0.05


def sqlite(folder):
    return Dispatch(folder / "d.sqlite")


def postgres(folder):
    from lakeshore.planes.postgres import PostgresDispatch

    return PostgresDispatch(postgres_server.shared_dsn())


@pytest.fixture(params=[sqlite, postgres], ids=lambda make: make.__name__)
def plane(request, tmp_path):
    with request.param(tmp_path) as opened:
        yield opened


def graph_of(rng, queue):
    """Return jobs in random order, and for each the ids it waits for, with whether any ending will do."""
    names = [f"{queue}-{index}" for index in range(rng.randint(2, 50))]
    needs = {
        name: {
            other: rng.random() < 0.25 for other in rng.sample(names[:index], rng.randint(0, min(index, 4)))
        }
        for index, name in enumerate(names)
    }
    items = [
        Submission(
            envelope=b"e",
            id=name,
            after=tuple(each for each, any_ending in needs[name].items() if not any_ending),
            after_any=tuple(each for each, any_ending in needs[name].items() if any_ending),
        )
        for name in names
    ]
    rng.shuffle(items)
    return items, needs


def work(plane, queue, seed, ran):
    """Claim and end jobs until none is left, as a worker that fails, dies and is told to cancel."""
    rng, worker = random.Random(seed), f"w{seed}"
    while plane.count(queue) or plane.count(queue, "running"):
        claimed = plane.claim(queue, worker, lease=LEASE if rng.random() < 0.1 else 600.0, wait=0.02)
        if claimed is None:
            continue
        ran.append((claimed.id, {need.id: need.state for need in capabilities(plane).needs(claimed.id)}))
        action = rng.random()
        try:
            if action < 0.08:
                plane.heartbeat(claimed.id, worker, lease=0.0, fence=claimed.fence)  # it dies
            elif action < 0.16:
                plane.nack(claimed.id, worker, error="E", retry=False, fence=claimed.fence)
            elif action < 0.24:
                plane.nack(claimed.id, worker, error="E", fence=claimed.fence)
            elif action < 0.3:
                plane.cancel(claimed.id)
            else:
                plane.ack(claimed.id, worker, fence=claimed.fence)
        except ClaimLost:
            continue


def test_random_graphs(plane):
    for seed in range(GRAPHS):
        rng, queue, ran = random.Random(seed), f"g{time.time_ns():x}", []
        items, needs = graph_of(rng, queue)
        plane.submit_many(queue, items)
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda worker, queue=queue, ran=ran: work(plane, queue, worker, ran), range(3)))
        states = {name: plane.get(name)["state"] for name in needs}
        assert set(states.values()) <= ENDED, f"seed {seed}: {states}"
        for name, before in ran:
            assert set(before.values()) <= ENDED, f"seed {seed}: {name} ran before {before}"
        started = {name for name, _ in ran}
        for name, waited in needs.items():
            met = all(any_ending or states[each] == "succeeded" for each, any_ending in waited.items())
            assert (name in started) is met, f"seed {seed}: {name} {states[name]}, {waited}"
            assert met or states[name] == "failed", f"seed {seed}: {name} {states[name]}, {waited}"


@pytest.mark.quick
def test_many_that_wait_for_one_start_at_once(plane):
    queue = f"m{time.time_ns():x}"
    first = plane.submit(queue, b"e", id=f"{queue}-first")
    items = [
        Submission(envelope=b"e", id=f"{queue}-{index}", after=(first,))
        for index in range(10_000 if LONG else 2000)
    ]
    plane.submit_many(queue, items)
    claimed = plane.claim(queue, "w", lease=600)
    assert plane.claim(queue, "w") is None
    plane.ack(claimed.id, "w")
    assert len(plane.claim_many(queue, "w", 10)) == 10
    last = plane.submit(queue, b"e", id=f"{queue}-last", after=[item.id for item in items])
    plane.cancel(items[0].id)
    assert plane.get(last)["state"] == "failed"
