"""A cell or a call on a host runs the notebook's version of the user's modules."""

import contextlib
import subprocess

import pytest
from support import project_layout
from support.call_situations import SITUATIONS
from support.editable import AUTORELOAD, Editable
from support.lab_machine import SYSTEM_PYTHON
from support.long_form import LONG
from support.submitting import Submitter


@pytest.mark.long
def test_a_cell_follows_an_edit(lab, home, tmp_path, tmp_path_factory):
    editable = Editable(tmp_path_factory.mktemp("editable"))
    editable.write(
        "__init__.py", "import sys\nassert not hasattr(sys, 'has_lab')\nsys.has_lab = True\nLR = 1"
    )
    editable.write("losses.py", "def loss():\n    return 1\n")
    cell = "%%lakeshore run gpu\nloss(), lab.LR"
    with editable.kernel(tmp_path, home) as kernel:
        kernel.ok(AUTORELOAD, "import lab\nfrom lab.losses import loss\nlab.LR = 5")
        kernel.ok(f"%lakeshore connect gpubox --python {SYSTEM_PYTHON}")
        assert kernel.literal(cell) == kernel.literal(cell) == (1, 5)
        editable.write("losses.py", "def loss():\n    return 22\n")
        assert kernel.literal(cell) == (22, 5)


def test_submitted_calls_give_the_results_of_direct_calls(lab, tmp_path):
    with contextlib.closing(Submitter(tmp_path, "host")) as nb:
        nb.ok(f"%lakeshore connect gpubox --python {SYSTEM_PYTHON}")
        for name, (files, cell, call, result, _) in list(SITUATIONS.items())[:: 1 if LONG else 5]:
            if "joblib" not in cell:  # the host lacks it
                nb.enter(files, cell)
                assert nb.call(call) == result, name


@pytest.mark.variants("notebooks")
@pytest.mark.parametrize("folder", ["notebooks", "."])
def test_a_package_finds_the_data_of_its_project(lab, home, tmp_path, folder):
    editable = project_layout.create(tmp_path)
    subprocess.run(["git", "init", "-q", tmp_path / "repo"], check=True)
    with editable.kernel(tmp_path / "repo" / folder, home) as kernel:
        kernel.ok(f"%lakeshore connect gpubox --python {SYSTEM_PYTHON}")
        project_layout.check(kernel, tmp_path / "repo" / folder)
        project_layout.check_rerun(kernel, tmp_path / "repo")
