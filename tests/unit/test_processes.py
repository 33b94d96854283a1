"""The identity of processes, the search for programs, and its exemptions."""

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from lakeshore.base.processes import exemptions, identity, tree
from lakeshore.planes.ssh.command import SHELL

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


@pytest.fixture
def family():
    """The ids of a shell, its child and its grandchild, which all exit when their input is closed."""
    script = """sh -c 'sh -c "echo $$ \\$\\$; read _"; :'; :"""
    with subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
        yield [shell.pid, *map(int, shell.stdout.readline().split())]


def programs(pids, marked, exempt=None):
    found = tree.programs_among(
        map(psutil.Process, pids),
        is_marked=lambda process: process.pid == marked,
        is_exempt=lambda process: process.pid == exempt,
    )
    return [process.pid for process in found]


def test_marks_have_the_form_that_releases_have_stored():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        ticks = Path(f"/proc/{child.pid}/stat").read_text().rpartition(")")[2].split()[19]
        assert identity.start_mark(child.pid) == ticks
        assert identity.unique_name(child.pid) == f"{child.pid} {ticks}"
    assert identity.start_mark(child.pid) is None


def test_a_zombie_is_no_program():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert programs([child.pid], marked=child.pid) == [child.pid]
        child.stdin.close()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert programs([child.pid], marked=child.pid) == []
        assert not identity.exists(child.pid)


def test_marks_and_exemptions_extend_to_descendants(family):
    shell, child, grandchild = family
    assert programs(family, marked=child) == [child, grandchild]
    assert programs(family, marked=shell, exempt=child) == [shell]
    assert programs([os.getpid(), *family], marked=os.getpid()) == []


@pytest.mark.parametrize("error", [SystemError, PermissionError, psutil.AccessDenied])
def test_an_unreadable_process_is_skipped(family, monkeypatch, tmp_path, error):
    def fail(*_, **__):
        raise error

    with (tmp_path / "log").open("w") as log:
        assert {each.pid for each in tree.descendants(family[0])} == set(family[1:])
        assert log.name in tree.files_open_in([psutil.Process()])
        with monkeypatch.context() as patch:
            for method in ("children", "open_files", "ppid"):
                patch.setattr(psutil.Process, method, fail)
            assert tree.descendants(family[0]) == []
            assert tree.files_open_in([psutil.Process()]) == set()
            assert programs(family, marked=family[0]) == []


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("python train.py", ""),
        ("sh -c while IFS= read -r line; do train $line; done", ""),
        ("python -m lakeshore.daemon", "is_service is_unmarked starts_on_demand"),
        (f"ssh gpubox {SHELL}", "is_service is_unmarked starts_on_demand"),
        ("lakeshore worker start", "is_service is_unmarked"),
        ("python -m lakeshore.cli serve", "is_service is_unmarked"),
        ("ssh: /home/ada/.ssh/control [mux]", "is_service is_unmarked"),
        ("java SparkSubmit pyspark-shell", "is_service is_unmarked"),
        ("python -m lakeshore.worker.child", "is_unmarked starts_on_demand"),
        ("python -c from multiprocessing.spawn import spawn_main", "starts_on_demand"),
        (
            "python -c from multiprocessing.resource_tracker import main;main(5)",
            "is_unmarked starts_on_demand ignores_sigterm",
        ),
    ],
)
def test_exemptions(command, expected):
    questions = ("is_service", "is_unmarked", "starts_on_demand", "ignores_sigterm")
    assert [name for name in questions if getattr(exemptions, name)(command)] == expected.split()
