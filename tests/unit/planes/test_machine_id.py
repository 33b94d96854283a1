"""A machine keeps its id on another network, and does not share it with other nodes or containers."""

import socket

import pytest

from lakeshore.planes import place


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
