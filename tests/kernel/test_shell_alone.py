"""A shell as the only front end: it starts a notebook's kernel, shows its output, and undoes its code."""

import os
import pty
import signal

import nbformat
import pytest
from support.cells import GATE
from support.kernel_shell import STILL_RUNNING, finish, kernel, start, value_of
from support.waiting import wait_until

from lakeshore.cli import app
from lakeshore.kernel.client.records import all_records
from lakeshore.kernel.client.specs import Spec

SLOW_TO_SAVE = """
import os, time
class Slow:
    def __reduce__(self):
        open('saving', 'w').close()
        while not os.path.exists('saved'):
            time.sleep(0.05)
        return int, ()
slow, rows = Slow(), [1, 2, 3]
"""


@pytest.fixture
def path(notebook, folder):  # the teardown of `notebook` ends the kernels
    return folder / "train.ipynb"


def write(path, *codes, keep=slice(None), spec="python3", language="python"):
    """Keep some cells of a notebook, and add others."""
    document = nbformat.read(path, 4) if path.exists() else nbformat.v4.new_notebook()
    document.metadata.kernelspec = {"name": spec, "display_name": spec, "language": language}
    document.cells = [*document.cells[keep], *map(nbformat.v4.new_code_cell, codes)]
    nbformat.write(document, path)


def exported(path):
    """Return the result of each cell of the export."""
    document = nbformat.read(kernel("export", path, "--json").json["path"], 4)
    nbformat.validate(document)
    return ["".join(each.data["text/plain"] for each in cell.outputs) for cell in document.cells]


def test_two_shells_start_one_kernel_which_follows_the_notebook(path, notebook):
    write(path, "print(1 + 1)")
    commands = [start("run", path, "--cells", "all", *options) for options in ([], ["--kernel=lakeshore"])]
    assert [finish(each)[:2] for each in commands] == [(0, "2\n")] * 2

    write(path, "rows = [1, 2, 3]", "len(rows)", "rows.append(4)", "len(rows)")
    cells = kernel("run", path, "--cells", "2-", "--json").json["cells"]
    assert [cell["result"] for cell in cells] == [None, "3", None, "4"]
    write(path, keep=slice(1, None))
    assert kernel("run", path, "--cells", "1,2,2,3,3").stdout == "3\n3\n"
    assert value_of(path, "len(rows)") == "5"
    assert exported(path) == ["", "3", "", "4", "5"]
    assert notebook().ok("len(rows)") == "5"
    assert len(all_records()) == 1
    write(path, "1 / 0", "rows")
    assert "begin --cells at 6" in kernel("run", path, "--cells", "5-").stderr


@pytest.mark.parametrize(
    ("metadata", "arguments", "named"),
    [
        ({}, ["--cells=9"], "'9'"),
        ({}, ["-c1", "--wait=soon"], "soon"),
        ({}, ["-c1", "--kernel=gpubox"], "gpubox"),
        ({"spec": "lakeshore-gpubox"}, ["-c1"], "lakeshore-gpubox"),
        ({"spec": "ir", "language": "R"}, ["-c1"], "language is R"),
        (None, ["-c1"], "not a valid notebook"),
    ],
)
def test_a_wrong_command_starts_no_kernel(metadata, arguments, named, folder, home, capsys):
    path = folder / "train.ipynb"
    if metadata is None:
        path.write_text("<<<<<<< HEAD")
    else:
        write(path, "1", **metadata)
    assert app.run(["kernel", "run", str(path), *arguments]) == 2
    assert named in capsys.readouterr().err
    assert list(home.iterdir()) == []


@pytest.mark.long
def test_each_kernelspec_and_each_notebook_has_its_own_kernel(path):
    Spec("lakeshore-other").install()
    write(path, "x = 1", spec="lakeshore-other")
    kernel("run", path, "--cells", "all")
    (first,) = all_records()
    assert first.spec == "lakeshore-other"
    write(path, "y = 2", keep=slice(0))
    done = kernel("run", path, "-c", "'x' in dir()")
    assert (done.stdout, first.id in done.stderr) == ("False\n", True)
    assert value_of(first.id, "x") == "1"
    assert kernel("run", path, "--kernel", "other", "-c", "z = 'x' in dir(); z").stdout == "False\n"
    assert kernel("run", path, "--kernel", "lakeshore", "-c", "'z' in dir()").stdout == "False\n"
    assert kernel("run", first.id, "--kernel", "lakeshore", "-c", "1").code == 2


@pytest.mark.long
def test_a_notebook_without_ids_keeps_its_kernel(path, notebook):
    document = nbformat.v4.new_notebook(nbformat_minor=4)
    for position, code in enumerate(["x = 1", "x", "x += 1", "x"], 1):
        document.cells.append(nbformat.v4.new_code_cell(code))
        del document.cells[-1]["id"]
        nbformat.write(document, path)
        assert kernel("run", path, "--cells", position).code == 0
    assert exported(path) == ["", "1", "", "2"]
    assert notebook(saves=False).ok("x") == "2"


@pytest.mark.long
def test_a_shell_starts_a_kernel_on_a_host(far_notebook, folder):
    path = folder / "train.ipynb"
    write(path, "import socket", "socket.gethostname()")
    done = kernel("run", path, "--kernel", "lakeshore-gpubox", "--cells", "all")
    assert done[:2] == (0, "'gpubox'\n")
    assert far_notebook().ok("socket.gethostname()") == "'gpubox'"


def test_bars_and_styled_tables_are_shown(path, folder):
    pytest.importorskip("tqdm")
    pytest.importorskip("pandas")
    path.touch()
    code = f"""from tqdm.auto import tqdm
for _ in tqdm(range(2), desc='first'):
    for _ in tqdm(range(5), leave=False): pass
bar = tqdm(total=30, mininterval=0, miniters=1)
bar.update(10)
print('waiting', flush=True)
{GATE}
bar.update(10);"""
    command = start("run", path, "-c", code)
    assert command.stdout.readline().startswith(b"first: 100% 2/2 [")
    assert command.stdout.readline() == b"waiting\n"
    command.terminate()
    done = finish(command)
    assert done.stdout.startswith("33% 10/30 [")
    (folder / "go").touch()
    (line,) = kernel(*done.rest).stdout.splitlines()
    assert line.startswith("67% 20/30 [")

    table = "import pandas\npandas.DataFrame({'a': [0.5, 10]}).style.format('{:.0%}')"
    data = kernel("run", path, "-c", f"bar.update(10)\n{table}", "--json").json
    assert data["stdout"].startswith("30/30 [")
    assert data["result"].splitlines() == ["       a", "0    50%", "1  1000%"]
    stored = kernel("output", path).stdout
    assert "100% 30/30" in stored
    assert data["result"] in stored
    drawn = kernel(
        "run", path, "-c", "import rich.progress\nfor _ in rich.progress.track(range(3)): pass"
    ).stdout
    assert (drawn.count("%"), drawn.count("100%")) == (1, 1)


@pytest.mark.long
def test_a_bar_is_live_in_a_terminal(path, folder):
    write(
        path, f"import ipywidgets\nbar = ipywidgets.IntProgress(max=9)\ndisplay(bar)\nbar.value = 4\n{GATE}"
    )
    screen, terminal = pty.openpty()
    command = start("run", path, "--cells", "1", stdout=terminal)
    os.close(terminal)
    shown = b""
    while b"4/9" not in shown:
        shown += os.read(screen, 100)
    (folder / "go").touch()
    assert finish(command).code == 0
    os.close(screen)


def test_code_waits_for_a_slow_save_and_can_be_undone(path, folder):
    write(path, SLOW_TO_SAVE, "rows.clear()")
    command = start("run", path, "--cells", "all")
    wait_until((folder / "saving").exists)
    command.send_signal(signal.SIGINT)
    done = finish(command)
    assert done.code == 130
    assert kernel(*done.rest, "--wait", "3").code == STILL_RUNNING
    (folder / "saved").touch()
    assert kernel(*done.rest).code == 0
    value_of(path, "%lakeshore undo")
    assert value_of(path, "rows") == "[1, 2, 3]"


@pytest.mark.long
def test_code_that_waits_for_a_save_can_be_interrupted(path, folder):
    write(path, SLOW_TO_SAVE, "rows.clear()")
    for cells in ("all", "2"):  # the save starts for the cell, and then while the kernel is idle
        done = kernel("run", path, "--cells", cells, "--wait", "2")
        wait_until((folder / "saving").exists)
        assert kernel("interrupt", path, "--json").json["has_ended"]
        assert kernel(*done.rest).code == 1
    (folder / "saved").touch()
    assert value_of(path, "rows") == "[1, 2, 3]"


@pytest.mark.long
def test_without_a_history_cells_do_not_wait(path):
    write(path, "%env LAKESHORE_HISTORY_SIZE=0", SLOW_TO_SAVE, "len(rows)")
    done = kernel("run", path, "--cells", "all", "--json")
    assert done.json["result"] == "3", done.stdout


@pytest.mark.long
def test_a_million_records_come_back_after_a_mistake_and_a_typo(path):
    write(path, "rows.clear()", "len(rows")
    value_of(path, "rows = [{'id': i, 'tags': [str(i)]} for i in range(1_000_000)]")
    assert kernel("run", path, "--cells", "all").code == 1
    value_of(path, "%lakeshore undo")
    value_of(path, "%lakeshore undo")
    assert value_of(path, "len(rows)") == "1000000"
