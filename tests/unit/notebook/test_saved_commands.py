"""The commands of a saved notebook are found without parsing its outputs."""

import json
import os

import nbformat
import pytest
from nbformat.v4 import new_code_cell, new_markdown_cell, new_notebook, new_output, new_raw_cell

from lakeshore.notebook.saved_commands import UNKNOWN, commands_in

SUBMIT = "%%lakeshore submit gpu\njob = train()"
RUN = "%%lakeshore run\nmodel = train()"


def saved(folder, *cells):
    path = folder / "study.ipynb"
    path.write_text(nbformat.writes(new_notebook(cells=list(cells))), "utf-8")
    return path


@pytest.mark.parametrize(
    ("source", "commands"),
    [
        (SUBMIT, {"submit"}),
        (RUN, {"run"}),
        ("%%lakeshore\nx = 1", {"run"}),
        ("%%lakeshore\r\nx = 1", {"run"}),
        ("%%lakeshore --fresh\nx = 1", {"run"}),
        (f"# Train the model.\n\n{RUN}", {"run"}),
        (f"%%time\n{RUN}", {"run"}),
        ("if ready:\n    %lakeshore auto gpu", {"auto"}),
        ("lakeshore auto gpu", {"auto"}),
        ("rows, more = %lakeshore ls;\n%lakeshore wait rows", {"ls", "wait"}),
        ("%lakeshore {command} gpu", {UNKNOWN}),
        ("%lakeshore $command", {UNKNOWN}),
        ("get_ipython().run_cell_magic('lakeshore', 'run gpu', code)", {"run"}),
        ('shell.run_cell_magic(\n    "lakeshore", f"submit {queue}", code)', {"submit"}),
        ("get_ipython().run_cell_magic('lakeshore', line, code)", {UNKNOWN}),
        ("get_ipython().run_cell_magic('lakeshore', '', code)", {UNKNOWN}),
        (f'größe = "\\"\\\\"\n{RUN}', {"run"}),
        ("%load_ext lakeshore\nimport lakeshore\n# %%lakeshore run\nlakeshore.run.write('a')", set()),
    ],
)
def test_each_way_to_write_a_command_is_found(tmp_path, source, commands):
    assert commands_in(saved(tmp_path, new_code_cell(source))) == commands


def test_prose_and_outputs_have_no_commands(tmp_path):
    printed = new_output("stream", text=f'{RUN}\n"source": {json.dumps(RUN)}')
    cells = new_markdown_cell(RUN), new_code_cell(SUBMIT, outputs=[printed]), new_raw_cell(RUN)
    assert commands_in(saved(tmp_path, *cells)) == {"submit"}


@pytest.mark.parametrize("keys", [("cell_type", "source"), ("source", "cell_type")])
def test_another_program_may_save_the_keys_in_any_order(tmp_path, keys):
    cells = [{"cell_type": "markdown", "source": "A study"}, {"cell_type": "code", "source": RUN}]
    path = tmp_path / "study.ipynb"
    path.write_text(json.dumps({"cells": [{key: cell[key] for key in keys} for cell in cells]}))
    assert commands_in(path) == {"run"}


def test_a_notebook_that_is_incomplete_or_missing_cannot_be_read(tmp_path):
    path = saved(tmp_path, new_code_cell(SUBMIT), new_code_cell(RUN))
    content = path.read_bytes()
    assert commands_in(path) == {"submit", "run"}
    for size in (content.index(b"%%lakeshore run"), 0):
        path.write_bytes(content[:size])
        assert commands_in(path) is None
    assert commands_in(tmp_path / "missing.ipynb") is None
    assert commands_in(tmp_path) is None


@pytest.mark.skipif(not hasattr(os, "mkfifo"), reason="needs named pipes")
def test_a_pipe_is_not_opened(tmp_path):
    os.mkfifo(tmp_path / "study.ipynb")
    assert commands_in(tmp_path / "study.ipynb") is None
