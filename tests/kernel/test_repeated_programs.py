"""A cell that continues in another process does not run beside the programs of its first attempt."""

import contextlib

import pytest
from support import simulated_macos
from support.started_programs import N_SERVERS, Programs, is_running
from support.waiting import wait_until


@pytest.fixture
def programs(folder):
    with contextlib.closing(Programs(folder)) as started:
        yield started


def test_the_ranks_of_a_crashed_cell_end_before_it_resumes(notebook, programs, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SNAPSHOT_EVERY", "0")
    nb = notebook()
    nb.ok("import os, subprocess, sys, time, ways", "ways.start_servers('kept')")
    programs.started("kept", N_SERVERS)
    process = nb.process()
    nb.wait_until_saved()
    nb.send(
        "subprocess.run('sh wait.sh saved &', shell=True, start_new_session=True)\n"
        "for n in range(3):\n    time.sleep(0.1)\n"
        "    if n == 2: subprocess.run([sys.executable, 'launch.py', f'rank-{os.getpid()}'])"
    )
    programs.started("rank", 2)
    first = programs.running("rank")
    process.kill()
    programs.started("rank", 3)
    assert set(first).isdisjoint(programs.running("rank"))
    assert "kept-session" in programs.running("kept")
    assert programs.running("saved") == ["saved"]  # the resumed cell does not start it again


@pytest.mark.long
def test_a_kernel_on_macos_ends_with_its_keeper(notebook, tmp_path, monkeypatch):
    for name, value in simulated_macos.variables(tmp_path).items():
        monkeypatch.setenv(name, value)
    nb = notebook()
    process = nb.process()
    nb.send("import os, time\nos.mkdir('started')\ntime.sleep(600)")
    wait_until((nb.path.parent / "started").exists)
    process.parent().kill()
    wait_until(lambda: not is_running(process))
