"""Notebooks whose cells have no random ids are recognized by their code."""

import json

import pytest

from lakeshore.kernel.client.identity import Notebook, note_cell
from lakeshore.kernel.client.records import KernelRecord
from lakeshore.kernel.messages import Message

RAN = ["import torch", "model = build()", "train(model)"]


@pytest.mark.parametrize("id_format", [None, "{}", "cell-{:04}"])
@pytest.mark.parametrize(
    ("codes", "is_own"),
    [(RAN, True), ([*RAN[:2], "edited"], True), (RAN[:1], False), ([RAN[0], "a", "b"], False), ([""], False)],
)
def test_a_notebook_without_random_ids(tmp_path, id_format, codes, is_own):
    path = tmp_path / "Untitled.ipynb"
    record = KernelRecord("lakeshore", None, notebook=str(path))
    for n, code in enumerate(RAN):
        request = Message.new("shell", "execute_request", code=code)
        note_cell(
            record, request.replacing("metadata", {"cellId": (id_format or "of-the-page-{}").format(n)})
        )
    cells = [{"cell_type": "code", "source": [code]} for code in codes]
    for n, cell in enumerate(cells if id_format else ()):
        cell["id"] = id_format.format(n)
    path.write_text(json.dumps({"cells": cells}))
    assert Notebook.read(str(path)).owns(record) is is_own
