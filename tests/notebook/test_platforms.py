"""A job does not depend on the laptop's network, editor or caches, and can choose its own GPUs."""

import importlib.util
import shutil

import pytest
from support.cells import RUN
from support.projects import project
from support.standins import STANDINS

from lakeshore.planes import place

pytestmark = pytest.mark.slow

INTERACTIVE_WINDOW = """
def _name_cells(shell):
    import os
    run_cell = shell.run_cell
    def named(*args, **kwargs):
        os.environ["IPYKERNEL_CELL_NAME"] = f"<ipython-input-{shell.execution_count}-0123456789ab>"
        try:
            return run_cell(*args, **kwargs)
        finally:
            del os.environ["IPYKERNEL_CELL_NAME"]
    shell.run_cell = named
_name_cells(get_ipython())
"""
"""What ``addRunCellHook.py`` in vscode-jupyter does."""


@pytest.mark.skipif(place._hardware_key() is None, reason="only its name identifies a container")
def test_a_laptop_on_another_network_reuses_jobs_and_passes_credentials(tmp_path):
    packages = tmp_path / "site-packages"
    packages.mkdir()
    name = packages / "hostname"
    name.write_text("laptop.local")
    (packages / "sitecustomize.py").write_text(
        f"import os, socket\nfile = os.open({str(name)!r}, os.O_RDONLY)\n"
        "socket.gethostname = lambda: os.pread(file, 99, 0).decode()\n"
    )
    cell = RUN + "import os\nresult = open('data.txt').read(), os.urandom(8).hex()"
    with project(tmp_path, reuses=True) as start:
        k = start(PYTHONPATH=str(packages))
        (k.folder / "data.txt").write_text("7")
        result = k.ok(cell, "result")
        name.write_text("dhcp-17.example")
        k.ok(
            "%lakeshore release", RUN + "x = 2", "%lakeshore release", "os.environ['DATA_TOKEN'] = 'example'"
        )
        assert k.ok(RUN + "os.environ.get('DATA_TOKEN')") == "'example'"
        k.close()
        assert start(PYTHONPATH=str(packages)).ok(cell, "result") == result


@pytest.mark.long
def test_a_job_is_reused_in_the_interactive_window_of_vs_code(tmp_path):
    cells = ("import os\ndef draw():\n    return os.urandom(8).hex()", RUN + "result = draw()", "result")
    with project(tmp_path, reuses=True) as start:
        k = start()
        result = k.ok(INTERACTIVE_WINDOW, "1 + 1", *cells)
        k.close()
        assert start().ok(INTERACTIVE_WINDOW, *cells) == result


@pytest.mark.long
@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs PyTorch")
def test_a_job_chooses_its_gpus_after_other_cells_have_used_pytorch(tmp_path):
    with project(tmp_path) as start:
        k = start()
        shutil.copy(STANDINS / "cuda_driver.py", k.folder)
        k.ok("import os, torch, cuda_driver\ndevice = torch.device('cuda')\ntorch.manual_seed(0)")
        k.ok(RUN + "x = torch.rand(2)\ndevice")
        choice = "os.environ['CUDA_VISIBLE_DEVICES'] = ''\ntorch.cuda.is_available(), device.type, len(x)"
        assert k.ok(RUN + choice) == "(False, 'cuda', 2)"
        assert k.ok("torch.cuda.is_available()") == "False"
