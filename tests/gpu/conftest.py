"""These tests also run without tests/conftest.py and its packages. See README.md."""

import functools
import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from support.cuda_lab import IS_REAL, Lab
from support.processes import stop_workers


def pytest_configure(config):
    config.addinivalue_line("markers", "alone: measures time, or needs most of the GPU or of the main memory")


@functools.cache
def has_gpu():
    return bool(shutil.which("nvidia-smi")) and "GPU 0" in subprocess.getoutput("nvidia-smi -L")


@pytest.fixture
def lab(tmp_path, monkeypatch, request):
    """Each test leaves a transcript and its figures in GPU_CASES_OUT, or else in its own directory."""
    if IS_REAL and not has_gpu():
        pytest.skip("needs an NVIDIA GPU")
    for name in [name for name in os.environ if name.startswith("LAKESHORE_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("LAKESHORE_HOME", str(tmp_path / "home"))
    for name in ("IPYTHONDIR", "JUPYTER_RUNTIME_DIR"):
        monkeypatch.setenv(name, str(tmp_path / name.lower()))
    out = Path(os.environ.get("GPU_CASES_OUT", tmp_path))
    out.mkdir(parents=True, exist_ok=True)
    with (out / f"{request.node.name}.log").open("a") as log:
        made = Lab(tmp_path, log)
        yield made
        (out / f"{request.node.name}.json").write_text(json.dumps(made.figures))
        for each in made.opened:
            each.close()
        stop_workers(tmp_path / "home")
    for name in ("home", "project", "control"):  # they can hold tens of gigabytes
        shutil.rmtree(tmp_path / name, ignore_errors=True)
