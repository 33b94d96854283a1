"""A host gets a build of PyTorch that has code for its GPUs, and `connect` tries that build."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from lakeshore.agent import serve
from lakeshore.planes.ssh.address import LOCAL, SshAddress
from lakeshore.planes.ssh.command import Ssh
from lakeshore.planes.ssh.host import Host
from lakeshore.planes.ssh.variants import VARIANTS

TORCH = """
__version__ = "2.13.0+cu130"
class cuda:
    is_available = lambda: True
class Tensor:
    __add__ = lambda self, other: self
    item = lambda self: 2.0
def ones(*shape, device):
    if {error!r}:
        raise RuntimeError({error!r})
    return Tensor()
"""


@pytest.mark.parametrize(
    ("capabilities", "driver", "backends"),
    [
        ("7.0", "580.65.06", ["cu126", "auto"]),
        ("8.6 6.1", "535.1", ["cu126", "auto"]),
        ("7.0", "470.1", ["auto"]),
        ("7.5", "580.65.06", ["auto"]),
        ("12.0 8.0", "580.65.06", ["auto"]),
        ("N/A", "580.65.06", ["auto"]),
    ],
)
def test_the_oldest_gpu_decides_the_build(tmp_path, monkeypatch, capabilities, driver, backends):
    answers = f"-L) echo 'GPU 0: card';; *compute_cap) printf '%s\\n' {capabilities};; *) echo {driver};;"
    (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\ncase $1 in {answers} esac\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("LAKESHORE_HOME", str(tmp_path))
    host, pins = Host(Ssh(SshAddress.read(LOCAL))), {"torch": "2.13.0"}
    host.system = "Linux"
    (create,) = VARIANTS.declared(pins)
    build, tried = create(host, pins), []
    while arguments := build.additions().arguments:
        tried.append(arguments[1])
        assert build.adapt("No solution found", "torch")
    assert tried == backends
    assert build.additions().notes


@pytest.mark.parametrize(
    ("error", "is_reported"),
    [
        ("CUDA error: no kernel image is available for execution on the device\nFor debugging", True),
        ("CUDA error: out of memory", False),
        ("", False),
    ],
)
def test_the_check_computes_on_the_gpu(tmp_path, error, is_reported):
    (tmp_path / "torch.py").write_text(TORCH.format(error=error))
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "bare"], check=True)
    variables = os.environ | {"PYTHONPATH": str(tmp_path)}
    notes = serve.framework_problems(Path(tmp_path, "bare", "bin", "python"), variables, None)
    assert len(notes) == is_reported
    assert all("cannot compute" in note and "no kernel image" in note for note in notes)
