"""A machine keeps its id on another network, and does not share it with other nodes or containers."""

import socket
import time

import pytest

from lakeshore.planes import place, workers


@pytest.fixture
def start(home, monkeypatch):
    """Return the id that a new process gets with some hardware and host name. All share their home."""
    monkeypatch.setattr(place, "machine_id", place.machine_id.__wrapped__)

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
    namespace = int(workers.pid_namespace(), 16) ^ (not is_same_boot)
    id = f"{host}-{pid}-{namespace:04x}abcdef"
    worker = {"worker_id": id, "host": host, "pid": pid, "seen_at": time.time(), "running": 1}
    assert workers.is_gone(worker) == workers.has_died(id) == (is_same_boot and host != "other")
