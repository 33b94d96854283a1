"""What a panel shows of packed results and envelopes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from lakeshore import Dispatch, SyncQueue, thunk, wire
from lakeshore.notebook.panels.job_feeds import GroupFeed, JobFeed, queue_state
from lakeshore.notebook.render.images import Figure
from lakeshore.notebook.render.panel import record_html
from lakeshore.notebook.render.state import PanelState
from lakeshore.notebook.render.values import (
    CALL_BYTES,
    RESULT_BYTES,
    Shown,
    bundle_figure,
    call_shown,
    is_rich_bundle,
    result_shown,
)


@pytest.fixture
def plane() -> Iterator[Dispatch]:
    plane = Dispatch(":memory:")
    yield plane
    plane.close()


def finish(plane: Dispatch, id: str, result: Any) -> None:
    claimed = plane.claim("gpu", "host-1")
    assert claimed is not None and claimed.id == id
    plane.ack(id, "host-1", fence=claimed.fence, result=wire.pack(result), frame=wire.end_frame(0))


def envelope_of(fn: Callable[..., Any], *args: Any, **kwargs: Any) -> bytes:
    return wire.Envelope(
        id="01KPZ4T9Q0V7M2D8R5XW3YHBNC",
        fn={"kind": "ref", "module": fn.__module__, "qualname": fn.__qualname__},
        args=wire.pack(list(args)),
        kwargs=wire.pack(kwargs),
    ).to_bytes()


def train(*args: Any, **kwargs: Any) -> None:
    """Something to call."""


@pytest.mark.parametrize(
    ("value", "text"), [(2, "2"), (0, "0"), ("", ""), ("done", "done"), ([1, 2], "[1, 2]")]
)
def test_a_small_result_is_shown(value: object, text: str) -> None:
    assert result_shown(wire.pack(value)) == Shown(text)


def test_a_table_as_result_is_shown_as_values_are() -> None:
    pandas = pytest.importorskip("pandas")
    shown = result_shown(wire.pack(pandas.DataFrame({"loss": [0.5, 0.25]})))
    assert isinstance(shown, Figure) and "0.25" in shown.html


def test_a_long_series_and_an_array_look_as_in_a_cell() -> None:
    pandas, numpy = pytest.importorskip("pandas"), pytest.importorskip("numpy")
    for value in (pandas.Series(numpy.arange(40) / 7, name="v"), pandas.Series(range(999)), numpy.eye(3)):
        state = PanelState("ID", state="succeeded", result=result_shown(wire.pack(value)))
        assert f"<pre>{value!r}</pre>" in record_html(state, 0.0)


def test_markdown_is_rendered_and_cannot_run_or_fetch_anything() -> None:
    source = "# Report\n**best**\n\n|a|\n|-|\n|1|\n\n<script>x()</script>\n\n"
    source += "![i](http://a.example) [l](javascript:x())"
    shown = bundle_figure({"text/markdown": source, "text/plain": "Report"})
    assert shown is not None and is_rich_bundle({"text/markdown": source})
    assert all(part in shown.html for part in ("<h1>Report</h1>", "<strong>best</strong>", "<td>1</td>"))
    assert not any(part in shown.html for part in ("<script", "href", "src="))


def test_a_title_names_long_objects_by_their_class() -> None:
    model = wire.Pickled(
        "torch.nn.Sequential", "Sequential( (0): Linear(in_features=10, out_features=2))", b""
    )
    loader = wire.Pickled("a.Loader", "<a.Loader object at 0x7f00>", b"")
    assert (
        call_shown(envelope_of(train, model, data=loader)) == "train(Sequential(\u2026), data=Loader(\u2026))"
    )


@pytest.mark.parametrize("data", [None, b"", wire.pack(None), b"\xc1", wire.pack([1, 2, 3])[:-1]])
def test_no_result_and_a_broken_one_are_left_out(data: bytes | None) -> None:
    assert result_shown(data) is None


def test_a_large_result_is_never_unpacked() -> None:
    shown = result_shown(b"\xc1" * (RESULT_BYTES + 1))
    assert isinstance(shown, Shown) and "1.0 MiB" in shown.text


def test_an_envelope_reads_as_its_call() -> None:
    assert call_shown(envelope_of(train, 0.1, rounds=40)) == "train(0.1, rounds=40)"
    assert call_shown(envelope_of(train)) == "train"
    assert len(call_shown(envelope_of(train, "x" * 500))) < 60
    assert call_shown(envelope_of(train, "x" * CALL_BYTES, rounds=4)) == "train(\u2026, rounds=4)"
    assert call_shown(wire.pack({"x": 1})) == call_shown(None) == ""


def test_a_panel_shows_the_result(plane: Dispatch) -> None:
    id = SyncQueue("gpu", dispatch=plane).submit({"x": 1})
    feed = JobFeed(plane, id)
    feed.poll()
    assert feed.panel.result is None
    finish(plane, id, 2)
    assert feed.poll() and feed.ended
    assert feed.panel.result == Shown("2")
    assert "result 2" in feed.text() and "result 2" in feed.line() and "<b>2</b>" in feed.record()


def test_a_result_of_none_is_left_out(plane: Dispatch) -> None:
    id = SyncQueue("gpu", dispatch=plane).submit({"x": 1})
    finish(plane, id, None)
    feed = JobFeed(plane, id)
    feed.poll()
    assert feed.panel.result is None and "result" not in feed.text()


def test_jobs_beside_one_another_are_told_apart_by_their_arguments(plane: Dispatch) -> None:
    q = SyncQueue("gpu", dispatch=plane)
    ids = [q.submit(thunk(divmod, n, 2)) for n in range(3)]
    ids.append(q.submit({"a plain": "payload"}))
    feed = GroupFeed(plane, ids, name="grid")
    assert feed.poll()
    assert [job.arguments for job in feed.panel.jobs] == [{"x": n, "y": 2} for n in range(3)] + [{}]
    assert list(queue_state(plane, "gpu", 0.0).names.values())[1:] == [f"divmod({n}, 2)" for n in (2, 1, 0)]
