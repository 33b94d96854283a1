"""A cell that prints numbers gets a plot, or a hint that says why it has none."""

from support.projects import project


def last_status(kernel, cell):
    pages = [each["content"].get("data", {}).get("text/html", "") for each in kernel.run(cell).messages]
    return [page for page in pages if "lakeshore-run" in page][-1]


def test_a_cell_without_a_plot_says_why(tmp_path):
    cell = "%%lakeshore run\nfor epoch in range(1, 5):\n    print({})"
    with project(tmp_path) as start:
        kernel = start()
        unnamed = last_status(kernel, cell.format("1 / epoch"))
        counted = last_status(kernel, cell.format("epoch, 1 / epoch"))
    assert "<code>run.log</code>" in unnamed
    assert "<img" not in unnamed
    assert "run.log" not in counted
    assert "<img" in counted
