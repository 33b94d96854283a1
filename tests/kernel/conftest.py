"""`notebook()` opens a notebook on the local kernel, and `far_notebook()` on a lab machine."""

import contextlib
import subprocess
import sysconfig
import tempfile
from pathlib import Path

import pytest
from support.lab_machine import SYSTEM_PYTHON, LabMachine, missing
from support.notebook import notebooks
from support.slurm_cluster import Cluster

from lakeshore.kernel.client.specs import Spec


@pytest.fixture
def folder(tmp_path, home, monkeypatch):
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    monkeypatch.setenv("JUPYTER_DATA_DIR", str(tmp_path / "jupyter"))
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


@pytest.fixture
def notebook(folder, home):
    with notebooks(folder, home) as open_notebook:
        yield open_notebook


@pytest.fixture(scope="session")
def lab_machine():
    if missing():
        pytest.skip(missing())
    machine = LabMachine()
    machine.reuse_packages()
    machine.add_gpus(1)
    yield machine
    machine.close()


@pytest.fixture(scope="module")
def cluster(lab_machine):
    with contextlib.closing(Cluster()) as machines:
        machines.reuse_packages()
        yield machines


@pytest.fixture
def lab(lab_machine, folder, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SSH", lab_machine.ssh)
    yield lab_machine
    for address in lab_machine.agent.glob("kernels/*/address"):
        address.unlink(missing_ok=True)  # its keeper then exits


@pytest.fixture
def readable_packages():
    """This environment's packages for the cluster's user, since the checkout may be private."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        paths = [f"{sysconfig.get_path('purelib')}/.", folder]
        if subprocess.run(["cp", "-al", *paths], capture_output=True).returncode:  # another file system
            subprocess.run(["cp", "-a", *paths], check=True)
        Path(folder).chmod(0o755)
        yield folder


@pytest.fixture
def far_folder(lab, folder):
    """The kernel's working directory on the lab machine."""
    return lab.agent.joinpath("work", "notebooks", *folder.parts[1:])


@pytest.fixture
def far_notebook(lab, folder, home):
    Spec("lakeshore-gpubox", "gpubox", python=SYSTEM_PYTHON).install()
    with notebooks(folder, home, "lakeshore-gpubox") as open_notebook:
        yield open_notebook
