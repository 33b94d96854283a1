"""A server divides a queue among shared workers and those that members have started."""

import contextlib
import random
import socket
import subprocess
import sys
from collections import Counter
from dataclasses import replace

import pytest
from support import postgres_server

from lakeshore import Dispatch, DispatchError, HttpDispatch, SyncQueue, wire
from lakeshore.base.gpu_reports import GpuReport
from lakeshore.ids import new_id
from lakeshore.inventory import Inventory
from lakeshore.operations import doctor
from lakeshore.planes import protocol
from lakeshore.planes.contract import KINDS
from lakeshore.planes.holders import Holder
from lakeshore.planes.store import division, inventories
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.server.tokens import Tokens

BARE = Inventory("3.11.0", "linux-x86_64")
WITH_EINOPS = replace(BARE, packages={"einops": "0.8.0"})


class Team:
    """Clients by name. "shared" has a worker token, and "nobody" a producer token without a user."""

    def __init__(self, store, stack):
        self.store, self._stack, self._clients = store, stack, {}
        self._url = stack.enter_context(background(create_app(store, Options(auth=True))))

    def __getitem__(self, name):
        if name not in self._clients:
            role = "worker" if name == "shared" else "producer"
            user = None if name in ("shared", "nobody") else name
            token, _ = Tokens(self.store).create(ns="default", role=role, user=user)
            plane = HttpDispatch(self._url, token=token)
            self._clients[name] = self._stack.enter_context(contextlib.closing(plane))
        return self._clients[name]

    def submit(self, name, *, uses=(), cfg=None, **options):
        fn = {"kind": "pickle", "uses": [[each, each, "0.8.0", True] for each in uses]}
        envelope = wire.Envelope("x", fn, wire.pack([]), wire.pack({}), cfg=cfg or {})
        return self[name].submit("gpu", envelope.to_bytes(), id=f"{name}-{new_id()}", **options)

    def announce(self, name, inventory=BARE, gpu=None):
        if gpu is not None:
            reports = (GpuReport(f"GPU-{gpu}", str(gpu), "A6000"),)
            inventory = replace(inventory, gpus=(str(gpu),), gpu_reports=reports, is_exclusive=True)
        worker_id = name if gpu is None else f"{name}{gpu}"
        self[name].describe_worker(worker_id, inventory)
        self[name].announce_worker("gpu", worker_id)

    def kill(self, name, gpu=""):
        """Give a worker the id of a process that has exited."""
        ended = subprocess.Popen([sys.executable, "-S", "-c", ""])
        ended.wait()
        worker = {"host": socket.gethostname(), "pid": ended.pid}
        body = {"queue": "gpu", "worker_id": f"{name}{gpu}", "worker": worker}
        self[name]._request("announce", protocol.ANNOUNCE, body)

    def run(self, name, gpu="", **options):
        """Claim and finish one job, and return its id."""
        claimed = self[name].claim("gpu", f"{name}{gpu}", **options)
        if claimed is not None:
            self[name].ack(claimed.id, f"{name}{gpu}", result=b"", fence=claimed.fence)
        return claimed and claimed.id

    def why(self, name, job):
        return SyncQueue("gpu", dispatch=self[name]).why(job)


@pytest.fixture(params=["sqlite", "postgres"])
def team(request, tmp_path, monkeypatch):
    monkeypatch.setattr(division, "KNOWN_SECONDS", 0.0)
    monkeypatch.setattr(inventories, "FLEET_SECONDS", 0.0)
    monkeypatch.setattr(division, "GIVE_WAY_SECONDS", 600.0)
    with contextlib.ExitStack() as stack:
        if request.param == "sqlite":
            store = Dispatch(tmp_path / "dispatch.sqlite")
        else:
            address = postgres_server.shared().fresh()
            store = pytest.importorskip("lakeshore.planes.postgres").PostgresDispatch(address)
        yield Team(stack.enter_context(store), stack)


@pytest.mark.parametrize("kind", KINDS)
def test_each_worker_finds_its_jobs_behind_those_of_others(team, kind):
    assert team.run("alice", kind=kind) is None
    for name, priority in (("bob", 5), ("alice", 9), ("nobody", 1), ("alice", -3), ("carol", 0)) * 2:
        team.submit(name, priority=priority)
    shared = list(iter(lambda: team.run("shared", kind=kind), None))
    own = list(iter(lambda: team.run("alice", kind=kind), None))
    assert Counter(id.partition("-")[0] for id in shared) == {"bob": 2, "nobody": 2, "carol": 2}
    assert [id.partition("-")[0] for id in own] == ["alice"] * 4


@pytest.mark.parametrize("kind", ["fifo", "fair"])
def test_jobs_that_no_worker_takes_are_not_ahead(team, kind):
    team.announce("alice")
    team.announce("carol")
    team.submit("carol")
    assert team.run("carol", kind=kind)
    for name, priority in (("bob", 1), ("bob", 0), ("nobody", 0), ("carol", 1), ("alice", 0), ("carol", 0)):
        team.submit(name, priority=priority)
    job = team.submit("alice")
    assert team["alice"].jobs_ahead(job) == 3
    team.announce("shared")
    assert team["alice"].jobs_ahead(job) == 6
    team.kill("shared")
    team.kill("carol")
    assert team["alice"].jobs_ahead(job) == 1


def test_a_long_sweep_of_one_member_hides_no_job(team):
    team.announce("alice")
    SyncQueue("gpu", dispatch=team["alice"]).submit_many(range(1200), priority=1)
    first, second = team.submit("bob"), team.submit("carol", priority=-1)
    assert team.run("carol") == second
    assert team.run("shared") == first


def test_batches_and_lost_jobs_stay_with_their_owner(team):
    others = [team.submit("bob"), team.submit("nobody")]
    team["shared"].heartbeat(team["shared"].claim("gpu", "dead").id, "dead", lease=0)
    own = [team.submit("alice") for _ in range(3)]
    assert [each.id for each in team["alice"].claim_many("gpu", "alice", 10)] == own
    for id in own:
        team["alice"].heartbeat(id, "alice", lease=0)
    assert sorted(each.id for each in team["shared"].claim_many("gpu", "shared", 10)) == sorted(others)
    assert sorted(each.id for each in team["alice"].claim_many("gpu", "alice", 10)) == own


def test_a_worker_that_opens_the_store_itself_also_leaves_the_jobs(team):
    team.announce("alice")
    team.submit("alice")
    job = team.submit("bob")
    assert [each.id for each in team.store.claim_many("gpu", "direct", 5)] == [job]


def test_the_limits_of_a_queue_apply_to_personal_workers(team):
    SyncQueue("gpu", dispatch=team["nobody"]).limit(running=1)
    first, second = team.submit("bob"), team.submit("alice")
    assert team["alice"].claim("gpu", "alice").id == second
    assert team.run("shared") is None
    team["alice"].ack(second, "alice", result=b"")
    assert team.run("shared") == first


def test_shared_workers_take_over_what_they_can_run(team):
    team.announce("shared")
    team.announce("alice", WITH_EINOPS)
    present = {"own_workers": "present"}
    tied = {
        team.submit("alice", cfg=present, uses=["einops"]): "they have no einops",
        team.submit("alice", cfg={"own_workers": "needed"}): "its files were not sent",
        team.submit("alice", cfg=present | {"process": "kernel"}): "it resumes",
    }
    free = team.submit("alice", cfg=present)
    assert team.run("shared") is None
    assert "Shared workers leave the job to the workers that alice" in team.why("bob", free).text
    assert [row.get("owner") for row in team["bob"].workers() if row["worker_id"] == "alice"] == ["alice"]

    team.kill("alice")
    assert [team.run("shared"), team.run("shared")] == [free, None]
    for job, reason in tied.items():
        why = team.why("alice", job)
        assert why.cause == "own_workers" and reason in why.text and "worker start gpu" in why.text
        assert "worker start" not in team.why("bob", job).text
    [finding] = doctor.queue_checks(team["alice"], team["alice"].queues(), str)
    assert finding.state == "note" and "waiting for the workers of alice" in finding.fix
    team.announce("alice", WITH_EINOPS)
    assert list(iter(lambda: team.run("alice"), None)) == list(tied)


def test_another_members_packages_and_workers_do_not_count(team):
    team.announce("alice", WITH_EINOPS)
    job = team.submit("bob", uses=["einops"])
    why = team.why("bob", job)
    assert why.cause == "no_worker" and "lakeshore worker start gpu" in why.text
    [finding] = doctor.queue_checks(team["bob"], team["bob"].queues(), str)
    assert "worker start gpu" in finding.fix
    team.announce("shared")
    text = team.why("bob", job).text
    assert "has no einops" in text and "lakeshore worker start gpu --gpus all --detach" in text
    assert team.run("shared") == job


def test_a_member_cannot_hold_up_the_cells_of_another(team):
    team.announce("bob")
    team["bob"].report_holder(Holder("bob", "gpu", "host", "kernel", 1, has_objects=True))
    job = team.submit("alice", cfg={"process": "kernel", "holder": "bob"}, tags=["cell:1"])
    assert [team.run("bob"), team.run("shared")] == [None, job]


def test_only_the_token_that_claimed_a_job_reports_on_it(team):
    job = team.submit("alice")
    claimed = team["shared"].claim("gpu", "shared")
    with pytest.raises(DispatchError, match="403"):
        team["alice"].ack(job, "alice", result=b"", fence=claimed.fence)
    assert team["alice"].get(job)["state"] == "running"


@pytest.mark.parametrize("seed", range(2))
def test_owners_take_turns_on_a_gpu_whichever_worker_asks_first(team, seed):
    chance, workers = random.Random(seed), ["alice", "bob", "shared"]
    owners = ["alice", "bob", "carol", "dave", "nobody"]
    for name in workers:
        team.announce(name, gpu=0)
    for name in owners:
        for _ in range(3):
            team.submit(name)
    started = []
    while len(started) < 15:
        started += filter(None, [team.run(chance.choice(workers), 0, kind="fair")])
    assert [id.partition("-")[0] for id in started] == owners * 3


def test_no_gpu_is_kept_for_a_worker_that_cannot_use_it(team, monkeypatch):
    team.announce("alice", gpu=0)
    team.announce("bob", gpu=0)
    team.announce("carol", gpu=1)
    for name in ("carol", "dave", "bob"):
        team.submit(name, priority=1)
    own = [team.submit("alice") for _ in range(2)]
    assert team.run("alice", 0, kind="fair") is None
    team.kill("bob", 0)
    assert team.run("alice", 0, kind="fair") == own[0]

    team.announce("bob", gpu=0)  # and then it is suspended
    assert team.run("alice", 0, kind="fair") is None
    monkeypatch.setattr(division, "GIVE_WAY_SECONDS", 0.0)
    assert team.run("alice", 0, kind="fair") == own[1]
