"""The stored output of a kernel is bounded, and a notebook that catches up ends up showing the same."""

import contextlib

import pytest

from lakeshore.kernel.client.commands import fill_notebook
from lakeshore.kernel.client.transcript import runs_in, text_of
from lakeshore.kernel.host.journal import Journal
from lakeshore.kernel.messages import Message

LIMIT = 200_000


@pytest.fixture
def journal(tmp_path):
    journal = Journal(tmp_path / "journal", LIMIT)
    with contextlib.closing(journal.file):
        yield journal


def start_cell(journal, code):
    """Return a function that adds the output of a new cell."""
    request = Message.new("shell", "execute_request")
    started = Message.new("iopub", "execute_input", request, code=code, execution_count=1)
    journal.add(started.replacing("metadata", {"cellId": code}))
    return lambda kind, **content: journal.add(Message.new("iopub", kind, request, **content))


def runs(journal):
    return runs_in(output.message for output in journal.after(0))


def texts(journal):
    return ["".join(map(text_of, run.outputs)) for run in runs(journal)]


def update(**state):
    return {"method": "update", "state": state, "buffer_paths": []}


def test_only_the_last_state_of_bars_widgets_and_displays_is_kept(journal, tmp_path):
    add = start_cell(journal, "train()")
    shown = {"metadata": {}, "transient": {"display_id": "d"}}
    add("display_data", data={}, **shown)
    add("comm_msg", comm_id="w", data=update(max=500, value=0))
    for n in range(500):
        add("stream", name="stderr", text=f"\r{n}/500")
        add("comm_msg", comm_id="w", data=update(value=n))
        add("update_display_data", data={"text/plain": f"step {n}"}, **shown)
        assert (tmp_path / "journal").stat().st_size < 1.2 * LIMIT
    stored = Journal(tmp_path / "journal")
    assert texts(stored) == ["step 499\n\r499/500"]
    widget = [each.message.content["data"] for each in stored.after(0) if each.message.kind == "comm_msg"]
    assert widget == [update(max=500, value=0), update(value=499)]


def test_a_talkative_cell_loses_its_middle_and_other_cells_nothing(journal):
    start_cell(journal, "before")("stream", name="stdout", text="accuracy")
    add = start_cell(journal, "train()")
    for n in range(1500):
        add("stream", name="stdout", text=f"{n}\n")
    before, during = texts(journal)
    assert before == "accuracy"
    assert during.startswith("0\n1\n") and during.endswith("1498\n1499\n")
    assert "output is missing" in during


def test_a_reader_that_has_left_within_the_gap_learns_of_it(journal):
    add = start_cell(journal, "train()")
    outputs = [add("stream", name="stdout", text="x" * (LIMIT // 20)) for _ in range(20)]
    assert "output is missing" in journal.after(outputs[8].seq)[0].message.content["text"]


def test_a_moved_slider_and_its_output_are_stored_but_typed_text_is_not(journal, tmp_path):
    change = Message.new("shell", "comm_msg")
    for state in ({"value": [3, 4.5]}, {"value": "hunter2"}, {"value": ["hunter2"]}):
        data = update(**state) | {"method": "echo_update"}
        journal.add(Message.new("iopub", "comm_msg", change, comm_id="w", data=data))
    journal.add(Message.new("iopub", "stream", change, name="stdout", text="9"))
    moved, printed = [each.message.content for each in Journal(tmp_path / "journal").outputs]
    assert (moved["data"]["state"], printed["text"]) == ({"value": [3, 4.5]}, "9")


def test_an_output_above_the_limit_is_named(journal):
    start_cell(journal, "video")("display_data", data={"text/plain": "x" * 2 * LIMIT}, metadata={})
    assert "output is missing" in texts(journal)[0]


def test_clearing_an_output_widget_keeps_the_output_of_its_cell(journal):
    add = start_cell(journal, "train()")
    add("stream", name="stdout", text="kept\n")
    for n in range(2):
        add("comm_msg", comm_id="w", data=update(msg_id="cell"))
        add("clear_output", wait=True)
        add("stream", name="stdout", text=f"plot {n}\n")
        add("comm_msg", comm_id="w", data=update(msg_id=""))
        add("stream", name="stdout", text=f"epoch {n}\n")
    assert texts(journal) == ["kept\nepoch 0\nplot 1\nepoch 1\n"]


def test_a_cursor_within_a_stream_repeats_nothing(journal):
    add = start_cell(journal, "train()")
    first, _, _ = (add("stream", name="stdout", text=text) for text in "abc")
    assert [output.message.content["text"] for output in journal.after(first.seq)] == ["bc"]


@pytest.mark.parametrize("tail", [b"", bytes(4096)])
def test_a_damaged_end_is_ignored(journal, tmp_path, tail):
    add = start_cell(journal, "train()")
    add("stream", name="stdout", text="a")
    add("stream", name="stdout", text="b")
    (tmp_path / "copy").write_bytes((tmp_path / "journal").read_bytes()[:-40] + tail)
    assert texts(Journal(tmp_path / "copy")) == ["a"]


def test_an_edited_cell_does_not_get_the_output_of_its_old_code(journal):
    start_cell(journal, "old")("stream", name="stdout", text="a")
    notebook = {
        "nbformat_minor": 5,
        "cells": [{"cell_type": "code", "id": "old", "source": "new", "outputs": []}],
    }
    fill_notebook(notebook, runs(journal))
    assert [(cell["source"], len(cell["outputs"])) for cell in notebook["cells"]] == [("new", 0), ("old", 1)]
