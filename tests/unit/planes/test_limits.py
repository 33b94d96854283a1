"""Limits in a store: what waiting costs, and workers of the first release, which write no `schema`."""

import apsw
import pytest

from lakeshore import Dispatch, SyncQueue, thunk
from lakeshore.planes.limits import MOST_NAMES, Limits, NameLimits

PRESENCE = """
INSERT INTO worker (ns, worker_id, queue, host, pid, version, seen_at)
VALUES ('default', 'w', ?, 'h', 1, '0.1.0', ?)
ON CONFLICT (ns, worker_id, queue) DO UPDATE SET seen_at = excluded.seen_at
"""


def test_a_worker_of_the_first_release(tmp_path):
    path = tmp_path / "d.sqlite"
    with Dispatch(path) as plane:
        plane.set_limits("limited", Limits(running=1))
        old = apsw.Connection(str(path))
        for seen_at in (1.0, 2.0):
            old.execute(PRESENCE, ("free", seen_at))
            with pytest.raises(apsw.ConstraintError, match="limits"):
                old.execute(PRESENCE, ("limited", seen_at))
        old.close()
        plane.set_limits("limited", Limits())
        assert [worker["queue"] for worker in plane.workers()] == ["free"]


@pytest.mark.parametrize(
    "options", [{"running": 0}, {"running": 1.5}, {"running": 10**30}, {"per_minute": 0}, {"per_minute": "x"}]
)
def test_limits_that_make_no_sense_are_refused(options):
    [(name, value)] = options.items()
    with pytest.raises(ValueError, match=f"^{name}: .*{value!r}"):
        Limits(**options)


@pytest.mark.parametrize("limits", [Limits(paused=True), Limits(running=1), Limits(per_minute=0.1)])
@pytest.mark.parametrize("due", ["delayed", "lapsed"])
def test_a_worker_sleeps_while_a_due_job_may_not_start(limits, due, monkeypatch):
    with Dispatch() as plane:
        plane.submit("q", b"", id="first")
        first = plane.claim("q", "w")
        plane.set_limits("q", Limits(per_minute=0.1))
        plane.submit("q", b"", id="second")
        assert plane.claim("q", "w")
        plane.set_limits("q", limits)
        if due == "delayed":
            plane.nack(first.id, "w", error="again", retry=True, delay=1e-6)
        else:
            plane.heartbeat(first.id, "w", lease=0)
        checks, due_in = [], plane._due_in
        monkeypatch.setattr(plane, "_due_in", lambda queue: checks.append(queue) or due_in(queue))
        assert plane.claim("q", "w", wait=0.1) is None
        assert len(checks) < 10, "the worker polls in a busy loop"


@pytest.mark.slow
def test_one_name_too_many_is_refused():
    with Dispatch() as plane:
        for n in range(MOST_NAMES):
            plane.set_name_limits("q", str(n), NameLimits(1))
        with pytest.raises(ValueError, match=f"'more'.*{MOST_NAMES:,}"):
            plane.set_name_limits("q", "more", NameLimits(1))
        plane.set_name_limits("q", "0", NameLimits(2))
        assert len(plane.limits()["q"].names) == MOST_NAMES


def test_a_rate_too_low_to_compute_with_is_refused():
    q = SyncQueue("q", dispatch=Dispatch())
    with pytest.raises(ValueError, match="^per_minute.*1e-320"):
        q.limit(per_minute=1e-320)
    assert q.limits().per_minute is None


def test_a_mistyped_name_gets_a_warning(recwarn):
    q = SyncQueue("q", dispatch=Dispatch())
    q.submit(thunk(pow, 2, 3).with_options(name="train"))
    q.limit(running=1, name="train")
    q.limit(running=1, name="evaluate")
    assert not recwarn.list
    with pytest.warns(UserWarning, match="'trian'.*train"):
        q.limit(running=1, name="trian")
