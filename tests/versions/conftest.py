"""`notebook()` opens a notebook on the durable kernel. `kernel()` starts a plain one with the extension."""

import contextlib

import pytest
from support.notebook import notebooks
from support.projects import kernel_with_extension


@pytest.fixture
def folder(tmp_path, home, monkeypatch):
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    monkeypatch.setenv("JUPYTER_DATA_DIR", str(tmp_path / "jupyter"))
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


@pytest.fixture
def notebook(folder, home):
    with notebooks(folder, home) as open_notebook:
        yield open_notebook


@pytest.fixture
def kernel(folder, home, notebook):  # the teardown of `notebook` also ends the workers of these kernels
    with contextlib.ExitStack() as stack:
        yield lambda **env: stack.enter_context(kernel_with_extension(folder, home, **env))
