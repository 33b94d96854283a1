"""matplotlib in bodies: figures go to the job's log, and the program's own are left alone."""

import os
import subprocess
import sys

import pytest

from lakeshore import Dispatch, SyncQueue, run_worker, thunk

pytest.importorskip("matplotlib")


@pytest.fixture
def q():
    plane = Dispatch(":memory:")
    yield SyncQueue("gpu", dispatch=plane)
    plane.close()


@pytest.fixture(scope="module", params=["inline", "process"])
def shown(request):
    """Run one job; returns the kinds of what its log holds. One worker runs all, so matplotlib loads once."""
    with Dispatch(":memory:") as plane:
        q = SyncQueue("figures", dispatch=plane)

        def of(job):
            inv = q.submit(thunk(job))
            q.result(inv)
            items = q.logs(inv, timeout=0.1)
            return ["png" if "image/png" in item.get("display", ()) else item for item in items]

        with q.worker(retries=0, isolation=request.param):
            yield of


def test_show_displays_and_closes_the_open_figures(shown):
    def job():
        import matplotlib.pyplot as plt

        def inner():
            plt.plot([1, 2])
            plt.figure()
            plt.plot([2, 1])
            plt.show()

        inner()
        assert plt.get_fignums() == []
        plt.show()

    assert shown(job) == ["png", "png"]


@pytest.mark.quick
def test_a_figure_that_stays_open_is_shown_once(shown):
    def job():
        import matplotlib.pyplot as plt

        plt.plot([1, 2])

    assert shown(job) == ["png"]


def test_a_displayed_figure_is_shown_again_only_after_a_change(shown):
    def job():
        import matplotlib.pyplot as plt

        same, axes = plt.subplots()
        axes.plot([1])
        display(same)  # noqa: F821 - a notebook has it built in, and so has a body
        changed, axes = plt.subplots()
        display(changed)  # noqa: F821
        axes.plot([2])
        plt.figure().show()
        plt.close()

    assert shown(job) == ["png"] * 4


def test_a_closed_or_saved_figure_is_not_shown(shown, tmp_path):
    file = str(tmp_path / "a.png")

    def job():
        import matplotlib.pyplot as plt

        plt.plot([1])
        plt.savefig(file)
        plt.close("all")

    assert shown(job) == []
    assert os.path.getsize(file)


def test_a_body_s_threads_share_its_figures(shown):
    def job():
        import threading

        import matplotlib.pyplot as plt

        thread = threading.Thread(target=lambda: plt.plot([1]))
        thread.start()
        thread.join()
        assert plt.get_fignums() == [1]

    assert shown(job) == ["png"]


def test_figures_of_a_failed_body_are_shown(q):
    def job():
        import matplotlib.pyplot as plt

        plt.plot([1])
        raise ValueError("diverged")

    inv = q.submit(thunk(job))
    run_worker(q, once=True, retries=0)
    (item,) = q.logs(inv, timeout=0.1)
    assert "image/png" in item["display"]
    assert q.status(inv)["error"] == "ValueError: diverged"


def test_a_figure_that_cannot_be_drawn_does_not_fail_the_job(shown):
    def job():
        import matplotlib.pyplot as plt

        plt.title(r"$\nonsense{$")

    (item,) = shown(job)
    assert item["stream"] == "stderr"
    assert "figure 1: ValueError" in item["text"]


def test_figures_of_the_program_are_left_alone(q):
    import matplotlib.pyplot as plt

    backend = plt.get_backend()
    mine = plt.figure()
    try:

        def job():
            import matplotlib.pyplot as plt

            before = plt.get_fignums()
            plt.plot([1])
            plt.close("all")
            return before

        inv = q.submit(thunk(job))
        run_worker(q, once=True, retries=0)
        assert q.result(inv) == []
        assert plt.get_fignums() == [mine.number]
        assert plt.gcf() is mine
        assert mine.axes == []
        assert plt.get_backend() == backend
    finally:
        plt.close("all")


BACKEND = """
import os, sys
from lakeshore import Dispatch, SyncQueue, run_worker, thunk
q = SyncQueue("q", dispatch=Dispatch(":memory:"))
def job():
    import os, sys
    return os.environ["MPLBACKEND"], "matplotlib" in sys.modules
inv = q.submit(thunk(job))
before = os.environ.get("MPLBACKEND")
run_worker(q, once=True, isolation="process", retries=0)
assert os.environ.get("MPLBACKEND") == before
print(*q.result(inv))
"""


@pytest.mark.parametrize(
    ("given", "chosen"), [(None, "agg"), ("module://matplotlib_inline.backend_inline", "agg"), ("svg", "svg")]
)
def test_the_child_process_has_a_backend_without_windows(given, chosen):
    environment = {name: value for name, value in os.environ.items() if name != "MPLBACKEND"}
    if given is not None:
        environment["MPLBACKEND"] = given
    done = subprocess.run(
        [sys.executable, "-c", BACKEND],
        env=environment,
        check=True,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.stdout.split() == [chosen, "False"]
