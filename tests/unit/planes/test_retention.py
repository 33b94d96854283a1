"""What a store keeps when it is pruned, and when a worker outlasts its claim."""

import pytest

from lakeshore import ClaimLost, Dispatch, WaitTimeout
from lakeshore.planes.content.store import Use
from lakeshore.planes.contract import CHECKPOINT_SUFFIX, LOG_SUFFIX
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source

WEIGHTS = Source.of(b"weights")


@pytest.fixture
def plane(tmp_path):
    with Dispatch(tmp_path / "jobs.sqlite") as plane:
        yield plane


@pytest.fixture
def use(plane):
    """The use of `WEIGHTS` by the checkpoint of the running job "job"."""
    plane.submit("q", b"", id="job")
    use = Use("checkpoint", "job", "w", plane.claim("q", "w").fence)
    plane.content_store.put(use, {name_of(WEIGHTS): WEIGHTS})
    plane.checkpoint("job", "w", frame=b"saved", fence=use.fence)
    return use


@pytest.mark.parametrize("state", ["failed", "cancelled"])
def test_a_job_that_can_be_requeued_keeps_the_data_of_its_checkpoint(plane, use, state):
    if state == "failed":
        plane.nack("job", "w", error="out of memory", retry=False, fence=use.fence)
    else:
        plane.cancel("job")
    plane.prune(older_than=3600)
    assert plane.get("job")["state"] == state
    assert plane.content_store.check(name_of(WEIGHTS))


def test_the_worker_of_a_cancelled_job_cannot_release_the_data_of_its_checkpoint(plane, use):
    plane.cancel("job")
    with pytest.raises(ClaimLost):
        plane.content_store.release(use)
    assert plane.content_store.check(name_of(WEIGHTS))


def test_the_log_and_the_checkpoint_of_a_quiet_job_are_not_pruned_as_topics(plane, use):
    def first_frame(journal):
        try:
            return next(plane.journal_read(journal, timeout=0))[1]
        except WaitTimeout:
            return None

    plane.journal_append("job" + LOG_SUFFIX, None, b"printed", worker_id="w", fence=use.fence)
    plane.journal_append("topic", None, b"posted")
    journals = ["job" + LOG_SUFFIX, "job" + CHECKPOINT_SUFFIX, "topic"]
    assert list(map(first_frame, journals)) == [b"printed", b"saved", b"posted"]
    plane.prune(older_than=0)
    assert list(map(first_frame, journals)) == [b"printed", b"saved", None]


def test_pruning_leaves_the_jobs_of_other_namespaces(plane):
    with Dispatch(plane.path, ns="other") as other:
        for each in plane, other:
            each.submit("q", b"", id="job")
            each.cancel("job")
        plane.prune(older_than=0)
        assert plane.get("job") is None
        assert other.get("job") is not None
