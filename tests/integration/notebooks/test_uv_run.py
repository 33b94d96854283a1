"""Kernels and commands under ``uv run --with``, whose environment uv deletes when they end."""

import contextlib
import json
import os
import shlex
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from support.kernel import Kernel
from support.processes import stop_workers
from support.waiting import wait_until
from uv import find_uv_bin

from lakeshore import Dispatch, SyncQueue

FUNCTIONS = """
import os, subprocess, sys, time, tiny
from lakeshore import run

def after_jupyter():
    while not os.path.exists("go"):
        time.sleep(0.05)
    if run.attempt == 1:
        os._exit(1)  # the worker then needs another process
    code = "import lakeshore, tiny; tiny.main()"
    commands = [[sys.executable, "-c", code], ["python", "-c", code], ["tiny"]]
    return [tiny.WORD, *(subprocess.check_output(each, text=True).strip() for each in commands)]
"""


@pytest.fixture
def uv_run(tmp_path, home):
    """The command that runs a program in this environment, extended by the package `tiny`."""
    wheel = tmp_path / "tiny-1-py3-none-any.whl"
    files = {
        "tiny.py": "WORD = 'tiny'\ndef main():\n    import lakeshore\n    print(WORD)\n",
        "tiny-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: tiny\nVersion: 1\n",
        "tiny-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "tiny-1.dist-info/entry_points.txt": "[console_scripts]\ntiny = tiny:main\n",
        "tiny-1.dist-info/RECORD": "",
    }
    with zipfile.ZipFile(wheel, "w") as archive:
        for name, text in files.items():
            archive.writestr(name, text)
    options = ["--no-project", "--offline", "--cache-dir", str(tmp_path / "uv"), "--python", sys.executable]
    yield [find_uv_bin(), "run", "--quiet", *options, "--with", str(wheel)]
    stop_workers(home)


@pytest.fixture
def python(uv_run, tmp_path):
    """An interpreter for kernels, each of which gets a temporary environment."""
    script = tmp_path / "python-of-uv"
    script.write_text(f'#!/bin/sh\nexec {shlex.join(uv_run)} python "$@"\n')
    script.chmod(0o700)
    return script


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


def output_of(command, **variables):
    return subprocess.check_output(command, text=True, timeout=120, env=os.environ | variables).strip()


@pytest.mark.parametrize("flags", [None, "--detach", "--detach --workers 2"])
def test_a_detached_worker_outlives_the_environment(python, folder, home, flags):
    with Kernel(folder, home, python=python) as kernel:
        kernel.ok("%load_ext lakeshore", FUNCTIONS)
        if flags is not None:
            kernel.ok(f"%lakeshore worker start default {flags}")
        id = kernel.literal("%%lakeshore submit -q\njob = after_jupyter()", "str(job)")
        temporary = Path(kernel.literal("sys.prefix"))
        assert temporary.exists()
        kernel.shut_down()
    wait_until(lambda: not temporary.exists())
    (folder / "go").touch()
    with contextlib.closing(Dispatch(home / "dispatch.sqlite")) as plane:
        assert SyncQueue("default", dispatch=plane).result(id, timeout=120) == ["tiny"] * 4


def test_the_next_session_uses_the_same_automatic_worker(python, folder, home):
    for _ in range(2):
        with Kernel(folder, home, python=python) as kernel:
            kernel.ok("%load_ext lakeshore", "%%lakeshore submit -q -w 120\njob = pow(2, 3)")
            kernel.shut_down()
    with contextlib.closing(Dispatch(home / "dispatch.sqlite")) as plane:
        assert len(plane.workers("default")) == 1


def test_the_fix_of_doctor_gives_jupyter_a_lasting_kernel(uv_run, tmp_path):
    pytest.importorskip("jupyter_server")
    # uv links the data directory of only one environment, which is that of `--with jupyter`.
    code = (
        "import os, runpy, sys; os.unlink(sys.prefix + '/share/jupyter'); "
        "runpy.run_module('lakeshore.cli', run_name='__main__')"
    )
    command, data = [*uv_run, "python", "-c", code], tmp_path / "jupyter"
    assert "lakeshore kernel add" in output_of([*command, "doctor"], JUPYTER_DATA_DIR=str(data))
    output_of([*command, "kernel", "add"], JUPYTER_DATA_DIR=str(data))
    assert "lakeshore kernel add" not in output_of([*command, "doctor"], JUPYTER_DATA_DIR=str(data))
    python = json.loads((data / "kernels/lakeshore/kernel.json").read_text())["argv"][0]
    assert output_of([python, "-c", "import tiny; tiny.main()"]) == "tiny"
