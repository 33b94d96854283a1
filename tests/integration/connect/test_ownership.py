"""One store in a home directory that several hosts mount, with file locks that are local to each mount."""

import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from support.lab_machine import LabMachine
from support.long_form import LONG
from support.waiting import wait_until

import lakeshore
from lakeshore import HttpDispatch, PlaneUnavailable, SshDispatch, SyncQueue, thunk

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (shutil.which("sshfs") and Path("/dev/fuse").exists()), reason="no sshfs"),
]
HOSTS = ("login1", "login2")


@pytest.fixture(scope="module")
def shared(lab_machine):
    """Two hosts with their own sshfs mounts of one directory for the store and its owners.

    The installed packages are on the local disk, because importing them through sshfs takes minutes.
    """
    machine = LabMachine()
    mounts = []
    try:
        machine.reuse_packages()
        machine.run("mkdir -p share/owners share/stores .lakeshore/agent/owners .lakeshore/agent/stores")
        for host in HOSTS:
            mount = machine.folder / f"mount-{host}"
            mount.mkdir()
            options = "allow_other,dir_cache=no,attr_timeout=0,entry_timeout=0"
            done = subprocess.run(
                ["sshfs", "-F", machine.config, "-o", options, "gpubox:share", mount],
                stderr=subprocess.DEVNULL,
            )
            if done.returncode:
                pytest.skip("this system does not allow FUSE mounts")
            mounts.append(mount)
            machine.add_host(
                host, mounts={mount / name: machine.agent / name for name in ("owners", "stores")}
            )
        assert machine.run(f"stat -f -c %T {machine.agent}/stores", HOSTS[0]).startswith("fuse")
        yield machine
    finally:
        machine.close(mounts)


@pytest.fixture
def lab(shared, home, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SSH", shared.ssh)
    yield shared
    lakeshore.disconnect()


def hostname():
    return thunk(lambda: __import__("socket").gethostname())


@pytest.mark.long
def test_the_store_passes_on_only_when_its_owner_is_known_to_be_gone(lab, connect):
    q = SyncQueue("gpu", dispatch=connect("login1"))
    first = q.submit(hostname())
    assert q.result(first, timeout=120) == "login1"
    q.plane.close()
    (agent,) = lab.agents()

    def is_refused():
        with pytest.raises(PlaneUnavailable, match="login1.*--take-over"):
            connect("login2")
        return True

    assert is_refused() and lab.agents() == [agent]
    agent.suspend()
    assert is_refused() and lab.agents() == [agent]
    agent.kill()
    wait_until(lambda: not lab.agents())
    assert is_refused() and not lab.agents(), "another host cannot know that the owner is dead"

    assert connect("login1").get(first)["state"] == "succeeded"
    lakeshore.disconnect(stop=True)
    q = SyncQueue("gpu", dispatch=connect("login2"))
    assert [q.result(id, timeout=120) for id in (first, q.submit(hostname()))] == ["login1", "login2"]
    lakeshore.disconnect(stop=True)


def test_a_frozen_owner_that_resumes_after_a_take_over_loses_no_commit(lab, connect):
    connect("login1").close()
    (agent,) = lab.agents()
    socket = next(each.laddr for each in agent.net_connections("unix") if each.laddr)
    with closing(HttpDispatch(f"unix://{socket}")) as old:
        acknowledged = [old.submit("plain", b"x", id=f"before-{n}") for n in range(20)]
        agent.suspend()
        new = connect("login2", take_over=True)
        acknowledged += [new.submit("plain", b"x", id=f"frozen-{n}") for n in range(20)]
        agent.resume()
        with pytest.raises(PlaneUnavailable):
            old.with_timeout(2).submit("plain", b"x", id="too-late")
    acknowledged += [new.submit("plain", b"x", id=f"after-{n}") for n in range(20)]
    wait_until(lambda: agent not in lab.agents())
    lakeshore.disconnect(stop=True)
    assert {row["id"] for row in connect("login1").invocations("plain")} == set(acknowledged)
    lakeshore.disconnect(stop=True)


@pytest.mark.long
def test_simultaneous_connects_start_one_agent(lab, connect):
    connect("login1")
    lakeshore.disconnect(stop=True)

    def reaches(host):
        with closing(SshDispatch(f"ssh://{host}")) as plane:
            try:
                plane.queues()
            except PlaneUnavailable as error:
                assert "--take-over" in str(error)
                return False
            return True

    for _ in range(10 if LONG else 1):
        (lab.agent / "stopped").unlink()  # as each connect does first
        with ThreadPoolExecutor(4) as threads:
            outcomes = list(threads.map(reaches, HOSTS * 2))
        assert outcomes in ([True, False] * 2, [False, True] * 2)
        wait_until(lambda: len(lab.agents()) == 1)
        lakeshore.disconnect(HOSTS[outcomes.index(True)], stop=True)
