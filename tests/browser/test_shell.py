"""``lakeshore kernel run`` beside a real JupyterLab."""

import contextlib
import os

import pytest
from playwright.sync_api import expect
from support.kernel_shell import kernel

from tests.browser.reopening import Jupyter

pytestmark = [pytest.mark.browser, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.long
def test_a_notebook_is_told_of_a_shells_runs_and_does_not_change(browser, tmp_path_factory):
    with contextlib.closing(Jupyter(browser, *map(tmp_path_factory.mktemp, ("root", "home")))) as jupyter:
        environment = os.environ | {"LAKESHORE_HOME": str(jupyter.home / "lakeshore_home")}
        path = jupyter.write("shell", "x = [1]", "x.append(2); print(x)", "x")
        tab = jupyter.open(path)
        tab.on_cell(0, "notebook:run-cell")
        expect(tab.prompts.first).to_have_text("[1]:")
        tab.save()
        before = path.read_bytes()

        assert kernel("run", path, "--cells", "2", env=environment) == (0, "[1, 2]\n", "")
        expect(tab.notification("a shell has run [2] x.append(2)")).to_be_visible()
        assert kernel("run", path, "-c", "1 / 0", env=environment).code == 1
        expect(tab.notification("a shell has run")).to_contain_text("failed with ZeroDivisionError")
        expect(tab.prompts).to_have_text(["[1]:", "[ ]:", "[ ]:"])
        assert not tab.is_modified()

        # Without Jupyter, the shell has a relay of its own, from which the reopened notebook takes over.
        jupyter.close_tabs()
        jupyter.quit()
        assert kernel("run", path, "--cells", "2", env=environment).stdout == "[1, 2, 2]\n"
        jupyter.start()
        tab = jupyter.open(path)
        expect(tab.notification("a shell has run [4] x.append(2)")).to_be_visible()
        expect(tab.prompts).to_have_text(["[1]:", "[ ]:", "[ ]:"])
        assert path.read_bytes() == before
        tab.on_cell(2, "notebook:run-cell")
        expect(tab.output(2)).to_have_text("[5]:[1, 2, 2]")
