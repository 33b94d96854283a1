"""A lab does not upgrade its server, its workers and all of its members on the same day."""

import contextlib
import os
import subprocess
import sys

import pytest
from released import stores
from released.releases import unpacked
from support.team import Lab
from support.waiting import wait_until

from lakeshore import Dispatch, Submission, thunk
from lakeshore.planes.owners import user_of

pytestmark = pytest.mark.slow

CLIENT = """
import lakeshore

def train():
    lakeshore.run.write("model.pt").write_text(lakeshore.__version__)
    return "model.pt"

for name in ("old", "new"):
    q = lakeshore.SyncQueue(name)
    job = q.submit(lakeshore.thunk(train))
    print(q.fetch(job, q.result(job, timeout=200)).read_text() == "0.4.0")
"""


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return {"PYTHONPATH": str(unpacked("29303f6c", tmp_path_factory.mktemp("release"), "lakeshore"))}


def test_earlier_clients_and_workers_use_the_new_server(lab, release):
    lab.start("service", "worker", "start", "--queue", "old", "--allow-pickled", env=release)
    lab.workers(queue="new")
    for version in (release, {}):
        env = os.environ | lab.env("a") | version
        printed = subprocess.check_output([sys.executable, "-c", CLIENT], env=env, cwd=lab.home("a"))
        assert printed.split() == [b"True", b"False"]
    assert [row["owner"] for row in lab.plane("b").invocations()] == ["a"] * 4


def test_an_earlier_server_has_no_owners_and_no_fair_order(tmp_path, home, monkeypatch, release):
    with contextlib.closing(Lab(tmp_path, monkeypatch)) as lab:
        lab.serve(env=release)
        refused = lab.shell("service", "worker", "start", "--queue", "gpu", "--fair")
        assert refused.returncode != 0
        assert "too old for fair claims" in refused.stderr and refused.stderr.strip().count("\n") == 0
        q = lab.queue("admin")
        q.schedule(thunk(pow, 2, 3), "@yearly", name="n")
        job = q.submit(thunk(pow, 2, 3))
        assert user_of(q.plane) is q.plane.schedules()[0].owner is None
        assert q.plane.invocations(owner="a") == []
        assert lab.shell("admin", "cancel", "--queue", "gpu", "--all").returncode == 0
        assert q.plane.get(job)["state"] == "cancelled"


@pytest.mark.parametrize("restore", stores.KINDS)
@pytest.mark.parametrize(
    "folder", sorted(each.parent for each in stores.FIRST.rglob("store.sql.gz")), ids=os.path.basename
)
def test_a_released_store_takes_owners_and_its_own_jobs_have_none(folder, restore, tmp_path):
    address = restore(folder, tmp_path)
    if restore is stores.sqlite:
        store = Dispatch(address)
    else:
        from lakeshore.planes.postgres import PostgresDispatch

        store = PostgresDispatch(address)
    with store:
        before = [(row["id"], row["state"], None) for row in store.invocations(limit=10_000)]
        store.submit_many("lab", [Submission(envelope=b"e", id="owned", owner="a")])
        assert store.claim("lab", "w", kind="fair").owner == "a"
        after = [(row["id"], row["state"], row.get("owner")) for row in store.invocations(limit=10_000)]
    assert before and after == [("owned", "running", "a"), *before]


def test_workers_and_clients_of_0_5_work_beside_personal_workers(lab):
    release = {"PYTHONPATH": str(unpacked("6808327e", lab.home("release"), "lakeshore"))}
    lab.start("service", "worker", "start", "--queue", "gpu", "--allow-pickled", "--fair", env=release)
    lab.start("a", "worker", "start", "gpu", "--fair")
    wait_until(lambda: len(lab.plane("b").workers()) == 2, 120)
    client = """import lakeshore, os
q = lakeshore.SyncQueue("gpu")
print(q.result(q.submit(lakeshore.thunk(lambda: os.environ["USER"])), timeout=200), len(q.workers()))"""
    for name, account in (("a", b"a"), ("b", b"service")):
        for version in (release, {}):
            env = os.environ | lab.env(name) | version
            printed = subprocess.check_output([sys.executable, "-c", client], env=env, cwd=lab.home(name))
            assert printed.split() == [account, b"2"]
