"""An agent on another machine, reached with the real ssh: its workers, outages, upgrades and removal."""

import asyncio
import collections
import json
import os
import random
import subprocess
import sys
import sysconfig
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psutil
import pytest
from support.lab_machine import SYSTEM_PYTHON
from support.long_form import LONG
from support.stored_texts import assert_not_stored
from support.waiting import disappearing, wait_until

import lakeshore
from lakeshore import PlaneUnavailable, Queue, SshDispatch, SyncQueue, thunk
from lakeshore.planes.ssh.packages import Environment

pytestmark = pytest.mark.slow
CLI = [sys.executable, "-m", "lakeshore.cli"]


def gate(lab, name):
    """Return a job that reports its process and waits, and the file whose creation lets it finish."""
    path = str(lab.home / name)

    def wait():
        import os
        import socket
        import time

        yield {"pid": os.getpid(), "host": socket.gethostname(), "gpu": os.environ["CUDA_VISIBLE_DEVICES"]}
        while not os.path.exists(path):
            time.sleep(0.02)
        return os.getpid()

    return thunk(wait), lab.home / name


def started(q, id):
    return next(iter(q.stream(id, timeout=120)))


def test_each_gpu_runs_one_job_at_a_time_in_any_queue(lab, connect):
    connect()
    q = SyncQueue("any name; $(really)")
    call, go = gate(lab, "gpus")
    ids = [q.submit(call) for _ in range(3)]
    first, second = (started(q, id) for id in ids[:2])
    assert {first["gpu"], second["gpu"]} == {"0", "1"} and first["host"] == "gpubox"
    assert q.why(ids[2]).cause == "turn"
    go.touch()
    assert q.result(ids[2], timeout=120) in (first["pid"], second["pid"])


@pytest.mark.long
def test_options_choose_the_gpus_and_the_number_of_workers(lab, connect):
    with pytest.raises(lakeshore.DispatchError, match="GPU 7"):
        connect(gpus="7")
    connect(gpus=[1], workers=2, queue="options")
    q = SyncQueue("options")
    call, go = gate(lab, "options")
    ids = [q.submit(call) for _ in range(2)]
    assert [started(q, id)["gpu"] for id in ids] == ["1", "1"]
    go.touch()


def test_pickles_need_no_flag_and_jobs_can_submit_jobs(connect):
    connect()

    def parent():
        import fractions

        import lakeshore

        return lakeshore.SyncQueue("gpu").submit(lakeshore.thunk(lambda: fractions.Fraction(1, 3).__add__))

    q = SyncQueue("gpu")
    add_third = q.result(q.result(q.submit(thunk(parent)), timeout=120), timeout=120)
    assert add_third(1) * 3 == 4


@pytest.mark.long
def test_async_code_a_fork_and_the_command_line_reach_the_agent(lab, connect):
    connect()
    id = SyncQueue("gpu").submit(thunk(pow, 2, 10))

    async def wait():
        lab.cut()
        return await Queue("gpu").result(id, timeout=120)

    assert asyncio.run(wait()) == 1024
    script = f"""
import os, lakeshore
q = lakeshore.SyncQueue("gpu")
assert q.result({id!r}) == 1024
if (child := os.fork()) == 0:
    os._exit(q.result({id!r}) != 1024)
assert os.waitpid(child, 0)[1] == 0 and q.result({id!r}) == 1024
"""
    subprocess.run(
        [sys.executable, "-c", script], env=os.environ | {"LAKESHORE_URL": "ssh://gpubox"}, check=True
    )
    assert subprocess.check_output([*CLI, "result", id, "--plane", "ssh://gpubox"], text=True) == "1024\n"


def test_no_port_is_open_and_other_users_cannot_reach_the_sockets(lab, connect):
    plane = connect()
    (agent,) = lab.agents()
    pids = {process.pid for process in lab.processes()}
    assert agent.pid in pids & {each.pid for each in psutil.net_connections("unix")}
    assert [each for each in psutil.net_connections("inet") if each.pid in pids] == []
    far = {each.laddr for each in agent.net_connections("unix") if each.laddr}
    assert far
    for path in (*far, plane._link.path, lab.agent / "stores"):
        assert os.stat(os.path.dirname(path)).st_mode & 0o77 == 0


def test_output_at_login_does_not_disturb_the_link(lab, connect):
    (lab.home / ".bashrc").write_text(
        "printf 'Welcome\\nready\\n\\377 without a newline'; echo warning >&2\n"
    )
    try:
        assert connect().get("nothing") is None
    finally:
        (lab.home / ".bashrc").unlink()


def test_an_unknown_host_key_is_never_accepted_silently(lab, connect):
    lab.add_host("stranger", hostname="gpubox", is_known=False)
    before = (lab.folder / "known_hosts").read_text()
    with pytest.raises(PlaneUnavailable, match="Host key verification failed"):
        connect("stranger")
    assert (lab.folder / "known_hosts").read_text() == before


@pytest.mark.long
def test_a_terminal_asks_once_for_a_host_key_and_a_second_factor(lab, connect, home):
    connect()
    lab.add_host("guarded", hostname="gpubox", password="open sesame", is_known=False)
    command = [*CLI, "connect", "guarded", "--python", SYSTEM_PYTHON]
    status, output = converse(command, {"(yes/no": "yes", "password:": "open sesame"})
    assert status == 0 and "connected to guarded: 2 GPUs" in output and "sesame" not in output
    assert not list(home.iterdir())
    subprocess.run([*CLI, "ls", "--plane", "ssh://guarded"], stdin=subprocess.DEVNULL, check=True)

    with closing(SshDispatch("ssh://guarded")) as plane:
        assert plane.get("nothing") is None
        lab.cut()
        for _ in range(3):
            with pytest.raises(PlaneUnavailable, match="log in again"):
                plane.get("nothing")
    assert_not_stored(lab.folder / "guarded" / "log", "Failed password", control="Accepted password")


def converse(command, answers):
    """Run a command on a terminal and answer its prompts in order. Return its exit status and its output."""
    import pexpect

    child = pexpect.spawn(command[0], command[1:], encoding="utf-8", timeout=120)
    output = ""
    for prompt, answer in answers.items():
        child.expect_exact(prompt)
        output += child.before
        child.sendline(answer)
    output += child.read()
    child.close()
    return child.exitstatus, output


@pytest.mark.long
def test_dependencies_and_schedules_run_without_a_client(lab, connect):
    plane = connect()
    q, (call, go) = SyncQueue("alone"), gate(lab, "alone")
    marks = [str(lab.home / name) for name in ("after", "scheduled")]
    q.submit(thunk(os.mkdir, marks[0]), after=q.submit(call))
    schedule = q.schedule(thunk(os.makedirs, marks[1], exist_ok=True), cron="* * * * *") if LONG else None
    with lab.offline():
        with pytest.raises(PlaneUnavailable, match="offline"):
            plane.with_timeout(2).queues()
        go.touch()
        wait_until(lambda: all(map(os.path.exists, marks[: 2 if schedule else 1])), timeout=180)
    assert plane.queues()["alone"]


def test_outages_lose_no_job_and_finish_none_twice(lab, connect):
    plane = connect().with_timeout(300)
    q, marks = SyncQueue("outages", dispatch=plane), lab.home / "finished"

    def job(n, path):
        import time

        time.sleep(0.03)
        yield from (n, n + 0.5)
        with open(path, "a") as file:
            file.write(f"{n}\n")

    def kill_agent():
        wait_until(lambda: plane.queues() and lab.agents())[0].kill()

    seeded = random.Random(26)
    faults = [lab.cut] * (50 if LONG else 8) + [kill_agent] * (10 if LONG else 2)
    total = 200 if LONG else 40
    moments = dict(zip(seeded.sample(range(total), len(faults)), faults, strict=True))
    ids = []
    for n in range(total):
        if n in moments:  # while this thread submits, and earlier jobs run
            with ThreadPoolExecutor(1) as threads:
                fault = threads.submit(lambda pause: (time.sleep(pause), moments[n]()), seeded.random() / 100)
                ids.append(q.submit(thunk(job, n, str(marks))))
                fault.result()
        else:
            ids.append(q.submit(thunk(job, n, str(marks))))
    assert [list(q.stream(id, timeout=300)) for id in ids] == [[n, n + 0.5] for n in range(total)]
    assert {state: n for state, n in plane.queues()["outages"].items() if n} == {"succeeded": total}
    assert collections.Counter(map(int, marks.read_text().split())) == dict.fromkeys(range(total), 1)


@pytest.mark.long
def test_the_job_of_a_killed_worker_runs_again_without_a_client(lab, connect):
    connect()
    q, (call, go) = SyncQueue("killed"), gate(lab, "killed")
    id = q.submit(call)
    first = started(q, id)["pid"]
    (worker,) = lab.processes("lakeshore.daemon", "--queue=killed")
    with lab.offline():
        worker.kill()
        wait_until(lambda: set(lab.processes("lakeshore.daemon", "--queue=killed")) - {worker})
    go.touch()
    assert q.result(id, timeout=120) != first


def test_an_upgrade_replaces_the_agent_and_lets_running_jobs_finish(lab, connect, monkeypatch):
    connect()
    q, (call, go) = SyncQueue("gpu"), gate(lab, "upgrade")
    id = q.submit(call)
    pid, (old,) = started(q, id)["pid"], lab.agents()
    prefix = q.result(q.submit(thunk(sysconfig.get_path, "data")), timeout=120)

    monkeypatch.setattr(Environment, "code", "another-version")
    q = SyncQueue("gpu", dispatch=connect())
    (new,) = lab.agents()
    assert new.pid != old.pid
    assert q.result(q.submit(thunk(sysconfig.get_path, "data")), timeout=120) != prefix
    go.touch()
    assert q.result(id, timeout=120) == pid and q.plane.get(id)["fence"] == 1


@pytest.mark.long
def test_why_shows_the_log_of_a_worker_that_cannot_start(lab, connect):
    plane = connect()
    site = next((lab.agent / "environments").glob("*/lib/*/site-packages")).parents[3]
    broken = [path / "zz-broken.pth" for path in site.glob("*/lib/*/site-packages")]
    for path in broken:
        path.write_text(
            "import os, sys; '--queue=broken' in sys.orig_argv and (print('no luck', flush=True), "
            "os._exit(1))\n"
        )
    q = SyncQueue("broken")
    id = q.submit(thunk(pow, 2, 3))
    try:
        wait_until(lambda: q.why(id).cause == "no_worker")
        assert "no luck" in q.why(id).text and not q.why(id).command
    finally:
        plane.cancel(id)
        for path in broken:
            path.unlink()


@pytest.mark.long
def test_a_damaged_list_of_environments_is_rebuilt(lab, connect):
    connect().close()
    lab.agents()[0].kill()
    (lab.agent / "environments.json").write_text('{"damaged": {')
    q = SyncQueue("gpu", dispatch=connect())
    assert q.result(q.submit(thunk(pow, 2, 3)), timeout=120) == 8


@pytest.mark.long
def test_a_worker_on_this_machine_is_refused(connect):
    connect()
    with pytest.raises(lakeshore.NotSupported, match="ssh://gpubox"):
        lakeshore.run_worker(SyncQueue("gpu"), once=True)
    done = subprocess.run([*CLI, "worker", "start", "gpu", "--plane", "ssh://gpubox"], capture_output=True)
    assert done.returncode == 2 and b"starts its own workers" in done.stderr


@pytest.mark.long
def test_a_package_that_an_existing_environment_lacks_is_reported_at_submit(connect, capsys):
    plane = connect()
    assert f"{SYSTEM_PYTHON} lacks" in capsys.readouterr().err

    def late_import():
        import polars

        return polars.__version__

    with pytest.warns(UserWarning, match=f"gpubox has no polars.*pip install polars==.*{SYSTEM_PYTHON}"):
        id = SyncQueue("gpu").submit(thunk(late_import), delay=3600)
    plane.cancel(id)


@pytest.mark.long
def test_bad_options_name_what_is_missing_on_the_host(connect):
    with pytest.raises(lakeshore.DispatchError, match="/no/data"):
        connect(cd="/no/data")
    with pytest.raises(lakeshore.NotSupported, match="/no/python.*which python"):
        connect(python="/no/python")


def test_disconnect_leaves_jobs_running_stops_them_or_removes_everything(lab, connect):
    connect()
    q, (call, go) = SyncQueue("gpu"), gate(lab, "disconnect")
    id = q.submit(call)
    first = started(q, id)["pid"]
    lakeshore.disconnect()
    assert isinstance(SyncQueue("gpu").plane, lakeshore.Dispatch)
    assert connect().get(id)["state"] == "running"

    with disappearing(lambda: lab.processes("-m")):
        lab.agents()[0].kill()
        lakeshore.disconnect(stop=True)
    go.touch()
    plane = connect()
    assert SyncQueue("gpu").result(id, timeout=120) != first and plane.get(id)["losses"] == 0

    removed = subprocess.check_output([*CLI, "disconnect", "gpubox", "--remove", "--json"])
    assert json.loads(removed) == {"stopped": True, "removed": True}
    left = {path.name for path in lab.agent.iterdir()}
    assert left <= {"owners", "storage", "stores", "work"}
    assert set(os.listdir(lab.home / ".lakeshore")) - {"machines"} == {"agent"}  # that has only ids
    assert not (lab.home / ".cache").exists()
    with (
        closing(SshDispatch("ssh://gpubox")) as absent,
        pytest.raises(PlaneUnavailable, match="connect gpubox"),
    ):
        absent.get(id)
    assert connect().get(id)["state"] == "succeeded"
