"""A lab does not upgrade its server, its workers and all of its members on the same day."""

import contextlib
import os
import re
import subprocess
import sys

import pytest
from released import stores
from released.releases import RELEASES, unpacked
from support import postgres_server
from support.kernel import Kernel
from support.team import Lab

from lakeshore import Dispatch, DispatchError, Submission, __version__, thunk

pytestmark = pytest.mark.slow
PREVIOUS = RELEASES[-1]

CLIENT = """
import lakeshore, numpy, types

def train():
    return lakeshore.__version__, types.SimpleNamespace(weights=numpy.arange(625_000.0))

for name in ("old", "new"):
    q = lakeshore.SyncQueue(name)
    version, model = q.result(q.submit(lakeshore.thunk(train)), timeout=200).load()
    print(version, model.weights[-1])
"""
FILES = """
import lakeshore, pathlib, sys

def write():
    for n in range(30):
        pathlib.Path(f"{n}.txt").write_text(str(n))

q = lakeshore.SyncQueue(sys.argv[1])
job = q.submit(lakeshore.thunk(write))
q.result(job, timeout=200)
print(sum(int(path.read_text()) for path in q.fetch(job, ".").iterdir()))
"""
OPEN = """
import lakeshore
if address.startswith("postgres"):
    from lakeshore.planes.postgres import PostgresDispatch as kind
else:
    kind = lakeshore.HttpDispatch if address.startswith("http") else lakeshore.Dispatch
q = lakeshore.SyncQueue("gpu", dispatch=kind(address))
"""
WORKER = f"""
import sys
address = sys.argv[1]
{OPEN}
print("open", flush=True)
lakeshore.run_worker(q, allow_pickled=True, allow_modules=["math"], isolation="process")
"""
SET_UP = """
import os, numpy, tables_of_project
os.environ["FACTOR"] = "2"
tables_of_project.weights[:] = 1
numpy.set_printoptions(precision=1)
def total():
    import tables_of_project
    is_short = str(numpy.array([0.123])) == "[0.1]"
    return int(os.environ.get("FACTOR", 0)) * int(tables_of_project.weights.sum()) * is_short
"""


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    """A function that returns the environment variables of a released version."""

    def variables(version=PREVIOUS.version):
        (commit,) = (each.commit for each in RELEASES if each.version == version)
        return {"PYTHONPATH": str(unpacked(commit, tmp_path_factory.mktemp("release"), "lakeshore"))}

    return variables


@contextlib.contextmanager
def worker(address, folder, env):
    command = [sys.executable, "-c", WORKER, address]
    with subprocess.Popen(command, cwd=folder, env=os.environ | env, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == b"open\n"
            yield
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("version", "plane"),
    [("0.4.0", "sqlite"), *((PREVIOUS.version, plane) for plane in ("sqlite", "postgres", "http"))],
)
def test_an_older_worker_leaves_a_notebooks_job(version, plane, release, request, tmp_path, home):
    """The worker of 0.4.0 would ignore all that the notebook has set, and return 0."""
    folder, env = tmp_path / "project", {}
    folder.mkdir()
    (folder / "tables_of_project.py").write_text("import numpy\nweights = numpy.zeros(100_000)")
    address = postgres_server.shared().fresh() if plane == "postgres" else str(tmp_path / "store.sqlite")
    if plane == "http":
        lab = request.getfixturevalue("lab")
        address, env = lab.url, {"LAKESHORE_CLIENT_TOKEN": lab.token("admin")}
    with worker(address, folder, env | release(version)), Kernel(folder, home, env=env) as kernel:
        kernel.ok("%load_ext lakeshore", f"address = {address!r}", OPEN, SET_UP)
        kernel.ok("job = q.submit(lakeshore.thunk(total))")
        behind = "q.submit(lakeshore.thunk(math.sqrt, 4))"
        script = f"import math\naddress = {address!r}\n{OPEN}\nprint(q.result({behind}, timeout=200))"
        assert subprocess.check_output([sys.executable, "-c", script], env=os.environ | env) == b"2.0\n"
        state, cause, text = kernel.literal("q.status(job)['state'], q.why(job).cause, q.why(job).text")
        assert (state, cause) == ("queued", "old_workers")
        assert f"{kernel.literal('q.workers()')[0]['worker_id']} ({version})" in text
        assert "upgrade lakeshore" in text
        if plane == "http":
            assert kernel.literal("q.status(job)['attempt']") == 0
    with Kernel(folder, home, env=env) as kernel, worker(address, tmp_path, env):
        kernel.ok(f"address = {address!r}", OPEN, "job = q.plane.invocations()[-1]['id']")
        assert kernel.literal("q.result(job, timeout=200)") == 200_000


def test_clients_and_workers_of_the_previous_release_use_the_new_server(lab, release):
    previous = release()
    lab.start("service", "worker", "start", "--queue", "old", "--allow-pickled", env=previous)
    lab.workers(queue="new")
    env = os.environ | lab.env("a") | previous
    printed = subprocess.check_output([sys.executable, "-c", CLIENT], env=env, cwd=lab.home("a"), text=True)
    assert printed.split() == [PREVIOUS.version, "624999.0", __version__, "624999.0"]
    assert [row["owner"] for row in lab.plane("b").invocations()] == ["a"] * 2

    job = lab.queue("a", "idle").submit(thunk(lambda: __import__("lakeshore")))
    lab.variables["a"] = previous
    listed = lab.shell("a", "ls")
    assert listed.returncode == 0 and job[-6:] in listed.stdout


@pytest.mark.parametrize("queue", ["old", "new"])
def test_a_client_of_the_previous_release_fetches_many_small_files(lab, release, queue):
    previous = release()
    lab.start("service", "worker", "start", "--queue", "old", "--allow-pickled", env=previous)
    lab.workers(queue="new")
    command = [sys.executable, "-c", FILES, queue]
    env = os.environ | lab.env("a") | previous
    assert subprocess.check_output(command, env=env, cwd=lab.home("a"), text=True).split() == ["435"]


def test_the_server_refuses_the_clients_and_workers_of_an_earlier_release(lab, release):
    lab.variables["admin"] = release("0.4.0")
    for words in (["ls"], ["submit", "os:getcwd", "--queue", "gpu"], ["worker", "start", "--queue", "gpu"]):
        refused = lab.shell("admin", *words)
        assert refused.returncode != 0
        assert re.search(rf"{__version__}.*0\.4\.0.*upgrade.*pip install", refused.stderr), refused.stderr
    assert lab.plane("b").invocations() == []


def test_a_server_without_the_rule_gets_only_plain_calls(tmp_path, home, monkeypatch, release):
    with contextlib.closing(Lab(tmp_path, monkeypatch)) as lab:
        lab.serve(env=release("0.6.0"))
        q, call = lab.queue("admin"), thunk(lambda: 8)
        newer = call.with_options(ranks=2)
        for store in (q.submit, lambda c: q.submit_many([c, c]), lambda c: q.schedule(c, "@yearly")):
            with pytest.raises(DispatchError, match=rf"0\.6.*{__version__}.*upgrade the server"):
                store(newer)
        assert q.plane.invocations() == q.schedules() == []
        job = q.submit(call)
        lab.start("service", "worker", "start", "--queue", "gpu", "--allow-pickled")
        assert q.result(job, timeout=200) == 8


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
