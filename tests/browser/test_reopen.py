"""A reopened page looks like one that was never closed, and the extension overwrites nothing newer."""

import contextlib
import json
import re

import nbformat
import pytest
from playwright.sync_api import expect
from support.lab_machine import SYSTEM_PYTHON
from support.long_form import LONG
from support.stored_texts import assert_not_stored
from support.waiting import wait_until

from lakeshore.kernel.client.specs import Spec
from tests.browser.reopening import PANEL, Jupyter, comparable, gate
from tests.kernel.conftest import lab_machine  # noqa: F401

pytestmark = [pytest.mark.browser, pytest.mark.slow, pytest.mark.timeout(600)]

IMPORTS = "import os, time\n"
CELLS = (
    (
        f"{IMPORTS}import ipywidgets as w\nfrom IPython.display import SVG, clear_output\n"
        "best = display('no score yet', display_id=True)\nlog = w.Output()\nw.VBox([w.Button(), log])"
    ),
    (
        "bar = w.IntProgress(max=3)\ndisplay(bar)\nfor epoch in (1, 2, 3):\n"
        "    bar.value, bar.description = epoch, f'{epoch} of 3'\n    with log: print('logged', epoch)\n"
        "    print('epoch', epoch, flush=True)\n    open(f'reached{epoch}', 'w').close()\n"
        "    while epoch < 3 and not os.path.exists(f'go{epoch}'): time.sleep(0.05)"
    ),
    (
        "print('cleared')\nclear_output(wait=True)\nbest.update('accuracy 0.97')\n"
        'display(SVG(\'<svg xmlns="http://www.w3.org/2000/svg" height="20"><circle r="9"/></svg>\'))\n'
        "for n in range(3): print(f'\\r{n} é', end='', flush=True)\n6 * 7"
    ),
    "1 / 0",
    "print('aborted')",
)


@pytest.fixture(scope="module")
def shared_jupyter(browser, tmp_path_factory):
    with contextlib.closing(Jupyter(browser, *map(tmp_path_factory.mktemp, ("root", "home")))) as jupyter:
        yield jupyter


@pytest.fixture
def jupyter(shared_jupyter):
    yield shared_jupyter
    shared_jupyter.close_tabs()
    shared_jupyter.shut_down_kernels()


def at_the_end(tab, *, is_modified=False):
    expect(tab.output(3)).to_contain_text("ZeroDivisionError")
    expect(tab.prompts).to_have_text(["[1]:", "[2]:", "[3]:", "[4]:", "[ ]:"])
    expect(tab.output(1).locator(".widget-label")).to_have_text("3 of 3")
    expect(tab.output(0).locator(".widget-output")).to_have_text("logged 1 logged 2 logged 3")
    assert tab.is_modified() == is_modified
    return comparable(tab.save())


@pytest.fixture(scope="module")
def uninterrupted(shared_jupyter):
    path = shared_jupyter.write("uninterrupted", *CELLS)
    path.with_name("go1").touch()
    path.with_name("go2").touch()
    tab = shared_jupyter.open(path)
    tab.run_all()
    return at_the_end(tab, is_modified=True)


def run_all_and_save(jupyter, path):
    tab = jupyter.open(path)
    tab.run_all()
    expect(tab.output(1)).to_contain_text("epoch 1")
    tab.save()
    return tab


def train_one_epoch(folder):
    (folder / "go1").touch()
    wait_until((folder / "reached2").exists)


def watch_the_rest(tab, folder):
    expect(tab.output(1)).to_contain_text("epoch 2")
    expect(tab.output(1).locator(".widget-label")).to_have_text("2 of 3")
    expect(tab.prompts).to_have_text(["[1]:", *["[*]:"] * 4])
    tab.page.wait_for_function(f"{PANEL}.sessionContext.session.kernel.status === 'busy'")
    (folder / "go2").touch()
    return at_the_end(tab)


# Other tests of this file reload a page, open a second one, and kill Jupyter during a run.
WAYS = ["close", "quit", *(["reload", "second-tab", "kill"] if LONG else [])]


@pytest.mark.variants("close")
@pytest.mark.parametrize("way", WAYS)
def test_a_page_that_returns_during_the_run(jupyter, uninterrupted, way):
    path = jupyter.write(way, *CELLS)
    tab = run_all_and_save(jupyter, path)
    if way in ("close", "kill", "quit"):
        tab.page.close()
    if way in ("kill", "quit"):
        getattr(jupyter, way)()
        jupyter.start()
    train_one_epoch(path.parent)
    tab = tab.reload() if way == "reload" else jupyter.open(path, "notebook" if way == "close" else "lab")
    expect(tab.item).to_contain_text(re.compile("this machine · variables .*saved.* · keep awake"))
    assert watch_the_rest(tab, path.parent) == uninterrupted
    expect(tab.cell("epoch").locator(".jp-OutputArea-output")).to_have_text(["3"])


@pytest.mark.long
def test_a_page_that_returns_after_the_run_does_not_start_the_kernel(jupyter, uninterrupted):
    path = jupyter.write("after", *CELLS)
    run_all_and_save(jupyter, path).page.close()
    jupyter.quit()
    train_one_epoch(path.parent)
    path.with_name("go2").touch()
    wait_until(lambda: not jupyter.processes(), timeout=120)
    jupyter.start()
    tab = jupyter.open(path)
    tab.notification("is newer than the file").get_by_text("Save").click()
    wait_until(lambda: "ZeroDivisionError" in path.read_text())
    assert at_the_end(tab) == uninterrupted
    expect(tab.output(0).get_by_role("button")).to_be_disabled()
    tab.notification("cell [4] has failed with ZeroDivisionError").get_by_text("Go to the cell").click()
    assert tab.page.evaluate(f"{PANEL}.content.activeCellIndex") == 3

    tab.on_cell(2, "notebook:clear-cell-output")
    cleared = comparable(tab.save())
    tab.reload()
    expect(tab.output(1).locator(".widget-label")).to_have_text("3 of 3")
    assert not tab.is_modified()
    assert comparable(tab.save()) == cleared != uninterrupted
    assert len(jupyter.processes()) == 1  # the relay


@pytest.mark.long
def test_a_page_that_returns_over_ssh(browser, uninterrupted, lab_machine, tmp_path, home, monkeypatch):  # noqa: F811
    monkeypatch.setenv("LAKESHORE_SSH", lab_machine.ssh)
    monkeypatch.setenv("JUPYTER_DATA_DIR", str(tmp_path / "jupyter"))
    Spec("lakeshore-gpubox", "gpubox", python=SYSTEM_PYTHON).install()
    with contextlib.closing(Jupyter(browser, tmp_path, home)) as jupyter:
        path = jupyter.write("project", *CELLS, kernel="lakeshore-gpubox")
        far_folder = lab_machine.agent.joinpath("work", "notebooks", *path.parent.parts[1:])
        tab = run_all_and_save(jupyter, path)
        expect(tab.item).to_contain_text(re.compile("gpubox · .* · safe to close"))
        tab.page.close()
        jupyter.kill()
        train_one_epoch(far_folder)
        jupyter.start()
        tab = jupyter.tab()
        with lab_machine.offline():
            tab.open("project/train.ipynb", kernel=False)
            expect(tab.item).to_contain_text("gpubox · not connected")
        assert watch_the_rest(tab, far_folder) == uninterrupted


def answer(tab, prompt, text):
    field = tab.page.locator(".jp-Stdin", has_text=prompt).locator("input")
    field.fill(text)
    field.press("Enter")


@pytest.mark.long
def test_unsaved_cells_and_their_prompts_return_on_request(jupyter):
    path = jupyter.write("unsaved", "print('accuracy 0.51')")
    tab = jupyter.open(path)
    tab.run(0)
    tab.save()
    tab.edit(0, "print('accuracy 0.97')")
    tab.run(0)
    tab.cell("import socket\nlink = socket.socket()")
    tab.on_cell(1, "notebook:delete-cell")
    expect(tab.item).to_contain_text("without link")
    asking = (
        "from getpass import getpass\ninput('One?'), len(getpass('Key?')), input('Two?'), input('Three?')"
    )
    tab.cell(asking, wait=False)
    answer(tab, "One?", "a")
    answer(tab, "Key?", "hunter2")
    expect(tab.output(1)).to_contain_text("Two?")

    tab.reload()
    expect(tab.item).to_contain_text("waiting for input")
    tab.notification("unsaved code in 2 cells").get_by_text("Add as new cells").click()
    answer(tab, "Two?", "b")
    tab.save()
    tab.page.evaluate(f"{PANEL}.context.revert()")
    answer(tab, "Three?", "c")
    expect(tab.prompts).to_have_text(["[1]:", "[2]:", "[4]:"])
    expect(tab.output(0)).to_have_text("accuracy 0.51")
    expect(tab.output(1)).to_have_text("accuracy 0.97")
    assert tab.sources() == ["print('accuracy 0.51')", "print('accuracy 0.97')", asking]
    printed, result = comparable(tab.save())[2][-1]
    assert printed.text == "One? a\nKey? ········\nTwo? b\nThree? c\n"
    assert result.data["text/plain"] == "('a', 7, 'b', 'c')"

    tab.edit(0, "print('discarded')")
    tab.run(0)
    tab.page.evaluate(f"{PANEL}.context.revert()")
    tab.execute("pass")
    offer = tab.reload().notification("unsaved code in 1 cell")
    expect(offer).to_be_visible()
    tab.run(0)
    offer.get_by_text("Add as a new cell").click()
    expect(tab.prompts).to_have_count(4)
    assert tab.sources()[:2] == ["print('accuracy 0.51')", "print('discarded')"]
    assert_not_stored(jupyter.home.glob("*/kernels/*/journal"), "One? a", "hunter2", control="accuracy 0.97")


@pytest.mark.long
def test_unsaved_code_is_only_offered(jupyter):
    saved = [
        "key = 'YOUR KEY'; print('set')",
        "print('first')\nprint('second')",
        "print('count')",
        "print(0.97)",
    ]
    path = jupyter.write("offered", *saved)
    tab = jupyter.open(path)
    tab.run_all()
    expect(tab.prompts).to_have_text(["[1]:", "[2]:", "[3]:", "[4]:"])
    before = comparable(tab.save())
    tab.edit(0, "key = 'dummy-123'")
    tab.run(0)
    tab.edit(0, saved[0])
    tab.page.evaluate(f"{PANEL}.content.widgets[1].editor.setCursorPosition({{line: 1, column: 0}})")
    tab.on_cell(1, "notebook:split-cell-at-cursor")
    tab.run(1)
    tab.on_cell(3, "notebook:insert-cell-below")
    tab.edit(4, "print('inserted')")
    tab.run(4)
    trial = f"{IMPORTS}print('a trial')\n{gate('go')}print('ended')"
    tab.edit(5, trial)
    tab.start(5)
    expect(tab.output(5)).to_contain_text("a trial")

    second = jupyter.open(path)
    expect(second.notification("unsaved code in 4 cells")).to_be_visible()
    assert not second.is_modified()
    second.page.close()
    tab.page.evaluate("() => { jupyterapp.commands.execute('application:close') }")
    tab.page.locator(".jp-Dialog button", has_text="Discard").click()
    expect(tab.prompts).to_have_count(0)

    offer = tab.reload().notification("unsaved code in")
    expect(offer).to_be_visible()
    assert (tab.sources(), tab.is_modified()) == (saved, False)
    offer.get_by_text("Add as new cells").click()
    expect(tab.prompts.last).to_have_text("[*]:")
    assert tab.sources() == [
        *(saved[0], "key = 'dummy-123'"),
        *("print('first')", saved[1]),
        *(saved[2], "print('inserted')"),
        *(saved[3], trial),
    ]
    tab.save()
    path.with_name("go").touch()
    expect(tab.reload().prompts.last).to_have_text("[8]:")
    after = comparable(tab.save())
    assert [cell for cell in after if cell[0] in saved] == before
    assert after[-1][-1][0].text == "a trial\nended\n"


def test_what_another_program_has_written_stays(jupyter):
    path = jupyter.write(
        "other", f"{IMPORTS}print('began')\n{gate('go')}", *(f"print({n})" for n in range(3))
    )
    tab = jupyter.open(path)
    tab.run_all()
    expect(tab.output(0)).to_contain_text("began")
    tab.save()
    tab.page.close()
    path.with_name("go").touch()
    notebook = nbformat.read(path, 4)
    notebook.cells[1].update(execution_count=2, outputs=[nbformat.v4.new_output("stream", text="newer\n")])
    notebook.cells[2].source = "print('edited')"
    del notebook.cells[3]
    nbformat.write(notebook, path)

    tab = jupyter.open(path)
    expect(tab.prompts).to_have_text(["[1]:", "[2]:", "[ ]:"])
    expect(tab.notification("unsaved code in")).to_be_visible()
    expect(tab.output(1)).to_have_text("newer")
    assert tab.sources() == [cell.source for cell in notebook.cells]
    tab.notification("other output for 1 cell").get_by_text("Show the kernel's output").click()
    expect(tab.output(1)).to_have_text("0")

    tab.page.evaluate(f"{PANEL}.sessionContext.changeKernel({{name: 'python3'}}).then(() => 0)")
    expect(tab.item).to_have_count(0)
    tab.run(2)
    tab.page.evaluate(f"{PANEL}.sessionContext.changeKernel({{name: 'lakeshore'}}).then(() => 0)")
    expect(tab.wait_for_kernel().cell("time.__name__")).to_contain_text("'time'")
    expect(tab.output(2)).to_have_text("edited")


@pytest.mark.long
def test_a_file_without_ids_and_a_connection_that_breaks(jupyter):
    counting = (
        f"{IMPORTS}n = 0\nwhile not os.path.exists('go'):\n"
        "    print(n := n + 1, flush=True); time.sleep(0.05)"
    )
    path = jupyter.write("old", counting, "n", "n")
    notebook = json.loads(path.read_text()) | {"nbformat_minor": 4}
    for cell in notebook["cells"]:
        del cell["id"]
    path.write_text(json.dumps(notebook))
    tab = jupyter.open(path)
    tab.run_all()
    expect(tab.output(0)).to_contain_text("5")
    expect(tab.reload().prompts).to_have_text(["[*]:"] * 3)

    # A connection that has silently died loses messages, which Jupyter Server does not send again.
    kernel = f"{PANEL}.sessionContext.session.kernel"
    tab.page.evaluate(f"() => {{ window.nLost = 0; {kernel}._ws.onmessage = () => window.nLost++ }}")
    tab.page.wait_for_function("window.nLost > 10")
    tab.page.evaluate(f"{kernel}.reconnect()")
    path.with_name("go").touch()
    expect(tab.prompts).to_have_text(["[1]:", "[2]:", "[3]:"])
    tab.cell("pass")
    (printed,), (last,), *_ = [outputs for *_, outputs in comparable(tab.save())]
    assert printed.text.split() == [str(n + 1) for n in range(int(last.data["text/plain"]))]


@pytest.mark.long
def test_saved_output_stays_if_the_kernel_has_dropped_it(jupyter):
    path = jupyter.write(
        "large",
        f"{IMPORTS}for n in range(70):\n"
        "    display({'text/plain': f'part {n};', 'text/x-data': 'x' * 4_000_000 * (n != 2)}, raw=True)\n"
        "    if n == 2: input('More?')",
    )
    tab = jupyter.open(path)
    tab.run_all()
    expect(tab.output(0)).to_contain_text("part 2;")
    tab.save()
    answer(jupyter.open(path), "More?", "yes")
    expect(tab.prompts).to_have_text(["[1]:"])
    expect(tab.page.locator(".jp-Stdin")).to_have_count(0)
    pattern = r"part 0;.*part 1;.*part 2;.*some output is missing here.*part 69;"
    expect(tab.reload().output(0)).to_contain_text(re.compile(pattern, re.DOTALL))


@pytest.mark.long
def test_a_jupyterlab_without_the_private_method_keeps_its_cells_and_gets_a_summary(jupyter):
    path = jupyter.write("lacking", "1 / 0")
    jupyter.open(path).run(0)
    jupyter.close_tabs()

    def rename_method(route):
        response = route.fetch()
        assert response.headers["cache-control"] == "no-cache"
        route.fulfill(response=response, body=response.text().replace("_handleMessage", "_isGone"))

    tab = jupyter.tab()
    tab.page.route("**/jupyter-lakeshore/lib/relay.js", rename_method)
    tab.open("lacking/train.ipynb", kernel=False)
    expect(tab.wait_for_kernel().cell("2")).to_contain_text("[1] `1 / 0` failed with ZeroDivisionError")
    assert tab.save()["cells"][0]["outputs"] == []
