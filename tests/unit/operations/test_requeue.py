"""Requeuing dependent jobs has the same outcome in every front end and in any order."""

from __future__ import annotations

import itertools

import pytest
from IPython.core.error import UsageError

from lakeshore import DispatchError
from lakeshore.operations import actions


def failed_chain(q, *, cancelled=None):
    """Return three jobs that each depend on the previous one, after the first has failed."""
    ids = [q.submit({})]
    for _ in range(2):
        ids.append(q.submit({}, after=ids[-1]))
    if cancelled is not None:
        q.cancel(ids[cancelled])
    q.claim().nack("Error: bad", retry=False)
    return ids


def run_all(q):
    ids = []
    while job := q.claim():
        job.ack()
        ids.append(job.id)
    return ids


@pytest.fixture(params=["shell", "notebook"])
def requeue(request):
    """Requeue jobs through a front end, and return what it reports for each id."""
    if request.param == "shell":
        cli = request.getfixturevalue("cli")
        return lambda ids, code=0: cli(f"requeue {' '.join(ids)} --json", code)
    nb = request.getfixturevalue("nb")
    return lambda ids, code=0: {
        row["id"]: row["requeued"] for row in nb(f"ids = {ids}\n%lakeshore requeue ids")
    }


@pytest.mark.slow
@pytest.mark.parametrize("cancelled", [None, 1, 2])
def test_the_order_of_the_ids_does_not_matter(q, requeue, cancelled):
    for order in itertools.permutations(range(3)):
        ids = failed_chain(q, cancelled=cancelled)
        assert requeue([ids[index] for index in order]) == dict.fromkeys(ids, True)
        assert run_all(q) == ids


def test_a_job_that_follows_through_an_unnamed_one_is_reported(q, requeue):
    first, _, last = ids = failed_chain(q)
    assert requeue([first, last]) == {first: True, last: True}
    assert run_all(q) == ids


def test_a_dependent_that_was_already_queued_is_not_reported(q, requeue):
    first = q.submit({})
    second = q.submit({}, after_any=first)
    q.cancel(first)
    assert requeue([first, second], code=1) == {first: True, second: False}


def test_a_dependency_that_sorts_after_its_dependent(q, monkeypatch):
    q.submit({}, id="b")
    q.submit({}, id="a", after="b")
    q.cancel("a")
    q.cancel("b")
    get = q.plane.get
    monkeypatch.setattr(q.plane, "get", lambda id: {**get(id), "submitted_at": 1.0})
    assert actions.requeue(q.plane, ["a", "b"]) == dict.fromkeys("ab", actions.Requeue(True))


@pytest.mark.slow
def test_every_front_end_names_the_dependency_that_blocks_a_job(q, cli, nb, web):
    first, second, last = ids = failed_chain(q)
    assert first in cli(f"requeue {last}", code=1)
    with pytest.raises(UsageError, match=first):
        nb(f"%lakeshore requeue {last}")
    with pytest.raises(DispatchError, match=second):
        q.requeue(last)
    assert q.count("failed") == 3
    web.click("requeue", f"job={last}")
    assert run_all(q) == ids


def test_a_deleted_dependency_is_an_error_after_the_other_jobs_are_requeued(q):
    deleted = q.submit({})
    orphan = q.submit({}, after=deleted)
    q.cancel(deleted)
    q.plane.prune(older_than=0, states=["cancelled"])
    other = q.submit({})
    q.cancel(other)
    with pytest.raises(DispatchError, match=deleted):
        actions.requeue(q.plane, [orphan, other])
    assert [q.status(id)["state"] for id in (orphan, other)] == ["failed", "queued"]
