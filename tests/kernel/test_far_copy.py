"""A kernel in the host's copy of the laptop's environment, which has no pip."""

import subprocess

import pytest
from support.kernel_uses import wheel_cell
from support.lab_machine import ROOT, install, make_laptop
from support.notebook import notebooks

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
ADD = "from lakeshore.kernel.client.specs import Spec; Spec('lakeshore-copy', 'gpubox').install()"


@pytest.mark.long
@pytest.mark.parametrize("kind", ["wheel", "editable"])
def test_figures_widgets_and_pip_work_in_a_copied_environment(lab, folder, home, tmp_path, kind):
    python = make_laptop(tmp_path / "laptop", "matplotlib")
    if kind == "wheel":
        install(python, "--reinstall-package", "jupyter-lakeshore", str(ROOT))
    assert (tmp_path / "laptop/share/jupyter/kernels/lakeshore/kernel.json").exists()
    subprocess.run([python, "-c", ADD], cwd=folder, check=True)
    with notebooks(folder, home, "lakeshore-copy") as open_notebook:
        nb = open_notebook()
        seen = nb.run("import ipywidgets, matplotlib.pyplot as plt\nplt.plot([1, 2])\nipywidgets.IntSlider()")
        kinds = {kind for each in seen.messages for kind in each["content"].get("data", ())}
        assert {"image/png", "application/vnd.jupyter.widget-view+json"} <= kinds, seen.text
        nb.ok(wheel_cell("first"))
        assert "Successfully installed first" in nb.run("%pip install --no-index $wheels/first*.whl").text
        assert nb.ok("import first, socket\nsocket.gethostname()") == "'gpubox'"
        assert "FIRST" in nb.run("!ipython -c 'import first; print(first.NAME.upper())'").stdout
