"""Cells as researchers write them, with `%%lakeshore submit` put on top."""

import html
import os
import re
import subprocess
import sys

import nbformat
import pytest
from nbclient import NotebookClient

WORKER = "%lakeshore worker start q"


@pytest.fixture
def notebook(tmp_path, monkeypatch):
    """Run cells in a new kernel, in the folder `project`; return the text that each cell shows."""
    for name in [name for name in os.environ if name.startswith("LAKESHORE_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("LAKESHORE_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    (tmp_path / "project").mkdir()

    def run(*sources):
        cells = [nbformat.v4.new_code_cell(source) for source in ("%load_ext lakeshore", *sources)]
        book = nbformat.v4.new_notebook(cells=cells)
        resources = {"metadata": {"path": str(tmp_path / "project")}}
        NotebookClient(
            book, kernel_name="python3", timeout=60, allow_errors=True, resources=resources
        ).execute()
        return [shown(cell) for cell in book.cells[1:]]

    return run


def shown(cell):
    """The text of a cell's outputs; of HTML without its tags, with a line for each row or block."""
    parts = []
    for output in cell.outputs:
        data = output.get("data", {})
        if "text/html" in data:
            text = data["text/html"]
            for name in re.findall(r"div\.([\w-]+) \{\s*display: none;", text):  # hidden by its style sheet
                text = re.sub(rf'<div class="{name}">.*?</div>', "", text, flags=re.DOTALL)
            text = re.sub(r"<style.*?</style>", "", text, flags=re.DOTALL)
            text = re.sub(r"</(tr|div|pre|p)>|<br ?/?>", "\n", text)
            parts.append(html.unescape(re.sub(r"<[^>]+>", " ", text)))
        else:
            parts.append(
                output.get("text") or data.get("text/plain") or "\n".join(output.get("traceback", ()))
            )
    return "\n".join(parts)


@pytest.fixture
def worker_in_a_terminal(notebook, tmp_path):
    """A worker of the queue `q` on this machine, started in another folder than the notebook's."""
    (tmp_path / "terminal").mkdir()
    command = [sys.executable, "-m", "lakeshore.daemon", "--queue", "q"]
    worker = subprocess.Popen(command, cwd=tmp_path / "terminal", stderr=subprocess.DEVNULL)
    yield
    worker.terminate()
    worker.wait(30)


def test_a_training_loop_before_a_last_call_does_not_silently_run_in_the_kernel(notebook, tmp_path):
    """With no worker, the loop has not run: it is part of the job. At least the cell points to --cell."""
    *_, out = notebook(
        "def accuracy(weight):\n    return weight / 3",
        "%%lakeshore submit q\nweight = 0\nfor epoch in range(3):\n    weight += 1\n"
        "    open('trained', 'w').close()\naccuracy(weight)",
    )
    assert not (tmp_path / "project" / "trained").exists() or "--cell" in out, out


def test_a_study_that_the_job_fills_is_not_lost_without_a_word(notebook):
    """The notebook's object has the job's changes, or the cell says that it has not."""
    *_, out, after = notebook(
        WORKER,
        "class Study:\n    trials = 0\n    def optimize(self, n):\n        self.trials += n\nstudy = Study()",
        "%%lakeshore submit q --wait\nstudy.optimize(20)",
        "print(study.trials)",
    )
    assert "succeeded" in out, out
    assert after.strip() == "20" or "`study`" in out, out


def test_a_library_function_takes_an_estimator(notebook):
    """`cross_val_score(model, X, y)` as the last line is a job like any other."""
    pytest.importorskip("sklearn")
    *_, out = notebook(
        "from sklearn.dummy import DummyClassifier\nfrom sklearn.model_selection import cross_val_score\n"
        "X, y = [[0], [1]] * 4, [0, 1] * 4",
        "%%lakeshore submit q\nscores = cross_val_score(DummyClassifier(), X, y, cv=2)",
    )
    assert "PackError" not in out and "queued" in out, out


def test_a_job_reads_a_file_beside_its_notebook(notebook, worker_in_a_terminal, tmp_path):
    """On the machine that submitted, a relative path means what it means in the notebook."""
    (tmp_path / "project" / "data.csv").write_text("forty-two")
    (out,) = notebook("%%lakeshore submit q --wait\nopen('data.csv').read()")
    assert "forty-two" in out, out


def test_result_of_in_a_whole_cell_gives_the_result_or_says_what_to_do(notebook):
    """`loss, acc = result_of(job)` works, or the cell names the way, as it does for `f(result_of(job))`."""
    *_, out = notebook(
        WORKER + "\nfrom lakeshore import result_of\ndef train():\n    return 0.25, 0.75",
        "%%lakeshore submit q --wait\njob = train()",
        "%%lakeshore submit q --wait\nloss, acc = result_of(job)\nprint('sum', loss + acc)",
    )
    assert "sum 1.0" in out or "cannot unpack" not in out, out


def test_a_loop_over_epochs_is_not_advised_to_become_a_sweep(notebook):
    """Advice keeps the meaning of the cell: this list would measure an untrained model three times."""
    *_, out = notebook(
        "model = {'weight': 0}\ndef accuracy(model):\n    return model['weight'] / 3",
        "%%lakeshore submit q\nfor epoch in range(3):\n    model['weight'] += 1\n    print(accuracy(model))",
    )
    assert "[accuracy(model) for epoch in range(3)]" not in out, out


def test_the_size_that_an_error_proposes_is_enough(notebook):
    """Who copies the proposed --max-size does not get the same error again."""
    *_, out = notebook("data = bytes(61 * 2**20)", "%%lakeshore submit q --max-size 10M\nprint(len(data))")
    assert int(re.findall(r"with --max-size (\d+)M", out)[0]) > 61, out


def test_a_sweep_stores_the_data_of_its_function_once(notebook, tmp_path):
    *_, count = notebook(
        "import os\ndata = os.urandom(12_000_000)\ndef fit(alpha):\n    return alpha * len(data)",
        "%%lakeshore submit q --quiet\nsweep = [fit(alpha) for alpha in range(20)]",
        "print(len(sweep))",
    )
    assert count.strip() == "20"
    assert (
        12_000_000 < sum(file.stat().st_size for file in tmp_path.rglob("*") if file.is_file()) < 16_000_000
    )


def test_a_series_keeps_its_rows(notebook):
    """The result of a groupby is shown with a line for each group, as in a cell."""
    pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    *_, out = notebook(
        WORKER + "\nimport pandas as pd\ndf = pd.DataFrame({'g': [0, 1, 2], 'v': [111, 222, 333]})",
        "%%lakeshore submit q --wait\ndf.groupby('g').v.sum()",
    )
    assert "222" in out, out
    assert not any("111" in line and "222" in line for line in out.splitlines()), out


def test_a_sweep_shows_all_numbers_of_a_returned_tuple(notebook):
    """After `return loss, perplexity, accuracy` the table has all three, not 16 digits of two of them."""
    *_, out = notebook(
        WORKER + "\ndef train(lr):\n    return lr / 3, 100 / 7 + lr, 1 - lr / 3",
        "%%lakeshore submit q --wait\nsweep = [train(lr) for lr in (0.1, 0.2)]",
    )
    assert re.search(r"14\.[345]", out), out


def test_a_fitted_model_is_shown_without_a_call_to_rerun_the_cell(notebook):
    """The panel does not show the text that scikit-learn hides by its style sheet."""
    pytest.importorskip("sklearn")
    *_, out = notebook(
        WORKER + "\nfrom sklearn.dummy import DummyClassifier",
        "%%lakeshore submit q --wait\nDummyClassifier().fit([[0], [1]], [0, 1])",
    )
    assert "succeeded" in out and "DummyClassifier()" in out, out
    assert "please rerun this cell" not in out, out


@pytest.mark.parametrize(
    ("value", "text"),
    [("Markdown('**sum' + 'mary**')", "summary"), ("Fit((n for n in [1]), 'ke' + 'pt')", "kept")],
    ids=["rich", "partly stored"],
)
def test_a_displayed_result_is_not_repeated(notebook, value, text):
    *_, out = notebook(
        WORKER + "\nfrom IPython.display import Markdown\nfrom dataclasses import dataclass\n"
        "@dataclass\nclass Fit:\n    rows: object\n    name: str",
        f"%%lakeshore submit q --wait\n{value}",
    )
    assert out.count(text) == 1 and "Markdown object" not in out, out


def test_a_result_is_shown_once(notebook):
    """The value of the last line is the result, and not also a line of the log."""
    *_, out = notebook(
        WORKER + "\nclass Output:\n    def __repr__(self):\n        return 'TrainOutput' + '(step=24)'",
        "%%lakeshore submit q --wait\nOutput()",
    )
    assert out.count("TrainOutput(step=24)") == 1, out
