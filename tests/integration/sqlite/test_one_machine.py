"""Machines take turns with a database on NFS. A machine is a boot id here; tests/platforms/hub has mounts."""

import contextlib
import os
import re
import threading
import time

import pytest

from lakeshore import Dispatch, PlaneUnavailable
from lakeshore.ids import new_id
from lakeshore.planes.sqlite import admin, files, one_machine, plane


@pytest.fixture
def open_on(home, monkeypatch):
    """Return a function that opens the default store on the machine with a given name."""
    for module in admin, files, plane:
        monkeypatch.setattr(module, "file_system", lambda path: "nfs4")
    monkeypatch.setattr(one_machine, "_TOUCH_SECONDS", 0.01)
    monkeypatch.setenv("LAKESHORE_ALLOW_NETWORK_FS", "1")

    def open_store(machine):
        monkeypatch.setattr(one_machine, "boot_id", lambda: machine)
        return stack.enter_context(Dispatch(home / "dispatch.sqlite"))

    with contextlib.ExitStack() as stack:
        yield open_store


def be_silent(home, seconds):
    (claim,) = (home / "dispatch.sqlite-machine").iterdir()
    os.utime(claim, (time.time() - seconds,) * 2)
    time.sleep(0.02)  # the claim is due for renewal


def test_a_hub_is_told_one_setting_that_keeps_the_store_in_the_home(open_on, home, monkeypatch):
    monkeypatch.setenv("JUPYTERHUB_SERVICE_PREFIX", "/user/ada/")
    monkeypatch.delenv("LAKESHORE_ALLOW_NETWORK_FS")
    with pytest.raises(PlaneUnavailable) as caught:
        open_on("a")
    ((name, value),) = re.findall(r"(LAKESHORE_\w+)=?(\w*)", str(caught.value))
    monkeypatch.setenv(name, value)
    open_on("a").submit("q", b"job", id=new_id())
    assert admin._file_system(home).state == "ok"


def test_the_processes_of_one_machine_share_the_store(open_on):
    first = open_on("a")
    id = open_on("a").submit("q", b"job", id=new_id())
    assert first.get(id)["state"] == "queued"


def test_a_second_machine_is_refused_while_the_first_is_active(open_on):
    first = open_on("a")
    done = threading.Event()

    def poll():
        while not done.wait(0.01):
            first.count("q", "queued")

    thread = threading.Thread(target=poll)
    thread.start()
    try:
        with pytest.raises(PlaneUnavailable, match="in use on another machine"):
            open_on("b")
    finally:
        done.set()
        thread.join()
    first.submit("q", b"job", id=new_id())


@pytest.mark.parametrize("silence", [3600, one_machine.SILENT_SECONDS - 0.2], ids=["at once", "after a wait"])
def test_a_silent_machine_loses_its_turn_and_writes_no_more(open_on, home, silence):
    first = open_on("a")
    id = first.submit("q", b"job", id=new_id())
    be_silent(home, silence)
    second = open_on("b")
    assert second.get(id)["state"] == "queued"
    with pytest.raises(PlaneUnavailable, match="another machine"):
        first.submit("q", b"lost", id=new_id())

    second.close()
    before = [file.read_bytes() for file in (home / "dispatch.sqlite", home / "dispatch.sqlite-wal")]
    first.close()  # the last connection would copy the log, of which it may have an outdated view
    assert [file.read_bytes() for file in (home / "dispatch.sqlite", home / "dispatch.sqlite-wal")] == before


def test_a_process_stays_out_when_its_machine_gets_another_turn(open_on, home):
    old = open_on("a")
    for machine in "ba":
        be_silent(home, 3600)
        open_on(machine).submit("q", b"job", id=new_id())
    with pytest.raises(PlaneUnavailable, match="another machine"):
        old.count("q", "queued")
    assert open_on("a").count("q", "queued") == 2
