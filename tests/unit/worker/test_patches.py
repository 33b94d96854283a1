"""What the worker replaces while it runs: `input`, IPython's display, progress bars, pyplot."""

import builtins
import getpass
import pickle
import pickletools
import sys
import threading

import pytest

from lakeshore import InvocationFailed, thunk
from lakeshore.functions import pickler, transport
from lakeshore.worker import patches


def ask():
    return input("name? ")


def ask_secretly():
    return getpass.getpass()


def ask_in_a_thread():
    errors = []

    def asks():
        try:
            input()
        except Exception as error:
            errors.append(type(error).__name__)

    thread = threading.Thread(target=asks)
    thread.start()
    thread.join()
    return errors


def test_input_and_getpass_are_refused_in_a_body(q, drain, isolation):
    inputs, secret, within = (q.submit(thunk(f)) for f in (ask, ask_secretly, ask_in_a_thread))
    drain(retries=0, isolation=isolation)
    with pytest.raises(InvocationFailed, match=r"input\('name\? '\)") as caught:
        q.result(inputs)
    assert caught.value.type == "InputRefused"
    assert "worker/patches" not in str(caught.value)
    with pytest.raises(InvocationFailed, match=r"InputRefused: getpass\(\)"):
        q.result(secret)
    assert q.result(within) == ["InputRefused"]


def test_input_works_outside_the_body(q, monkeypatch):
    monkeypatch.setattr(builtins, "input", lambda prompt="": f"{prompt}yes")
    before = builtins.input, getpass.getpass
    with q.worker():
        assert q.call(thunk(int)) == 0
        assert input("well? ") == "well? yes"
        assert builtins.input is not before[0]
    assert (builtins.input, getpass.getpass) == before


def test_ipython_s_display_can_be_a_job(q, drain, isolation):
    functions = pytest.importorskip("IPython.display")
    original = functions.display
    inv = q.submit(thunk(original, {"a": 1}))
    assert drain(retries=0, isolation=isolation) == 1
    q.result(inv)
    assert [item["display"]["text/plain"] for item in q.logs(inv, timeout=0.1)] == ["{'a': 1}"]
    assert functions.display is original


def test_the_patched_display_is_submitted_as_the_original():
    functions = pytest.importorskip("IPython.display")
    described = transport.describe(functions.display)
    with patches.Installed():
        assert functions.display.__name__ == "display"
        assert transport.describe(functions.display) == described
        assert pickle.loads(pickle.dumps(functions.display)) is functions.display


def test_a_patched_function_can_be_captured_while_a_worker_runs():
    functions = pytest.importorskip("IPython.display")
    with patches.Installed():
        for patched in (builtins.input, getpass.getpass, functions.display):
            assert pickler.loads(pickler.dumps([patched]))[0] is patched


@pytest.mark.parametrize("name", ["_clear", "OutputStream.write"])
def test_a_captured_replacement_keeps_its_name_in_pickles(name):
    """Stored jobs use these names, and workers of earlier releases know no others."""
    functions = pytest.importorskip("IPython.display")
    with patches.Installed():
        data = pickler.dumps(functions.clear_output if name == "_clear" else sys.stdout.write)
        assert callable(pickler.loads(data))
    names = [value for _, value, _ in pickletools.genops(data) if isinstance(value, str)]
    assert [each for each in names if each.startswith("lakeshore.worker")] == ["lakeshore.worker.patches"]
    assert names[names.index("lakeshore.worker.patches") + 1] == name


@pytest.mark.slow
def test_notebook_progress_bars_become_text(q, drain, isolation):
    pytest.importorskip("tqdm")
    pytest.importorskip("ipywidgets")

    def job():
        import warnings

        warnings.simplefilter("ignore")
        from tqdm.auto import tqdm as auto
        from tqdm.notebook import tqdm as notebook

        for _ in auto(range(3), desc="auto"):
            pass
        with notebook(total=4, desc="notebook") as bar:
            bar.update(4)
            bar.reset(2)
            bar.update(2)

    inv = q.submit(thunk(job))
    drain(retries=0, isolation=isolation)
    q.result(inv)
    items = list(q.logs(inv, timeout=0.1))
    text = "".join(item.get("text", "") for item in items)
    assert "auto: 100%" in text
    assert "notebook: 100%" in text
    assert not [item for item in items if "display" in item]


@pytest.mark.slow
def test_an_output_widget_clears_only_itself(q, drain, isolation):
    """So do rich's live displays in a kernel, whose each frame clears one and displays in it."""
    pytest.importorskip("ipywidgets")

    def job():
        import ipywidgets
        from IPython.display import clear_output, display

        print("kept")
        area = ipywidgets.Output()
        display(area)
        for step in range(3):
            with area:
                clear_output(wait=True)
                display(f"step {step}")
                area.clear_output()
                display(f"again {step}")
        display("after")

    inv = q.submit(thunk(job))
    drain(retries=0, isolation=isolation)
    q.result(inv)
    items = list(q.logs(inv, timeout=0.1))
    assert not any("clear" in item for item in items)
    shown = {item.get("id"): item["display"]["text/plain"] for item in items if "display" in item}
    assert list(shown.values()) == ["'again 2'", "'after'"]
    assert "".join(item.get("text", "") for item in items) == "kept\n"


@pytest.mark.slow
def test_tqdm_and_pyplot_are_restored():
    notebook = pytest.importorskip("tqdm.notebook")
    pyplot = pytest.importorskip("matplotlib.pyplot")
    from matplotlib._pylab_helpers import Gcf

    before = notebook.tqdm_notebook.__init__, pyplot._get_backend_mod, Gcf.figs
    with patches.Installed():
        assert notebook.tqdm_notebook.__init__ is not before[0]
        assert Gcf.figs is not before[2]
    assert (notebook.tqdm_notebook.__init__, pyplot._get_backend_mod, Gcf.figs) == before


@pytest.mark.slow
def test_functions_and_classes_of_a_job_reach_its_processes(q, drain, isolation):
    class Point:
        def __init__(self, x):
            self.x = x

    def double(point):
        return 2 * point.x

    def job():
        import multiprocessing

        with multiprocessing.get_context("spawn").Pool(2) as pool:
            return pool.map(double, [Point(1), Point(2)])

    def with_joblib():
        import joblib

        return joblib.Parallel(2, backend="multiprocessing")(joblib.delayed(double)(Point(n)) for n in (1, 2))

    jobs = [q.submit(thunk(job)), q.submit(thunk(with_joblib))]
    drain(isolation=isolation)
    assert [q.result(inv) for inv in jobs] == [[2, 4], [2, 4]]
