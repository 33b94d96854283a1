"""An export keeps each output with its cell, however the notebook has changed since the run."""

import pytest

from lakeshore.kernel.cell_reference import FIELD, saved_cells
from lakeshore.kernel.client.commands import fill_notebook
from lakeshore.kernel.client.transcript import runs_in
from lakeshore.kernel.messages import Message
from lakeshore.kernel.senders import SHELL_PREFIX


def cells_of(text):
    """Each word is a cell. Its first letter is the code, and the rest is the id."""
    return [
        {"cell_type": "code", "source": word[0], **({"id": word[1:]} if word[1:] else {})}
        for word in text.split()
    ]


class History:
    def __init__(self):
        self.messages = []

    def run(self, session, code, cell_id=None, **header):
        count = len(self.messages) + 1
        started = Message.new("iopub", "execute_input", code=code, execution_count=count)
        started = started.replacing("parent", {"msg_id": str(count), "session": session, **header})
        self.messages.append(started.replacing("metadata", {"cellId": cell_id}))

    def run_all(self, text):
        for cell in saved_cells(cells_of(text)).values():
            self.run(SHELL_PREFIX, cell.code, **{FIELD: cell.reference.to_text()})

    def export(self, cells):
        """Return the code and the execution count of each cell."""
        fill_notebook({"nbformat_minor": 5, "cells": cells}, runs_in(self.messages))
        return " ".join(f"{cell['source']}{cell.get('execution_count', '')}" for cell in cells)


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        pytest.param("Aa Xb Bc Xd", "Aa Xd Bc Xb", "A5 X8 B7 X6", id="moved"),
        pytest.param("Aa Xb Bc Xd", "Aa Xd", "A5 X8", id="deleted"),
        pytest.param("Aa Xb Bc Xd", "Aa Xb Bc Xe", "A5 X6 B7 X", id="replaced"),
        pytest.param("Aa Xb Bc Xd", "Aa Xb Bc Yd", "A5 X6 B7 Y X8", id="edited"),
        pytest.param("Aa Xb Bc Xd", "Ae Xf Bg Xh", "A5 X6 B7 X8", id="new ids"),
        pytest.param("Aa Xb Bc Xb", "Aa Xb Bc Xb", "A5 X6 B7 X8", id="repeated ids"),
        pytest.param("A0 X1 B2 X3", "C0 D1 A2 X3 B4 X5", "C D A5 X6 B7 X8", id="renumbered"),
        pytest.param("A X B X", "X B X A X", "X B7 X8 A5 X6", id="no ids"),
        pytest.param("A X A X", "A X A X", "A5 X6 A7 X8", id="no ids and equal neighbors"),
        pytest.param("A X B X", "X A B", "X A5 B7 X6 X8", id="no ids and ambiguous"),
        pytest.param("A X B X", "A B X", "A5 B7 X8", id="no ids and deleted"),
    ],
)
def test_the_cells_of_a_shell_get_their_latest_output(before, after, expected):
    history = History()
    history.run_all(before)
    history.run_all(before)
    assert history.export(cells_of(after)) == expected


def test_other_code_is_appended_once_and_fills_no_cell():
    history = History()
    history.run("page", "A", "a")
    history.run("page", "X", "unsaved")
    history.run("console", "A")
    history.run(SHELL_PREFIX, "X", **{FIELD: None})
    cells = cells_of("Aa Xb")
    assert [history.export(cells), history.export(cells)] == ["A1 X X2 A3 X4"] * 2


def test_the_runs_of_a_released_shell_are_placed_by_their_order():
    history = History()
    for command in ("AXBX", "AX", "X", "C"):
        for code in command:
            history.run(SHELL_PREFIX + command, code)
    assert history.export(cells_of("Aa Xb Bc Xd Ce")) == "A5 X6 B3 X4 C8 X7"


def test_an_editor_may_have_other_ids_than_the_file():
    history = History()
    for code, uri in zip("AXBXX", "pqrsq", strict=True):
        history.run("editor", code, uri)
    assert history.export(cells_of("Aa Xb Bc Xd")) == "A1 X5 B3 X4"
