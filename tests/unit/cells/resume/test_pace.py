"""When snapshots are taken, on a simulated clock."""

import pytest

from lakeshore.cells.resume.pace import Pace


class Clock:
    now = 0.0
    is_stopping = False

    def pace(self, every=None):
        return Pace(every, lambda: self.is_stopping, lambda: self.now)


def train(seconds, *, cost, epoch, every=None, size=0, inner_fails=False):
    """Return the time and depth of each snapshot of a loop over epochs and batches of one second."""
    clock = Clock()
    pace = clock.pace(every)
    taken = []
    for step in range(seconds):
        for depth in (1, 2) if step % epoch == 0 else (2,):
            if not pace.is_due(depth) or pace.postpones(size, 0):
                continue
            clock.now += cost
            if depth == 2 and inner_fails:
                pace.note_failed(depth, cost)
            else:
                pace.note_saved(depth, cost)
                taken.append((clock.now, depth))
        clock.now += 1
    return taken


def test_a_cell_under_a_minute_is_not_saved():
    assert train(60, cost=0.01, epoch=1) == []
    assert len(train(62, cost=0.01, epoch=1)) == 1


@pytest.mark.parametrize("cost", [0.1, 5, 40])
@pytest.mark.parametrize("epoch", [1, 45, 10_000])
def test_snapshots_never_exceed_a_twentieth_of_the_time(cost, epoch):
    taken = train(3000, cost=cost, epoch=epoch, size=cost * 200e6)
    assert len(taken) >= 3
    assert all(n * cost <= 0.05 * at for n, (at, _) in enumerate(taken, 1))


def test_short_epochs_are_saved_between_them_and_long_ones_within():
    assert {depth for _, depth in train(1000, cost=0.1, epoch=45)} == {1}
    assert [depth for _, depth in train(500, cost=0.1, epoch=1000)] == [2, 2, 2, 2]


def test_failures_in_an_inner_loop_do_not_cost_the_snapshot_of_an_epoch():
    assert len(train(3001, cost=5, epoch=600, inner_fails=True)) == 5


def test_an_interval_of_zero_saves_every_epoch_and_inner_loops_while_that_is_cheap():
    depths = [depth for _, depth in train(1000, cost=0.5, epoch=100, every=0)]
    assert depths.count(1) == 10
    assert 10 < depths.count(2) < 150


def test_a_stopping_worker_makes_every_point_due_unless_the_cell_has_just_begun():
    clock = Clock()
    pace = clock.pace()
    clock.is_stopping = True
    assert not pace.is_due(1)
    clock.now = 6
    assert pace.is_due(3)
    assert not pace.postpones(10**12, 1)
