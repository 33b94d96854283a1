"""A kernel observes only for `submit` if its saved notebook, or the user, says that this is enough."""

import nbformat
import pytest
from IPython.core.error import UsageError
from nbformat.v4 import new_code_cell, new_notebook

from lakeshore.cell_jobs.client.observing import VARIABLE, note_run, observes_all

SUBMIT = "%%lakeshore submit\njob = train()"
RUN = "%%lakeshore run\nmodel = train()"


@pytest.fixture
def shell(nb, home, tmp_path, monkeypatch):
    """A shell whose front end has named the notebook ``study.ipynb``."""
    monkeypatch.setattr(nb.shell, "starting_dir", str(tmp_path))
    monkeypatch.setenv("JPY_SESSION_NAME", str(tmp_path / "study.ipynb"))
    return nb.shell


@pytest.fixture
def save(tmp_path):
    def save(*sources, name="study.ipynb"):
        notebook = new_notebook(cells=list(map(new_code_cell, sources)))
        (tmp_path / name).write_text(nbformat.writes(notebook))
        return tmp_path / name

    return save


@pytest.mark.parametrize(
    ("sources", "is_full"),
    [
        ([SUBMIT], False),
        ([SUBMIT, "%lakeshore worker start", "%lakeshore load job"], False),
        ([SUBMIT, RUN], True),
        ([SUBMIT, "%lakeshore auto gpu"], True),
        ([SUBMIT, "%lakeshore {command}"], True),
        (["%load_ext lakeshore"], True),
        ([], True),
    ],
)
def test_the_saved_cells_decide(shell, save, sources, is_full):
    save(*sources)
    assert observes_all(shell) is is_full


def test_a_notebook_that_is_unsaved_unreadable_or_unnamed_is_observed_fully(shell, save, monkeypatch):
    assert observes_all(shell)
    file = save(SUBMIT)
    assert not observes_all(shell)
    file.write_text(file.read_text().rstrip("} \n"))
    assert observes_all(shell)
    save(SUBMIT)
    monkeypatch.delenv("JPY_SESSION_NAME")
    assert observes_all(shell)


def test_a_relative_name_must_fit_the_kernels_first_directory(shell, save, tmp_path, monkeypatch):
    save(SUBMIT)
    monkeypatch.setenv("JPY_SESSION_NAME", f"{tmp_path.name}/study.ipynb")
    assert not observes_all(shell)
    monkeypatch.setenv("JPY_SESSION_NAME", "elsewhere/study.ipynb")
    assert observes_all(shell)


def test_only_a_notebook_that_has_used_run_is_marked(shell, save, tmp_path, monkeypatch):
    save(SUBMIT)
    note_run(shell)
    assert observes_all(shell)
    monkeypatch.setenv("JPY_SESSION_NAME", str(save(SUBMIT, name="other.ipynb")))
    assert not observes_all(shell)


def test_a_mark_that_cannot_be_written_does_not_stop_a_cell(shell, save, home):
    save(SUBMIT)
    (home / "observed-notebooks").touch()
    note_run(shell)
    assert not observes_all(shell)


@pytest.mark.parametrize(
    ("value", "source", "is_full"),
    [("submit", RUN, False), ("all", SUBMIT, True), ("'ALL'", SUBMIT, True), ("", SUBMIT, False)],
)
def test_the_variable_overrides_the_notebook(shell, save, monkeypatch, value, source, is_full):
    save(source)
    monkeypatch.setenv(VARIABLE, value)
    assert observes_all(shell) is is_full


def test_an_invalid_value_is_refused(shell, monkeypatch):
    monkeypatch.setenv(VARIABLE, "light")
    with pytest.raises(UsageError, match="LAKESHORE_OBSERVE='light'"):
        observes_all(shell)
