"""Check that the saved tutorials are readable: run in order, with clean outputs and a link to the next one.

`pytest --nbval` (in `tasks.py test`) separately compares their outputs with a new run.
"""

import json
import re
from pathlib import Path

import nbformat
import pytest

FOLDER = Path(__file__).parents[2] / "notebooks"
NOTEBOOKS = sorted(FOLDER.glob("*.ipynb"))
GUIDE = [
    "00_start",
    "01_training_stream",
    "02_one_kernel",
    "03_failures",
    "04_reattach",
    "05_fan_out",
    "06_files",
    "07_control_plane",
    "08_async",
    "09_topics",
    "10_notebook_as_a_job",
    "11_grid_search",
    "12_run_any_cell",
    "13_daily_loop",
    "14_durable_kernel",
    "15_ranks",
    "16_project",
    "17_open_job",
]
_THIS_MACHINE = re.compile(r"/(?:tmp|home|root|Users|private|var/folders|workspace)/\w|\blsk_\w")
_LINK = re.compile(r"\]\(([^)#:]+)\)")
IMAGE_BYTES, PANEL_BYTES = 60_000, 48_000


def cells(path):
    return json.loads(path.read_text("utf-8"))["cells"]


def source(cell):
    return "".join(cell["source"])


def outputs(path):
    return [out for cell in cells(path) if cell["cell_type"] == "code" for out in cell["outputs"]]


def texts(path):
    """Return the text of all outputs, without images."""
    return [
        "".join(text)
        for out in outputs(path)
        for text in (
            out.get("text", ""),
            *(data for mime, data in out.get("data", {}).items() if mime.startswith("text/")),
        )
    ]


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
class TestNotebook:
    def test_is_of_a_format_that_viewers_take(self, path):
        notebook = nbformat.read(path, as_version=nbformat.NO_CONVERT)
        nbformat.validate(notebook)
        assert (notebook.nbformat, notebook.nbformat_minor) == (4, 5)
        assert len({cell.id for cell in notebook.cells}) == len(notebook.cells)
        assert set(notebook.metadata) == {"kernelspec", "language_info"}

    def test_opens_with_a_title_and_explains_each_step(self, path):
        kinds = [cell["cell_type"] for cell in cells(path)]
        assert source(cells(path)[0]).startswith("# ")
        assert kinds.count("markdown") >= kinds.count("code") // 2

    def test_ran_in_order_without_errors(self, path):
        code = [cell for cell in cells(path) if cell["cell_type"] == "code"]
        assert [cell["execution_count"] for cell in code] == list(range(1, len(code) + 1))
        assert not [out for out in outputs(path) if out["output_type"] == "error"]
        warnings = [out for out in outputs(path) if out.get("name") == "stderr"]
        assert len(warnings) == (path.stem == "14_durable_kernel")  # it shows the report of a crash

    def test_keeps_its_outputs_as_html_or_text(self, path):
        assert outputs(path)
        for out in outputs(path):
            assert out["output_type"] == "stream" or "text/plain" in out["data"]

    def test_keeps_each_panel_as_a_final_record(self, path):
        panels = [out["data"] for out in outputs(path) if "lakeshore-panel" in str(out.get("data"))]
        for data in panels:
            assert "application/vnd.jupyter.widget-view+json" not in data
            assert re.search("lk-record|lakeshore-run", "".join(data["text/html"]))
            assert re.search(r"\b(?:succeeded|failed|cancelled)\b", "".join(data["text/plain"]))
            assert len("".join(data["text/html"])) < PANEL_BYTES

    def test_names_no_machine(self, path):
        assert [match[0] for text in texts(path) for match in _THIS_MACHINE.finditer(text)] == []

    def test_checks_itself(self, path):
        assert any("assert " in source(cell) for cell in cells(path) if cell["cell_type"] == "code")

    def test_stays_small(self, path):
        assert path.stat().st_size < 300_000
        images = [
            data
            for out in outputs(path)
            for mime, data in out.get("data", {}).items()
            if mime.startswith("image/")
        ]
        assert max(map(len, images), default=0) < IMAGE_BYTES

    def test_leads_on_to_the_next(self, path):
        links = [link for cell in cells(path) for link in _LINK.findall(source(cell))]
        assert [link for link in links if not (FOLDER / link).exists()] == []
        following = GUIDE[GUIDE.index(path.stem) + 1 :]
        if following:
            assert re.search(rf"Next: \[.+\]\({following[0]}\.ipynb\)", source(cells(path)[-1]))


def test_the_first_tutorial_starts_with_the_example_of_the_readme():
    readme = (FOLDER.parent / "README.md").read_text("utf-8")
    blocks = re.findall(r"```ipython\n(.*?)(?:  # → [^\n]*)?\n```", readme, re.DOTALL)
    code = [source(cell) for cell in cells(FOLDER / "00_start.ipynb") if cell["cell_type"] == "code"]
    assert code[:3] == blocks[:3]
    assert "display(q.stream(inv))" in code[2]


def test_the_index_links_to_every_page_of_its_sidebar():
    """GitHub shows the directives of Sphinx as plain text."""
    links, _, sidebar = (FOLDER.parent / "docs/index.md").read_text("utf-8").partition("```{toctree}")
    pages = re.findall(r"^(?:guide/)?[\w-]+$", sidebar, re.MULTILINE)
    assert "tutorials" in pages
    assert re.findall(r"^- \[.*\]\(([\w/-]+)\.md\)", links, re.MULTILINE) == pages


def test_the_guide_lists_them_in_order():
    assert [path.stem for path in NOTEBOOKS] == GUIDE
    for page in ("index.md", "tutorials.md"):
        text = (FOLDER.parent / "docs" / page).read_text("utf-8")
        assert re.findall(r"notebooks/(\d\d_\w+)", text) == GUIDE
