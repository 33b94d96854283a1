"""Which jobs come from one cell of a notebook."""

from dataclasses import replace

import pytest

from lakeshore.wire.origin import Origin

CODE = "lr = 0.1\nfor epoch in range(10):\n    loss = train(model, lr)\n    print(epoch, loss)"
CELL = Origin("/p/a.ipynb", "3", f"%%lakeshore run\n{CODE}", "/p", "id-1", "machine", "kernel")
OTHER_CODE = "%%lakeshore run\nfor batch in test_loader:\n    print(evaluate(model, batch))"


@pytest.mark.parametrize(
    ("changes", "is_same"),
    [
        ({"source": OTHER_CODE, "process": "later", "folder": "/p/data"}, True),
        ({"cell_id": "id-2"}, False),
        ({"path": "/p/copy.ipynb"}, False),
        ({"machine": "other"}, False),
        ({"cell_id": "", "source": CODE.replace("0.1", "3e-4") + "\nsave(model)"}, True),
        ({"cell_id": "", "source": OTHER_CODE}, False),
        ({"cell_id": "", "source": ""}, False),
    ],
)
def test_the_id_decides_and_otherwise_the_code(changes, is_same):
    other = replace(CELL, **changes)
    assert CELL.is_same_cell(other) == other.is_same_cell(CELL) == is_same


def test_the_ids_of_vs_code_count_only_within_a_kernel():
    first = replace(CELL, cell_id="vscode-notebook-cell:/p/a.ipynb#W1")
    moved = replace(CELL, cell_id="vscode-notebook-cell:/p/a.ipynb#W2")
    assert not first.is_same_cell(moved)
    assert first.is_same_cell(replace(moved, process="later"))
    assert not first.is_same_cell(replace(first, process="later", source=OTHER_CODE))


def test_a_notebook_without_a_path_is_known_by_its_directory():
    unnamed = replace(CELL, path="")
    assert unnamed.is_same_cell(unnamed)
    assert not unnamed.is_same_cell(replace(unnamed, folder="/q"))
