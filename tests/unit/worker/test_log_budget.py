"""A log always has the latest output. Replaced output leaves it, and so does the middle of a long one."""

import contextlib

import pytest

from lakeshore import WaitTimeout
from lakeshore.notebook import job_log
from lakeshore.notebook.panels.job_feeds import JobFeed
from lakeshore.notebook.render.terminal import line_text
from lakeshore.queues.stream import Stream
from lakeshore.worker.heartbeat import RunningJob
from lakeshore.worker.reporting import log_buffer
from lakeshore.worker.reporting.journals import Flusher, Journals


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(log_buffer, "LOG_BYTES", 10_000)
    monkeypatch.setattr(log_buffer, "BLOCK_BYTES", 200)


@pytest.fixture
def sink(plane):
    """The journals of a job that is never closed, like one whose worker is killed."""
    plane.submit("gpu", b"e", id="job")
    return Journals(plane, RunningJob(plane.claim("gpu", "w"), "w", 600), Flusher(), exact=True)


def printed(sink, text, stream="stdout"):
    sink.write(stream, text)
    sink.flush_output()


def log_of(plane):
    return Stream(plane, "job", timeout=0, journal="job.log", raises=False)


def available(log):
    with contextlib.suppress(WaitTimeout):
        yield from log


def text_of(log):
    return "".join(item.get("text", "") for item in available(log))


def test_the_middle_goes_with_a_mark_for_new_and_for_late_readers(plane, sink):
    late, panel = log_of(plane), JobFeed(plane, "job")
    for n in range(100):
        printed(sink, f"{n:0199}\n")
        if n == 20:
            before = text_of(late)
            panel.poll()
    for text, n_first in (text_of(log_of(plane)), 16), (before + text_of(late), 21):
        start, end = text.split("bytes of output dropped here")
        last = [int(line) for line in end.splitlines() if line.isdecimal()]
        assert [int(line) for line in start.splitlines() if line.isdecimal()] == list(range(n_first))
        assert last == list(range(100 - len(last), 100))
        assert 20 < len(last) < 34
    while panel.poll():
        pass
    assert int(line_text(panel.panel.log[-1])) == 99


@pytest.mark.parametrize("bar", ["\r{}%|###|", "{}%|###|\r", "\n\r{}%|###|\x1b[A", "\b\b\b\r{}%|###|"])
def test_redrawn_lines_use_no_budget(plane, sink, bar):
    for epoch in range(10):
        for step in range(50):
            printed(sink, bar.format(step), "stderr")
        printed(sink, f"epoch {epoch}\n")
    text = text_of(log_of(plane))
    assert all(f"{bar.format(49)}epoch {epoch}\n" in text for epoch in range(10))
    assert text.count("%") < 20


def test_redraws_within_one_commit_use_no_budget(plane, sink):
    printed(sink, "first\n" + "".join(f"\r{n}%" for n in range(5000)) + "\r\nlast\n")
    assert text_of(log_of(plane)) == "first\n\r4999%\r\nlast\n"


@pytest.mark.parametrize("how", ["clear", "update"])
def test_replaced_displays_use_no_budget(plane, sink, how):
    logged = {"display": {"image/png": "AAAA"}, "item": "sample"}
    sink.output(logged)
    for epoch in range(60):
        if how == "clear":
            sink.clear(wait=True)
        sink.display({"text/html": f"{epoch:1000}"}, "plot" if how == "update" else None)
        printed(sink, f"{epoch}\n")
    items = list(available(log_of(plane)))
    versions = [int(item["display"]["text/html"]) for item in items if "text/html" in item.get("display", ())]
    assert versions == ([0, 59] if how == "update" else [59])
    assert logged in items
    assert text_of(log_of(plane)).split() == list(map(str, range(60)))


def test_the_magic_returns_a_long_log_whole_and_displays_its_end(plane, sink, monkeypatch, capsys):
    monkeypatch.setattr(job_log, "SHOWN_CHARACTERS", 10)
    for line in ("first line\n", "second line\n", "last\n"):
        printed(sink, line)
    log = job_log.job_log(plane, "job")
    log._ipython_display_()
    assert log == "first line\nsecond line\nlast\n"
    assert capsys.readouterr().out.endswith("lakeshore logs job > FILE]\nline\nlast\n")
