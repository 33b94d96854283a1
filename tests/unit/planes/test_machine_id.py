"""A machine keeps its id on another network, and does not share it with other nodes or containers."""

import shutil
import socket
import time
from dataclasses import replace

import pytest

from lakeshore import Dispatch, SyncQueue, thunk
from lakeshore.base import same_files
from lakeshore.base.processes import identity
from lakeshore.planes import paths, place, workers
from lakeshore.planes.sqlite import one_machine
from lakeshore.server.namespaces import SystemStore
from lakeshore.wire.origin import Origin


@pytest.fixture
def start(home, monkeypatch):
    """Return the id that a new process gets with some hardware and host name. All share their home."""
    uncached = place.machine_id.__wrapped__
    for module in (place, paths, one_machine):
        monkeypatch.setattr(module, "machine_id", uncached)

    def start(hardware, name):
        monkeypatch.setattr(place, "_hardware_key", lambda: hardware)
        monkeypatch.setattr(socket, "gethostname", lambda: name)
        return place.machine_id()

    return start


def test_the_ids_of_earlier_releases_are_still_this_machines(start):
    at_home, at_work, other = (start(None, name) for name in ("home", "work", "other"))
    assert start("laptop", "home") == start("laptop", "work") == at_home
    assert [place.is_this_machine(id) for id in (at_home, at_work, other, None)] == [True, True, False, False]


@pytest.mark.parametrize(("first", "second"), [("one", "two"), ("host", None), (None, None)])
def test_nodes_and_containers_with_the_same_files_differ(start, first, second):
    start(first, "localhost")
    start(second, "localhost")
    stored = start(first, "node1")
    start(second, "node2")
    assert not place.is_this_machine(stored)


def test_the_name_decides_if_the_id_cannot_be_kept(start, home):
    (home / "machines").touch()
    assert start("laptop", "home") == start(None, "home")


def test_the_workers_of_an_agent_get_its_id_although_they_have_another_home(start, home, monkeypatch):
    first = start("laptop", "home")
    place.share_machine_id(home / "workers")
    monkeypatch.setenv("LAKESHORE_HOME", str(home / "workers"))
    assert start("laptop", "work") == first


@pytest.mark.parametrize("host", ["home", "cafe", "work", "other"])
@pytest.mark.parametrize("is_same_boot", [True, False])
def test_a_dead_worker_is_noticed_under_an_earlier_name(start, host, is_same_boot):
    for name in ("home", "cafe", "work", "train"):
        start("laptop", name)
    pid = 2**22 + 1  # above the largest pid of Linux
    namespace = int(identity.pid_namespace(), 16) ^ (not is_same_boot)
    id = f"{host}-{pid}-{namespace:04x}abcdef"
    worker = {"worker_id": id, "host": host, "pid": pid, "seen_at": time.time(), "running": 1}
    assert workers.is_gone(worker) == workers.has_died(id) == (is_same_boot and host != "other")


def test_containers_with_one_local_home_have_the_same_files(start, tmp_path):
    first = start(None, "first")
    start(None, "second")
    assert paths.has_files_of(first, str(tmp_path))
    assert not paths.has_files_of(first, str(tmp_path / "only in the first"))
    assert not any(map(paths.has_files_of, ["0123456789abcdef", "..", "", None]))


def test_a_network_home_counts_only_for_the_machines_that_open_its_store(start, home, monkeypatch):
    monkeypatch.setattr(same_files, "file_system", lambda path: "nfs4")
    node = start(None, "node")
    first = start(None, "first")
    Dispatch(home / "dispatch.sqlite").close()
    start(None, "second")
    assert not paths.has_files_of(first)
    Dispatch(home / "dispatch.sqlite").close()
    assert (paths.has_files_of(first), paths.has_files_of(node)) == (True, False)


def test_the_servers_of_a_hub_have_the_same_files_but_their_batch_jobs_do_not(start, monkeypatch):
    monkeypatch.setattr(same_files, "file_system", lambda path: "nfs4")
    monkeypatch.setenv("JUPYTERHUB_SERVICE_PREFIX", "/user/ada/")
    first = start(None, "first")
    start(None, "second")
    assert paths.has_files_of(first)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    start(None, "node")
    assert not paths.has_files_of(first)


@pytest.mark.parametrize("was_served", [False, True])
def test_the_jobs_of_an_earlier_release_are_local_unless_a_server_had_the_store(start, home, was_served):
    stored = "0123456789abcdef"
    with Dispatch(home / "dispatch.sqlite") as plane:
        SyncQueue("q", dispatch=plane).submit(thunk(len, "").with_cfg(origin={"machine": stored}))
        plane.submit("q", b"no envelope", id="raw")
        if was_served:
            SystemStore(plane).journal_append("claim-row-1", 0, b"a token")
    shutil.rmtree(home / "machines")
    start(None, "second")
    Dispatch(home / "dispatch.sqlite").close()
    assert paths.has_files_of(stored) is not was_served


def test_a_cell_is_the_same_cell_in_the_next_container(start):
    first, second = (Origin("/a.ipynb", cell_id="1", machine=start(None, name)) for name in "ab")
    assert first.is_same_cell(second)
    assert not first.is_same_cell(replace(second, machine="0123456789abcdef"))
