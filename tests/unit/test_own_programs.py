"""The PATH of a job leads to the programs of its worker's environment."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from lakeshore import Dispatch, SyncQueue, run_worker, thunk
from lakeshore.base.own_programs import activated, with_own_programs
from lakeshore.cells.settings import call_variables as variables

pytestmark = pytest.mark.skipif(os.name != "posix", reason="needs POSIX")
OWN = f"{sys.prefix}/bin"


@pytest.fixture
def folder(tmp_path):
    """Return a function that makes a directory with some programs."""

    def make(name, *programs):
        (tmp_path / name).mkdir(parents=True)
        for program in programs:
            (tmp_path / name / program).write_text("#!/bin/sh\n")
            (tmp_path / name / program).chmod(0o755)
        return str(tmp_path / name)

    return make


def test_the_environment_moves_only_ahead_of_other_pythons(folder):
    tools, other = folder("tools", "gcc"), folder("other", "torchrun")
    assert with_own_programs(f"{tools}:/usr/bin") == f"{OWN}:{tools}:/usr/bin"
    assert with_own_programs(f"{tools}:{OWN}:{other}") == f"{tools}:{OWN}:{other}"
    assert with_own_programs(f"{tools}:{other}:{OWN}") == f"{tools}:{OWN}:{other}:{OWN}"
    assert with_own_programs(None) == f"{OWN}:{os.defpath}"


def test_a_notebook_can_choose_another_environment(folder):
    def python_with(path):
        sent = variables.Variables({"PATH": path}, [], ["PATH"], None)
        changes, _ = variables.for_child(sent.packed(), None, is_automatic=False)
        assert changes["PATH"].startswith(path.partition(":")[0])
        return shutil.which("python3", path=changes["PATH"])

    tools, other = folder("tools", "gcc"), folder("other", "python3")
    assert python_with(f"{tools}:/usr/bin") == f"{OWN}/python3"
    assert python_with(f"{other}:/usr/bin") == f"{other}/python3"


def test_a_system_python_does_not_put_the_other_programs_of_the_system_first(folder, monkeypatch):
    other = folder("other", "python", "pip", "ls")
    for name in ("prefix", "base_prefix"):
        monkeypatch.setattr(sys, name, "/usr")
    path = with_own_programs(f"{other}:/usr/bin:/bin")
    assert shutil.which("ls", path=path) == f"{other}/ls"
    assert "-m pip" in Path(shutil.which("pip", path=path)).read_text()
    command = ["python", "-c", "import sys; print(sys.executable)"]
    assert subprocess.check_output(command, env={"PATH": path}, text=True).strip() == sys.executable
    assert with_own_programs(path) == path


def test_a_linked_interpreter_gets_the_programs_of_its_installation(folder, monkeypatch):
    real, links = folder("conda/bin", "python", "pip"), folder("links")
    Path(links, "python").symlink_to(f"{real}/python")
    monkeypatch.setattr(sys, "executable", f"{links}/python")
    for name in ("prefix", "base_prefix"):
        monkeypatch.setattr(sys, name, str(Path(real).parent))
    assert with_own_programs(f"{links}:/usr/bin") == f"{real}:{links}:/usr/bin"


def test_the_layers_of_an_environment_on_a_host_precede_the_login_but_the_system_does_not(folder):
    layer, base, tools = folder("layer/bin", "python"), folder("base/bin", "python"), folder("tools", "gcc")
    prefix = Path(layer).parent
    (prefix / "path").write_text(f"{base}:/usr/bin")
    assert activated(f"{base}:{tools}:/usr/bin", prefix) == f"{layer}:{base}:{tools}:/usr/bin"


@pytest.mark.parametrize("isolation", ["inline", pytest.param("process", marks=pytest.mark.slow)])
def test_a_job_finds_the_python_of_its_worker_and_the_caller_keeps_its_path(isolation, monkeypatch):
    monkeypatch.setenv("PATH", "/usr/bin:/bin")
    with Dispatch(":memory:") as plane:
        q = SyncQueue("cpu", dispatch=plane)
        job = q.submit(thunk(lambda: shutil.which("python3")))
        run_worker(q, once=True, isolation=isolation)
        assert q.result(job, timeout=60) == f"{OWN}/python3"
    assert os.environ["PATH"] == "/usr/bin:/bin"
