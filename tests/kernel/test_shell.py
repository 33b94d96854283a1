"""``lakeshore kernel run`` and ``lakeshore kernel interrupt``, on open and closed notebooks."""

import base64
import contextlib
import os
import signal
from pathlib import Path

import nbformat
import pytest
from support.cells import GATE
from support.kernel_shell import STILL_RUNNING, finish, kernel, start, value_of
from support.processes import processes_of
from support.waiting import disappearing, wait_until

from lakeshore.cli import app
from lakeshore.kernel.client.records import KernelRecord, all_records
from lakeshore.kernel.shell import choosing, sources

RICH = r"""
import asyncio, sys
from IPython.display import SVG, Image, Markdown, clear_output, display
print('größe 数')
print('warning', file=sys.stderr)
for percent in (10, 50, 100):
    print(f'\r{percent}%', end='', flush=True)
print()
clear_output()
!echo program
await asyncio.sleep(0)
display(Markdown('**bold**'), Image(b'\x89PNG\r\n\x1a\n.'), SVG('<svg xmlns="http://www.w3.org/2000/svg"/>'))
shown = display('first', display_id=True)
shown.update('second')
shown.update('last')
x + 1
"""


def gate(name):
    return f"import os, time\nwhile not os.path.exists({name!r}): time.sleep(0.05)\n"


def add_cells(nb, *codes):
    """Save cells that have not run, and return the choice of them."""
    first = len(nb.document.cells) + 1
    nb.document.cells += [nbformat.v4.new_markdown_cell("# Title"), *map(nbformat.v4.new_code_cell, codes)]
    nb.save()
    return f"{first}-"


@pytest.mark.quick
def test_code_runs_beside_an_open_notebook_which_is_told(notebook, folder):
    nb = notebook()
    nb.ok("x = [1]")
    before = nb.path.read_bytes()
    assert kernel("run", "train.ipynb", "-c", "x.append(2); x", cwd=folder) == (0, "[1, 2]\n", "")
    assert nb.path.read_bytes() == before
    seen = nb.run("x")
    assert (seen.value, seen.count) == ("[1, 2]", 3)
    assert "a shell has run" in seen.text
    assert "[2] `x.append(2); x` finished" in seen.text
    assert nb.run("pass").text == ""


def test_output_errors_and_sources(notebook, folder, tmp_path):
    nb = notebook("my train.ipynb")
    nb.ok("x = 41")
    figures = tmp_path / "figures"
    done = kernel("run", nb.path, "--figures", figures, stdin=RICH.encode())
    png, svg = sorted(figures.iterdir(), key=lambda path: path.suffix)
    lines = ["größe 数", "100%", "program", "**bold**", str(png), str(svg), "'first'", "42", "'last'"]
    assert (done.code, done.stdout.splitlines(), done.stderr) == (0, lines, "warning\n")
    assert png.read_bytes() == base64.b64decode("iVBORw0KGgou")

    (tmp_path / "link.ipynb").symlink_to(nb.path)
    (tmp_path / "a script.py").write_text(RICH, "utf-8-sig", newline="\r\n")
    data = kernel("run", "link.ipynb", "a script.py", "--figures=figures", "--json", cwd=tmp_path).json
    assert (data["status"], data["result"], data["stderr"]) == ("ok", "42", "warning\n")
    assert set(map(Path, data["figures"])) == set(figures.iterdir()) - {png, svg} != set()

    done = kernel("run", nb.path, "-c", "print('before', end=''); 1 / 0")
    assert (done.code, done.stdout) == (1, "before")
    assert "ZeroDivisionError" in done.stderr
    assert "\x1b" not in done.stderr
    assert "Docstring" in kernel("run", nb.path, "-c", "len?").stdout
    done = kernel("run", nb.path, "-c", "input()", "--json")
    assert (done.code, done.json["error"]["name"]) == (1, "StdinNotImplementedError")

    done = kernel("run", nb.path, "-c", "for n in range(200_000): print(n)")
    assert done.stdout.split() == list(map(str, range(200_000)))
    reader, writer = os.pipe()
    os.close(reader)
    done = kernel("run", nb.path, "-c", f"print(1, flush=True)\n{gate('go')}", stdout=writer)
    os.close(writer)
    assert (done.code, done.rest[0]) == (STILL_RUNNING, "run")


@pytest.mark.long
def test_a_closed_notebook_keeps_its_kernel_and_its_missed_output(notebook, folder):
    nb = notebook()
    nb.ok("x = [1]")
    nb.send(f"{GATE}\nprint('missed')")
    wait_until((folder / "started").exists)
    nb.close()
    commands = [start("run", nb.path, "-c", f"x.append({n}); print({n})") for n in (2, 3)]
    for command in commands:
        assert b"queued" in command.stderr.readline()
    (folder / "go").touch()
    assert [finish(each)[:2] for each in commands] == [(0, "2\n"), (0, "3\n")]

    # The notebook opens while the relay of the shell has the kernel, and the command carries on.
    command = start("run", nb.path, "-c", f"print('a', flush=True)\n{gate('end')}print('b')")
    assert command.stdout.readline() == b"a\n"
    nb = notebook()
    (folder / "end").touch()
    assert finish(command)[:2] == (0, "b\n")
    nb.reload()
    assert "missed\n" in [each.get("text") for each in nb.recall()[1]]
    nb.reload()
    seen = nb.run("sorted(x)")
    assert seen.value == "[1, 2, 3]"
    assert "reattached" in seen.text
    assert len(all_records()) == 1


@pytest.mark.long
def test_a_stopped_kernel_is_restored_and_a_run_can_be_undone(notebook, home):
    nb = notebook()
    assert value_of(nb.path, "x = [1]; x") == "[1]"  # the notebook itself has run nothing
    nb.close(now=False)
    wait_until(lambda: not nb.survey().is_running)
    assert kernel("interrupt", nb.path, "--json").json["interrupted"] is None
    assert not nb.survey().is_running
    value_of(nb.path, "x.append(2)")
    nb.wait_until_saved()
    value_of(nb.path, "x.clear()")
    nb.wait_until_saved()
    assert "x.clear()" in kernel("run", nb.path, "-c", "%lakeshore kernel history").stdout
    value_of(nb.path, "%lakeshore undo")
    assert value_of(nb.path, "x") == "[1, 2]"
    with disappearing(lambda: [each for each in processes_of(home) if "shell" in each.cmdline()]):
        assert kernel("remove", nb.path).code == 0
    assert list((home / "kernels").iterdir()) == []


@pytest.mark.long
def test_the_rest_of_a_run_is_not_lost(notebook, folder):
    nb = notebook()
    nb.ok("x = 1")
    code = f"print('a', flush=True)\n{gate('b')}print('b', flush=True)\n{gate('c')}print('c'); 1 / 0"
    command = start("run", nb.path, "-c", code)
    assert command.stdout.readline() == b"a\n"
    command.send_signal(signal.SIGINT)
    done = finish(command)
    assert (done.code, done.stdout) == (130, "")
    (folder / "b").touch()
    wait_until(lambda: "a\nb\n" in kernel("output", nb.path).stdout)
    done = kernel(*done.rest, "--wait", "0")
    assert done[:2] == (STILL_RUNNING, "b\n")
    (folder / "c").touch()
    nb.ok("pass")
    nb.restart()
    nb.close(now=False)
    rest = kernel(*done.rest)
    assert rest[:2] == (1, "c\n")
    assert "ZeroDivisionError" in rest.stderr


@pytest.mark.long
def test_errors_abort_only_the_cells_of_their_own_sender(notebook, folder):
    nb = notebook()
    nb.ok("ran = []")
    cells = add_cells(nb, "ran.append('shell')", "1 / 0", "ran.append('never')")
    failing = nb.send(f"{GATE}\n1 / 0")
    wait_until((folder / "started").exists)
    done = kernel("run", nb.path, "--cells", f"{cells}{len(nb.document.cells) - 1}", "--wait", "0", "--json")
    assert (done.code, done.json["status"]) == (STILL_RUNNING, "running")
    aborted = nb.send("ran.append('aborted')")
    wait_until(lambda: nb.survey().n_cells == 5)
    (folder / "go").touch()
    assert [nb.wait(each).status for each in (failing, aborted)] == ["error", "aborted"]
    rest = kernel(*done.json["resume"].split()[2:])
    assert [each["status"] for each in rest.json["cells"]] == ["ok", "error", "aborted"]

    command = start("run", nb.path, "--cells", add_cells(nb, gate("never"), "ran.append('never')"))
    assert command.stderr.readline().startswith("── [".encode())
    queued = nb.send("ran")
    wait_until(lambda: nb.survey().n_cells == 3)
    assert "interrupted the cell `import os, time`" in kernel("interrupt", nb.path).stdout
    assert nb.wait(queued).value == "['shell']"
    assert finish(command).code == 1


def test_run_all_outlives_its_command_and_a_death_repeats_nothing(notebook, folder):
    nb = notebook()
    nb.ok("x = 1")
    dying = "open('log', 'a').write('.'); os._exit(1)"
    cells = add_cells(nb, GATE, "open('log', 'a').write('next')", dying, "open('log', 'a').write('never')")
    nb.close()
    command = start("run", nb.path, "--cells", cells)
    wait_until((folder / "started").exists)
    command.kill()
    finish(command)
    (folder / "go").touch()
    wait_until(lambda: "KernelDied" in kernel("output", nb.path).stdout)
    assert value_of(nb.path, "x") == "1"
    assert (folder / "log").read_text() == "next."


@pytest.mark.variants("command0")
@pytest.mark.parametrize("command", [["run", "--resume", "9b1d77c2-0-1"], ["interrupt"]])
def test_a_notebook_that_is_missing_or_has_no_kernel_gets_one_sentence(command, folder, home, capsys):
    path = folder / "train.ipynb"
    assert app.run(["kernel", *command, str(path)]) == 2
    assert capsys.readouterr().err.startswith("lakeshore: there is no notebook")
    nbformat.write(nbformat.v4.new_notebook(), path)
    assert app.run(["kernel", *command, str(path)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "has no durable kernel" in line
    assert list(home.iterdir()) == []


@pytest.mark.long
def test_a_notebook_gets_the_kernel_that_opening_it_would(folder):
    path = folder / "train.ipynb"
    cell = nbformat.v4.new_code_cell("x = 1")
    document = nbformat.v4.new_notebook(cells=[cell])
    document.metadata.kernelspec = {"name": "lakeshore-gpubox", "display_name": ""}
    nbformat.write(document, path)

    def add(spec, cell_id):
        record = KernelRecord(spec, None, notebook=str(path.resolve()), cell_ids=[cell_id], sources=["other"])
        record.lock().close()
        record.save()
        return record

    earlier = add("lakeshore", "of-another-notebook")
    with pytest.raises(ValueError, match=earlier.id):
        choosing.kernel_of(str(path))
    assert choosing.kernel_of(earlier.id) == earlier
    local, far = add("lakeshore", cell.id), add("lakeshore-gpubox", cell.id)
    assert choosing.kernel_of(str(path)) == far
    with local.lock():
        assert choosing.kernel_of(str(path)) == local


@pytest.mark.parametrize(
    ("choice", "codes"), [("3,1", "ca"), ("2-4", "cd"), ("3-", "cd"), ("all", "acd"), ("0", ""), ("4-9", "")]
)
def test_cells_are_chosen_by_their_positions(choice, codes, tmp_path):
    cells = list(map(nbformat.v4.new_code_cell, "acd"))
    cells.insert(1, nbformat.v4.new_markdown_cell("b"))
    path = tmp_path / "train.ipynb"
    nbformat.write(nbformat.v4.new_notebook(cells=cells), path)
    with contextlib.nullcontext() if codes else pytest.raises(ValueError, match=choice):
        assert "".join(cell.code for cell in sources.cells_in(str(path), choice)) == codes


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "latin-1"])
def test_a_script_is_decoded(encoding, tmp_path):
    code = "# coding: latin-1\n'é'\n" if encoding == "latin-1" else "'é'\n"
    (tmp_path / "script.py").write_text(code, encoding, newline="\r\n")
    assert sources.code_in(str(tmp_path / "script.py")) == code


@pytest.mark.long
def test_run_all_continues_on_a_host_while_the_link_is_down(far_notebook, far_folder, folder, lab):
    nb = far_notebook()
    nb.ok("import socket")
    (folder / "data.txt").write_text("sent")
    last = "open('result.txt', 'w').write(open('data.txt').read()); print(socket.gethostname())"
    cells = add_cells(nb, f"print('a', flush=True)\n{GATE}\nprint('b')", last)
    nb.close()
    command = start("run", nb.path, "--cells", cells)
    assert command.stdout.readline() == b"a\n"
    wait_until(lambda: nb.survey().n_cells == 2)
    with lab.offline():
        (far_folder / "go").touch()
        wait_until((far_folder / "result.txt").exists)
    assert finish(command)[:2] == (0, "b\ngpubox\n")
    assert (folder / "result.txt").read_text() == "sent"
    assert far_notebook().ok("socket.gethostname()") == "'gpubox'"


@pytest.mark.long
def test_a_script_may_exit_and_gets_no_panels_of_other_cells(notebook, folder):
    nb = notebook()
    nb.ok("x = 1\n%load_ext lakeshore\n%lakeshore worker start q")
    for code, status in [("exit()", 0), ("exit(3)", 1), ("import sys; sys.exit(0)", 0)]:
        done = kernel("run", nb.path, "-c", f"x += 1; {code}; x = None", "--json")
        assert (done.code, done.json["error"] is not None) == (status, bool(status))
    nb.ok(f"%%lakeshore submit q --text --retries 0\n{gate('fail')}1 / 0")
    wait = "import lakeshore, time\nwhile lakeshore.SyncQueue('q').count('failed') < 1: time.sleep(0.05)"
    done = kernel("run", nb.path, "-c", f"open('fail', 'w').close()\n{wait}\ntime.sleep(1.5); x")
    assert done[:2] == (0, "4\n")
