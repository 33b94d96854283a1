"""What the panels leave out, so that they do not slow down a thread that computes."""

import sys

import pytest

from lakeshore import Dispatch, SyncQueue, wire
from lakeshore.base.switches import quick_switches
from lakeshore.notebook.panels.allowance import Allowance, Clocks
from lakeshore.notebook.panels.job_feeds import JobFeed
from lakeshore.notebook.panels.surface import TICK_SECONDS
from lakeshore.notebook.render.panel import plots_html


class Kernel:
    """The clocks of a kernel whose panels are asked at each tick."""

    def __init__(self):
        self.clocks = Clocks(0.0, 0.0, 0.0)
        self.allowance = Allowance(self.clocks)
        self._is_updated = True

    def ticks(self, n, *, load, cost):
        """Return for each tick whether the panels were updated, which takes `cost` seconds."""
        updates = []
        for _ in range(n):
            used = cost if self._is_updated else 0.0
            now, thread, process = self.clocks
            self.clocks = Clocks(now + TICK_SECONDS, thread + used, process + used + load * TICK_SECONDS)
            self._is_updated = self.allowance.allows(self.clocks)
            updates.append(self._is_updated)
        return updates


@pytest.mark.parametrize(("load", "cost"), [(0.0, 0.05), (0.1, 0.003), (1.0, 0.0004)])
def test_every_tick_updates_if_the_kernel_waits_or_the_panels_are_cheap(load, cost):
    assert all(Kernel().ticks(100, load=load, cost=cost))


@pytest.mark.parametrize("cost", [0.003, 0.05])
def test_beside_a_job_the_panels_are_updated_twice_a_second(cost):
    kernel = Kernel()
    kernel.ticks(20, load=1.0, cost=cost)
    assert sum(kernel.ticks(100, load=1.0, cost=cost)) == 20


def test_a_new_panel_and_a_click_are_not_delayed():
    kernel = Kernel()
    assert all(kernel.ticks(2, load=1.0, cost=0.003))
    assert not all(kernel.ticks(20, load=1.0, cost=0.003))
    kernel.allowance.renew()
    assert all(kernel.ticks(2, load=1.0, cost=0.003))


def test_the_end_of_a_job_is_shown_at_the_next_tick():
    kernel = Kernel()
    kernel.ticks(20, load=1.0, cost=0.003)
    while not kernel.ticks(1, load=1.0, cost=0.003)[0]:
        pass
    assert kernel.ticks(1, load=0.5, cost=0.003) == [True]


def test_overlapping_quick_switches_restore_the_interval():
    before = sys.getswitchinterval()
    first, second = quick_switches(), quick_switches()
    first.__enter__()
    second.__enter__()
    first.__exit__(None, None, None)
    second.__exit__(None, None, None)
    assert sys.getswitchinterval() == before


def test_the_plots_are_drawn_again_only_after_a_change():
    with Dispatch(":memory:") as plane:
        id = SyncQueue("gpu", dispatch=plane).submit({})
        plane.claim("gpu", "w")
        feed = JobFeed(plane, id)

        def plots(*values, journal=""):
            for value in values:
                plane.journal_extend(id + journal, wire.value_frames(value))
            feed.poll()
            html = feed.parts()["plot"]()
            assert html == plots_html(feed.panel)
            return html

        first = plots({"loss": 2.0, "acc": 0.1}, {"loss": 1.0, "acc": 0.2})
        assert "<img" in first
        assert plots({"stream": "stdout", "text": "hello\n"}, journal=".log") is first
        second = plots({"loss": 0.5, "acc": 0.3})
        feed.arrange("plot acc")
        assert len({first, second, plots()}) == 3
        plane.nack(id, "w", error="ValueError: bad", retry=True)
        plane.claim("gpu", "w")
        assert plots() == ""
