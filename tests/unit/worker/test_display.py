"""What a body displays, within limits."""

import os

import pytest
from support.job_logs import joined

from lakeshore import InvocationFailed, run, thunk
from lakeshore.worker.display import abridged, bounded


@pytest.mark.slow
def test_display_and_run_display_write_to_the_log(work, streams):
    out, err = streams()

    class Table:
        def _repr_html_(self):
            return "<b>1</b>"

        def __repr__(self):
            return "one"

    def job():
        run.display(Table())
        display("text")  # noqa: F821 - a notebook has it built in, and so has a body
        return

    shown = [item.get("display", item) for item in work(job)]
    assert shown == [{"text/plain": "one", "text/html": "<b>1</b>"}, {"text/plain": "'text'"}]


def test_ipython_s_display_writes_to_the_log(work, streams):
    pytest.importorskip("IPython")
    out, err = streams()

    def job():
        from IPython.display import HTML, display

        display(HTML("<i>x</i>"))

    (item,) = work(job)
    assert item["display"]["text/html"] == "<i>x</i>"
    assert out.getvalue() == ""


@pytest.mark.slow
def test_a_figure_is_shown_as_png(work, streams):
    pytest.importorskip("matplotlib")
    out, err = streams()

    def job():
        from matplotlib.figure import Figure

        figure = Figure()
        figure.subplots().plot([1, 2])
        run.display(figure)

    (item,) = work(job)
    assert item["display"]["image/png"].startswith("iVBOR")


@pytest.mark.slow
def test_a_display_over_a_mebibyte_is_made_smaller(work, streams):
    pytest.importorskip("PIL")
    out, err = streams()

    def job():

        from PIL import Image

        run.display(Image.frombytes("RGB", (1200, 1200), os.urandom(1200 * 1200 * 3)))
        run.display("x" * 3_000_000)

    picture, text = [item["display"] for item in work(job)]
    assert "image/jpeg" in picture
    assert sum(map(len, picture.values())) <= 1024 * 1024
    assert "characters" in text["text/plain"]
    assert len(text["text/plain"]) <= 1024 * 1024


@pytest.mark.parametrize("form", ["figure", "axes", "pair"])
def test_a_returned_figure_is_shown_and_kept(q, drain, form):
    def draw(form):
        import matplotlib.pyplot as plt

        figure, axes = plt.subplots(figsize=(1, 1))
        return {"figure": figure, "axes": axes, "pair": (figure, axes)}[form]

    pytest.importorskip("matplotlib")
    inv = q.submit(thunk(draw, form))
    assert drain() == 1
    kept = q.result(inv)
    assert [type(part).__name__ for part in (kept if form == "pair" else [kept])][0] in ("Figure", "Axes")
    assert sum("image/png" in item.get("display", ()) for item in q.logs(inv)) == 1


def test_a_failing_repr_does_not_hide_the_refusal(q, drain):
    class Bad:
        def __repr__(self):
            raise RuntimeError("no repr")

    inv = q.submit(thunk(Bad))
    assert drain(retries=3, allow_pickled=False, registry={Bad.__qualname__: Bad}) == 1
    with pytest.raises(InvocationFailed, match="PackError: .*Bad"):
        q.result(inv)
    assert "".join(line["text"] for line in q.logs(inv, timeout=0.1)).count("RuntimeError") == 1


def test_a_long_value_is_shown_in_part():
    shown = abridged([{"n": list(range(100_000))}] * 10_000 + ["x" * 10_000_000])
    assert len(shown["text/plain"]) < 1_000_000


def test_a_widget_is_shown_as_its_text():
    view = {"application/vnd.jupyter.widget-view+json": {"model_id": "1"}, "text/plain": "Slider()"}
    assert bounded(view) == {"text/plain": "Slider()"}


def test_unusable_progress_and_displays_are_shown_in_part(q, drain):
    class Odd:
        def _repr_mimebundle_(self, include=None, exclude=None):
            return {"application/json": {"x": object()}, "text/plain": "odd"}

    def job():
        run.progress(1, float("inf"), object())
        run.display(Odd())
        return "fine"

    inv = q.submit(thunk(job))
    drain(retries=0)
    assert q.result(inv) == "fine"
    assert list(q.logs(inv)) == [{"display": {"text/plain": "odd"}}]


def progress_display():
    from IPython.display import clear_output, display

    print("before")
    clear_output(wait=True)
    print("after")
    handle = display("step 0", display_id=True)
    for step in range(1, 4):
        handle.update(f"step {step}")
    display({"text/plain": "raw"}, raw=True, display_id="mine")
    return type(handle).__name__


@pytest.mark.slow
def test_a_display_is_updated_and_output_is_cleared_as_in_a_cell(q, drain, isolation):
    job = q.submit(thunk(progress_display))
    drain(isolation=isolation)
    assert q.result(job) == "DisplayHandle"
    items = list(q.logs(job))
    cleared = [n for n, item in enumerate(items) if item.get("clear")]
    items = items[cleared[-1] :]
    assert "".join(item.get("text", "") for item in items) == "after\n"
    last = {item["id"]: item["display"]["text/plain"] for item in items if "display" in item}
    assert list(last.values()) == ["'step 3'", "raw"]


def test_clear_output_keeps_what_is_printed_around_it_in_order(q, drain, isolation):
    def loop():
        from IPython.display import clear_output

        for step in range(50):
            clear_output()
            print("step", step)

    job = q.submit(thunk(loop))
    drain(isolation=isolation)
    items = joined(q.logs(job))
    assert items[-1] == {"stream": "stdout", "text": "step 49\n", "clear": True}
