"""A tool shares a notebook's kernel, and a program that starts its own kernel gets an empty one."""

import os
import subprocess
import sys

import nbformat
import pytest
from support.kernel import SECONDS, Kernel
from support.long_form import LONG
from support.notebook import restore_command
from support.processes import processes_of
from support.waiting import disappearing, wait_until

from lakeshore.kernel.client.records import all_records

PROGRAMS = {
    "nbclient": '-c "from nbclient.cli import main; main()" report.ipynb',
    "nbconvert": "-m nbconvert --execute --to notebook report.ipynb",
    "nbconvert.exporters": '-c "import nbconvert as n; n.NotebookExporter(preprocessors='
    "[n.preprocessors.ExecutePreprocessor()]).from_filename('report.ipynb')\"",
    "nbval": "-m pytest -p no:cacheprovider --nbval-lax report.ipynb",
    "papermill": "-m papermill report.ipynb output.ipynb",
}


def from_tool(nb, code, **options):
    """Run code as jupyter-kernel-client does, without a cell's id or stdin."""
    return nb.wait(Kernel.send(nb, code, **{"stop_on_error": True, **options}))


def shut_down(nb, home):
    with disappearing(lambda: processes_of(home), SECONDS):
        nb.close(now=False)


def write_report(folder, program):
    """Write a notebook that needs an empty kernel, and return the command that runs it."""
    pytest.importorskip(program)
    cell = nbformat.v4.new_code_cell("assert 'model' not in dir()\nmodel = 'of the program'")
    kernelspec = {"name": "lakeshore", "display_name": "lakeshore", "language": "python"}
    document = nbformat.v4.new_notebook(cells=[cell], metadata={"kernelspec": kernelspec})
    nbformat.write(document, folder / "report.ipynb")
    return f"{sys.executable} {PROGRAMS[program]}"


@pytest.mark.long
def test_a_tool_that_sends_the_first_request_shares_the_durable_kernel(notebook, folder, home):
    cell = nbformat.v4.new_code_cell("never_run = True")
    nbformat.write(nbformat.v4.new_notebook(cells=[cell]), folder / "train.ipynb")
    nb = notebook()
    from_tool(nb, "rows = [1, 2]")
    shut_down(nb, home)

    nb = notebook()
    assert from_tool(nb, "print(rows)", store_history=False).stdout == "[1, 2]\n"
    from_tool(nb, "rows.append(3)")
    nb.ok("model = sum(rows)")
    shut_down(nb, home)

    (folder / "train.ipynb").unlink()  # a new notebook with the same name is only offered that kernel
    nb = notebook()
    from_tool(nb, "print('hello')")
    assert nb.ok(restore_command(nb.run("pass").text), "rows, model") == "([1, 2, 3], 6)"


@pytest.mark.variants("nbclient")
@pytest.mark.parametrize("program", PROGRAMS if LONG else ["nbclient", "nbconvert.exporters"])
def test_a_program_starts_empty_and_leaves_nothing(notebook, folder, home, program):
    command = write_report(folder, program)
    earlier = notebook()
    earlier.ok("model = 1")
    shut_down(earlier, home)
    before = {path: path.stat().st_mtime_ns for path in (home / "kernels").iterdir()}
    inherited = {**os.environ, "JPY_SESSION_NAME": str(earlier.path)}
    subprocess.run(command, shell=True, cwd=folder, env=inherited, check=True, timeout=SECONDS)
    wait_until(lambda: not processes_of(home), timeout=SECONDS)
    assert {path: path.stat().st_mtime_ns for path in before} == before
    assert len([record for record in all_records() if record.notebook]) == 1
    if program in ("nbclient", "papermill"):  # the others kill the relay, and the next one deletes its record
        assert set((home / "kernels").iterdir()) == before.keys()


@pytest.mark.long
@pytest.mark.parametrize("kernel", ["lakeshore", "python3"])
def test_a_program_that_a_cell_or_a_job_starts_keeps_no_kernel(notebook, folder, kernel):
    in_child = (
        f"import subprocess\nsubprocess.run({write_report(folder, 'nbclient')!r}, shell=True, check=True)"
    )
    in_process = "import nbclient, nbformat\nnbclient.execute(nbformat.read('report.ipynb', 4));"
    nb = notebook(kernel=kernel)
    nb.ok("%load_ext lakeshore\nmodel = 1")
    before = [record.id for record in all_records()]
    nb.ok(in_child, in_process, f"%%lakeshore run\n{in_child}")
    assert [record.id for record in all_records()] == before
    assert nb.ok("model") == "1"
