"""`connect --slurm` with the real SLURM. Each test has its own queue."""

import contextlib
import importlib.util
import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest
from support.lab_machine import ROOT, SYSTEM_PYTHON
from support.long_form import LONG
from support.slurm_cluster import Cluster, needs_slurm
from support.stored_texts import assert_not_stored
from support.waiting import wait_until

import lakeshore
from lakeshore import DispatchError, InvocationFailed, NotSupported, SyncQueue, thunk

pytestmark = [pytest.mark.slow, needs_slurm, pytest.mark.timeout(900)]
SECONDS = 300


@pytest.fixture(scope="module")
def cluster(lab_machine):
    with contextlib.closing(Cluster()) as machines:
        if not LONG:  # the long form also installs on a cluster without internet access
            machines.reuse_packages()
        yield machines


@pytest.fixture
def lab(cluster, home, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SSH", cluster.ssh)
    yield cluster
    lakeshore.disconnect()
    cluster.admin("scancel --partition=gpu; scontrol update PartitionName=gpu State=UP")


@pytest.fixture
def queue(connect, request):
    """Connect with SLURM options for a queue that is named after the test, and return the queue."""

    def queue(slurm="--gres=gpu:1", *, host="cluster", name=request.function.__name__[5:40], **options):
        return SyncQueue(name, dispatch=connect(host, queue=name, slurm=slurm, **options))

    return queue


def until(condition):
    """Like `wait_until`, for a condition that runs a program."""
    return wait_until(lambda: condition() or time.sleep(0.2), SECONDS)


def where(flag=None):
    """Return a job that waits for a file in the far user's home, and returns where it ran."""

    def where():
        import socket, time  # noqa: E401, I001

        while flag and not os.path.exists(os.path.expanduser(f"~/{flag}")):
            time.sleep(0.05)
        return socket.gethostname(), os.environ["SLURM_JOB_ID"], os.environ.get("CUDA_VISIBLE_DEVICES")

    return thunk(where)


def reason(q, id, pattern):
    """Wait until `why` matches a pattern, and return the `Why`."""
    return until(lambda: (why := q.why(id)) and re.search(pattern, why.text) and why)


def is_running(q, *ids):
    return all(q.status(id)["state"] == "running" for id in ids)


@pytest.mark.long
def test_allocations_follow_the_jobs_up_to_the_limit_and_end_when_idle(lab, queue):
    q = queue("--gres=gpu:2", allocations=1, idle=1, setup="export FROM_SETUP='a b'")
    assert lab.jobs() == {}
    ids = [q.submit(where("limit")) for _ in range(3)]
    until(lambda: is_running(q, *ids[:2]))
    assert reason(q, ids[2], "--allocations 1").cause == "allocation"
    (allocation,) = lab.jobs()
    variable = q.submit(thunk(lambda: __import__("os").environ["FROM_SETUP"]))
    (lab.home / "limit").touch()
    places = [q.result(id, timeout=SECONDS) for id in ids]
    assert sorted(tuple(place) for place in places[:2]) == [(places[0][0], allocation, gpu) for gpu in "01"]
    assert places[0][0] in ("n1", "n2") and q.result(variable, timeout=SECONDS) == "a b"
    until(lambda: not lab.jobs())
    assert lab.jobs("completed") == {allocation: "COMPLETED"} and not lab.workers()

    q = queue("--gres=gpu:2", allocations=2, idle=1, gpus_per_worker=2)
    ids = [q.submit(where("both")) for _ in range(2)]
    until(lambda: is_running(q, *ids))
    (lab.home / "both").touch()
    assert sorted(q.result(id, timeout=SECONDS)[::2] for id in ids) == [("n1", "0,1"), ("n2", "0,1")]


@pytest.mark.long
def test_a_new_login_gets_a_new_allocation_whose_tasks_only_srun_starts(lab, queue):
    def shell(command):
        return q.result(q.submit(thunk(subprocess.getoutput, command)), timeout=SECONDS).split()

    options = "--gres=gpu:2 --ntasks-per-node=2"
    assert "--gpus-per-worker 2" in subprocess.check_output(
        [sys.executable, "-m", "lakeshore.cli", "connect", "cluster", "--python", SYSTEM_PYTHON]
        + ["--queue=tasks", f"--slurm={options}"],
        text=True,
    )
    q = queue(options, name="tasks", gpus_per_worker=2)
    first, gpus, tasks = shell("echo $SLURM_JOB_ID $CUDA_VISIBLE_DEVICES ${SLURM_NTASKS-unset}")
    assert (gpus, tasks) == ("0,1", "unset")
    assert sorted(shell("srun sh -c 'echo $SLURM_PROCID/$SLURM_NTASKS'")) == ["0/2", "1/2"]
    assert shell("srun sh -c 'echo $SLURM_JOB_NAME'") == ["lakeshore-tasks"] * 2  # Lightning joins them
    q = queue(options, name="tasks", gpus_per_worker=2, host="login2")
    assert shell("echo $SLURM_JOB_ID") == [first]
    (lab.home / ".bashrc").write_text("export HUB_TOKEN=abc\n")
    try:
        q = queue(options, name="tasks", gpus_per_worker=2)
        second, token = shell("echo $SLURM_JOB_ID $HUB_TOKEN")
    finally:
        (lab.home / ".bashrc").unlink()
    assert second != first and token == "abc"
    with pytest.raises(DispatchError, match="--slurm"):
        queue(None, setup="true")


@pytest.mark.long
def test_why_shows_the_pending_reason_and_an_unneeded_allocation_is_cancelled(lab, queue):
    q = queue()
    lab.admin("scontrol update PartitionName=gpu State=DOWN")
    id = q.submit(where())
    why = reason(q, id, "PartitionDown")
    (pending,) = lab.jobs("pending")
    assert why.cause == "allocation" and pending in why.text
    doctor = [sys.executable, "-m", "lakeshore.cli", "doctor", "--plane", "ssh://cluster"]
    assert "PartitionDown" in subprocess.run(doctor, capture_output=True, text=True).stdout
    q.pause()
    until(lambda: not lab.jobs("pending"))
    q.resume()
    until(lambda: lab.jobs("pending"))
    queue("--gres=gpu:2")
    until(lambda: lab.admin("squeue -h -t pending -o %b").strip().endswith("gpu:2"))
    q.cancel(id)
    until(lambda: not lab.jobs("pending"))


@pytest.mark.long
def test_repeated_failures_stop_with_the_log_until_the_next_connect(lab, queue):
    q = queue(setup="echo 'Lmod: cuda/99 is unknown' >&2; false")
    before = lab.jobs("failed").keys()
    ids = [q.submit(where()) for _ in range(3)]
    why = reason(q, ids[0], "connect again")
    assert why.cause == "no_worker" and "cuda/99 is unknown" in why.text
    failed = lab.jobs("failed").keys() - before
    assert len(failed) == 3 and Path(re.search(r"\(see (\S+)\)", why.text)[1]).stem[6:] in failed
    assert not lab.jobs("pending,running")
    queue()
    old = {q.result(id, timeout=SECONDS)[1] for id in ids}
    queue(setup="true", idle=0)
    assert q.result(q.submit(where()), timeout=SECONDS)[1] not in old, "the next job has the new options"


def test_a_time_limit_resumes_a_checkpoint_and_ends_a_job_without_one(lab, queue):
    def train():
        import time  # noqa: E401, I001
        from lakeshore import run

        first, step = run.resume((os.environ["SLURM_JOB_ID"], 0))
        while os.environ["SLURM_JOB_ID"] == first:
            time.sleep(0.2)
            yield step
            step += 1
            if run.stopping:
                run.checkpoint((first, step))
        yield step

    def train_on_ranks():
        import pathlib, time  # noqa: E401, I001
        from lakeshore import run

        rank, allocation = os.environ["RANK"], os.environ["SLURM_JOB_ID"]
        first = run.resume()
        home = pathlib.Path.home()
        if first is None:
            while not run.stopping:
                time.sleep(0.05)
            (home / f"stopping-{rank}").touch()
            while not (home / "stopping-1").exists():
                time.sleep(0.05)
            run.checkpoint(allocation)
            time.sleep(3600)  # rank 0 has been stopped, and the other waits as if for its gradients
        (home / f"resumed-{rank}").write_text(first)
        return allocation

    def unchanged():
        import itertools, time  # noqa: E401, I001

        first = os.environ["SLURM_JOB_ID"]
        for step in itertools.count():
            yield step
            if os.environ["SLURM_JOB_ID"] != first:
                return first, os.environ["SLURM_JOB_ID"]
            time.sleep(0.2)

    saving, plain = queue("--time=1", allocations=1), queue("--time=1", allocations=1, name="plain")
    resuming = queue("--time=1", allocations=1, name="resuming")
    ranks = queue("--time=1", allocations=1, name="ranks")
    trained, endless = saving.submit(thunk(train)), plain.submit(where("never"))
    on_ranks = ranks.submit(thunk(train_on_ranks).with_options(ranks=2))
    resumed = resuming.submit(thunk(unchanged).with_options(resume=True))
    steps = list(resuming.stream(resumed, timeout=SECONDS))
    assert steps == list(range(len(steps))) and len(steps) > 2
    assert len(set(resuming.result(resumed))) == 2 and resuming.status(resumed)["losses"] == 0
    steps = list(saving.stream(trained, timeout=SECONDS))
    assert steps == list(range(len(steps))) and len(steps) > 1
    assert saving.status(trained)["losses"] == 0
    with pytest.raises(InvocationFailed, match="60 s.*--time") as failure:
        plain.result(endless, timeout=SECONDS)
    assert (failure.value.type, plain.status(endless)["attempt"]) == ("TimeoutError", 1)
    second = ranks.result(on_ranks, timeout=SECONDS)
    assert (lab.home / "resumed-0").read_text() == (lab.home / "resumed-1").read_text() != second
    assert (ranks.status(on_ranks)["attempt"], ranks.status(on_ranks)["losses"]) == (1, 0)
    assert not lab.jobs("timeout"), "each allocation ended before SLURM killed it"


def test_a_cancelled_allocation_returns_its_job_and_stop_ends_everything(lab, queue):
    def patient():
        import time  # noqa: E401, I001
        from lakeshore import run

        if run.resume() is not None:
            yield os.environ["SLURM_JOB_ID"]
            time.sleep(3600)
        while not run.stopping:
            open(os.path.expanduser("~/patient"), "w").close()
            time.sleep(0.05)
        run.checkpoint(1)

    q = queue()
    id = q.submit(thunk(patient))
    until((lab.home / "patient").exists)
    first = allocation_of(lab, q)
    lab.admin(f"scancel {first}")
    assert next(q.stream(id, timeout=SECONDS)) != first
    lakeshore.disconnect("login2", stop=True)
    until(lambda: not (lab.jobs() or lab.agents() or lab.workers()))
    with pytest.raises(lakeshore.PlaneUnavailable, match="connect cluster"):
        until(lambda: not q.status(id))  # another client does not undo the stop
    lab.admin("scontrol update PartitionName=gpu State=DOWN")
    q = SyncQueue(q.name, dispatch=lakeshore.connect("cluster", python=SYSTEM_PYTHON))
    assert (q.status(id)["state"], q.status(id)["losses"]) == ("queued", 0)
    assert reason(q, id, "pending").cause == "allocation", "the options are remembered"
    q.cancel(id)


def allocation_of(lab, q):
    (id,) = until(lambda: lab.admin(f"squeue -h -t running -n lakeshore-{q.name} -o %A").split())
    return id


@pytest.mark.long
def test_a_suspended_allocation_keeps_its_job_and_a_killed_one_returns_it(lab, queue):
    q = queue(idle=0)
    id = q.submit(where("resumed"))
    until(lambda: is_running(q, id))
    first = allocation_of(lab, q)
    # The agent learns of a new worker from the allocation's next report, which takes up to a second.
    state = lab.home / ".lakeshore/agent/slurm.json"
    until(lambda: json.loads(state.read_bytes())["live"][first]["workers"])
    lab.admin(f"scontrol suspend {first}")
    # A worker's own lease is 30 s.
    until(lambda: q.plane.get(id)["lease_expires_at"] > time.time() + 45)
    lab.admin(f"scontrol resume {first}")
    until(lambda: q.plane.get(id)["lease_expires_at"] < time.time() + 31)
    assert q.plane.get(id)["fence"] == 1 and allocation_of(lab, q) == first
    lab.admin(f"scancel --signal=KILL {first}")
    until(lambda: q.plane.get(id)["fence"] == 2)
    (lab.home / "resumed").touch()
    assert q.result(id, timeout=SECONDS)[1] != first
    assert (q.status(id)["attempt"], q.status(id)["losses"]) == (1, 0)


@pytest.mark.long
def test_a_job_that_exceeds_the_memory_limit_says_so(lab, queue):
    def greedy():
        data = b"x" * 400_000_000
        time.sleep(600)
        return len(data)

    q = queue("--mem=350M")
    id = q.submit(thunk(greedy))
    with pytest.raises(InvocationFailed, match="--mem") as failure:
        q.result(id, timeout=SECONDS)
    assert (failure.value.type, q.status(id)["attempt"]) == ("MemoryError", 1)


@pytest.mark.long
def test_another_login_node_and_an_allocation_carry_on_when_the_agent_is_killed(lab, queue):
    q = queue(idle=0)
    first = q.submit(where("killed"))
    second = q.submit(where(), after=first)
    (agent,) = lab.agents()
    other = queue(host="login2", idle=0)
    until(lambda: is_running(other, first))
    assert lab.agents() == [agent]
    for each in (q, other):
        each.plane.close()
    agent.kill()
    (lab.home / "killed").touch()
    until(lambda: set(lab.agents()) & set(lab.processes_on("n1", "n2")))
    until(lambda: not (lab.jobs() or lab.agents()))
    q = queue(host="login2", idle=0)
    assert [(q.status(id)["state"], q.status(id)["attempt"]) for id in (first, second)] == [
        ("succeeded", 1)
    ] * 2
    lakeshore.disconnect(stop=True)


PROBE = """
import json, socket, ssl, sys
gate = json.load(open(sys.argv[1]))
context = ssl.create_default_context(cadata=gate["certificate"])
context.check_hostname, context.verify_flags = False, ssl.VERIFY_DEFAULT
def answer(line, secure=True):
    connection = socket.create_connection(("10.77.0.1", gate["port"]))
    with context.wrap_socket(connection) if secure else connection as stream:
        stream.sendall(line.encode() + b"GET /healthz HTTP/1.0\\r\\nHost: localhost\\r\\n\\r\\n")
        try:
            return b"200 OK" in stream.makefile("rb").read()
        except OSError:
            return False
right = gate["token"] + " connect\\n"
print(answer(right), answer(""), answer("wrong connect\\n"), answer("wrong stop\\n"))
print(answer(right, False), answer(right))
"""


def test_the_port_needs_tls_and_the_token(lab, queue):
    queue()
    file = max(lab.agent.glob("owners/*/gate.json"), key=lambda path: int(path.parent.name))
    assert file.stat().st_mode & 0o077 == 0
    answers = subprocess.check_output([*lab.inside("n1"), sys.executable, "-c", PROBE, file], text=True)
    assert answers.split() == ["True", "False", "False", "False", "False", "True"]
    token = json.loads(file.read_text())["token"]
    assert_not_stored(lab.agent / "logs", token, control="is serving the store")


@pytest.mark.long
def test_a_node_that_cannot_reach_the_agent_says_what_to_do(lab, queue):
    queue()
    lakeshore.disconnect(stop=True)
    lab.add_login_node("walled", LAKESHORE_AGENT_PORT="45000")
    rule = "ip rule {} ipproto tcp dport 45000 prohibit"
    try:
        for node in ("n1", "n2"):
            lab.admin(rule.format("add"), node)
    except subprocess.CalledProcessError:
        pytest.skip("this kernel has no routing rules")
    q = queue(host="walled")
    id = q.submit(where())
    assert "port 45000" in reason(q, id, "LAKESHORE_AGENT_PORT").text
    for node in ("n1", "n2"):
        lab.admin(rule.format("del"), node)
    queue(host="walled")
    assert q.result(id, timeout=SECONDS)[0] in ("n1", "n2")
    lakeshore.disconnect(stop=True)


def test_bad_options_are_refused_by_connect(lab, queue):
    with pytest.raises(DispatchError, match="(?i)invalid partition"):
        queue("--partition=none")
    with pytest.raises(DispatchError, match="--gress"):
        queue("--gress=gpu:1")
    lab.add_host("plain", variables={"LAKESHORE_HOME": str(lab.home / "other")})
    with pytest.raises(NotSupported, match="sbatch"):
        queue(host="plain")
    assert not (lab.home / "other").exists()


ON_THE_CLUSTER = """
import os, pathlib, socket, sys, lakeshore
q = lakeshore.SyncQueue("gpu", dispatch=lakeshore.connect(slurm="--gres=gpu:1", idle=0))
if sys.argv[1] == "submit":
    call = lakeshore.thunk(lambda: (pathlib.Path("data.txt").read_text(), os.environ["CUDA_VISIBLE_DEVICES"]))
    q.pause()
    pathlib.Path("id").write_text(q.submit(call))
    pathlib.Path("submitted").touch()
    __import__("time").sleep(3600)
q.resume()
print(*q.result(pathlib.Path("id").read_text(), timeout=300))
lakeshore.disconnect(stop=True)
"""


@pytest.mark.long
def test_a_notebook_in_an_allocation_needs_no_ssh_and_slurm_confirms_its_end(
    lab, home, tmp_path, monkeypatch
):
    monkeypatch.setenv("LAKESHORE_SSH", "false")
    (tmp_path / "data.txt").write_text("shared")
    (tmp_path / "program.py").write_text(ON_THE_CLUSTER)
    batch = f"cd {tmp_path}; sbatch --parsable -w n1 --gres=gpu:2 --wrap '{sys.executable} program.py submit'"
    notebook = lab.admin(batch).strip()
    until(lambda: (tmp_path / "submitted").exists() or notebook not in lab.jobs())
    assert (tmp_path / "submitted").exists(), (tmp_path / f"slurm-{notebook}.out").read_text()

    def read():
        command = [*lab.inside(), sys.executable, "program.py", "read"]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=SECONDS)

    for process in lab.processes_on(
        "n1"
    ):  # as the end of an allocation does with cgroups, leaving no witness
        if "lakeshore-witness" in process.cmdline():
            process.kill()
    next(
        each for each in lab.processes_on("n1") if {"lakeshore.agent", "serve"} <= set(each.cmdline())
    ).kill()
    assert "--take-over" in read().stderr, "the owner's allocation is still running"
    lab.admin(f"scancel {notebook}")
    until(lambda: notebook not in lab.jobs())
    done = read()
    assert done.stdout == "shared 0\n", done.stderr


@pytest.mark.long
def test_the_array_script_works_with_a_time_limit_of_one_minute(lab, home, tmp_path):
    variables = (
        f"PATH={Path(sys.executable).parent}:$PATH LAKESHORE_URL=http://10.77.0.1:8765 LAKESHORE_INSECURE=1"
    )
    prefix = f"cd {tmp_path}; export {variables} LAKESHORE_QUEUE=array LAKESHORE_TOKEN_FILE={tmp_path}/token;"
    (tmp_path / "token").write_text(
        lab.admin(f"{prefix} unset LAKESHORE_URL; lakeshore token create --role admin")
    )
    lab.admin(
        f"{prefix} unset LAKESHORE_URL; lakeshore serve --host 10.77.0.1 --port 8765 --insecure >log 2>&1 &"
    )

    def count():
        from lakeshore import run

        for step in range(run.resume(0), 70):
            __import__("time").sleep(1)
            yield step
            run.checkpoint(step + 1)

    with lakeshore.Dispatch(home / "dispatch.sqlite") as plane:
        q = SyncQueue("array", dispatch=plane)
        id = q.submit(thunk(count))
        lab.admin(f"{prefix} sbatch --array=1 --time=1 {ROOT}/deploy/slurm/workers.sh --allow-pickled")
        assert list(q.stream(id, timeout=SECONDS)) == list(range(70))
    (log,) = tmp_path.glob("lakeshore-*.log")
    assert 1 <= log.read_text().count("requeueing to continue") <= 3 and "TIME LIMIT" not in log.read_text()


TRAINING = r'''
import os, re
from pathlib import Path
from support.projects import kernel_with_extension

START = """
import os, time, torch
from torch import nn
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(320, 8), torch.randn(320, 1))
loader = torch.utils.data.DataLoader(data, batch_size=32, shuffle=True)
model = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Dropout(0.2), nn.Linear(32, 1))
optimizer = torch.optim.AdamW(model.parameters())
allocations = set()
"""
LOOP = """
for epoch in range(60):
    for x, y in loader:
        loss = nn.functional.mse_loss(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        time.sleep(pause)
    print(f"epoch {epoch} loss={loss.item():.6f}")
    allocations.add(os.environ.get("SLURM_JOB_ID"))
"""
WEIGHTS = "str([each.tolist() for each in model.parameters()])"
CURVES = """
from lakeshore.operations.metrics import JobMetrics
metrics = JobMetrics(plane, _lakeshore)
metrics.poll()
[len(curve.points) for curve in metrics.curves.values()]
"""

kernel = kernel_with_extension(Path.cwd(), Path(os.environ["LAKESHORE_HOME"]))
try:
    kernel.ok(START, "pause = 0")
    plain = kernel.run(LOOP)
    weights = kernel.ok(WEIGHTS)
    kernel.ok("import lakeshore\nplane = lakeshore.connect(slurm='--time=1')", START, "pause = 0.3")
    job = kernel.run("%%lakeshore run gpu" + LOOP)
    print("allocations:", kernel.ok("sorted(allocations)"))
    assert job.error is None and "died" not in job.text, job.text
    assert re.findall("epoch .*\n", job.text) == re.findall("epoch .*\n", plain.text)
    assert kernel.ok(WEIGHTS) == weights
    assert int(kernel.ok("len(allocations)")) >= 4
    assert kernel.ok(CURVES) == "[60]"
finally:
    kernel.run("lakeshore.disconnect(stop=True)")
    kernel.close()
'''


@pytest.mark.long
def test_an_unchanged_pytorch_loop_finishes_in_several_allocations(lab, home, tmp_path):
    pytest.importorskip("torch")
    # The notebook runs on the cluster, so that PyTorch need not be installed there.
    command = [*lab.inside(), f"PYTHONPATH={ROOT / 'tests'}", sys.executable, "-c", TRAINING]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=800)


ON_RANKS = r"""
import ast, os, psutil, pytest
from pathlib import Path
from support.ddp_cells import DATA, DDP
from support.projects import kernel_with_extension
from support.waiting import wait_until

kernel = kernel_with_extension(Path.cwd(), Path(os.environ["LAKESHORE_HOME"]))
try:
    kernel.ok("import lakeshore\nlakeshore.connect(slurm='--gres=gpu:2', gpus_per_worker=2)", DATA, DDP)
    kernel.ok("%%lakeshore submit gpu --ranks 2 --quiet --out job\ntrain(wait_to_be_killed)")
    expected = ast.literal_eval(kernel.ok("[each['loss'] for each in train()]"))
    files = [Path(ast.literal_eval(kernel.ok(f"job + '-{rank}.pid'"))) for rank in range(2)]
    wait_until(lambda: all(file.exists() and file.read_text() for file in files), 300)
    worker = psutil.Process(int(files[0].read_text())).parent()
    assert "lakeshore.daemon" in worker.cmdline() and "SLURM_JOB_ID" in worker.environ()
    worker.kill()
    kernel.ok("q = lakeshore.SyncQueue('gpu')\nq.result(job, timeout=300)")
    losses = ast.literal_eval(kernel.ok("[each['loss'] for each in q.stream(job)]"))
    assert losses == pytest.approx(expected, rel=1e-5), (losses, expected)
    assert "[rank 1] starting at epoch 2" in kernel.run("%lakeshore logs job").text
finally:
    kernel.run("lakeshore.disconnect(stop=True)")
    kernel.close()
"""


@pytest.mark.long
@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs torch")
def test_ddp_gives_the_loss_of_one_process_after_its_worker_was_killed(lab, home, tmp_path):
    # The notebook runs on the cluster, as above.
    command = [*lab.inside(), f"PYTHONPATH={ROOT / 'tests'}", sys.executable, "-c", ON_RANKS]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=800)


@pytest.mark.long
def test_a_suspension_does_not_count_towards_the_time_limit(lab, queue):
    q = queue("--time=1")
    id = q.submit(where("awake"))
    until(lambda: is_running(q, id))
    first = allocation_of(lab, q)
    time.sleep(3)  # for the allocation to learn its time limit
    lab.admin(f"scontrol suspend {first}; sleep 65; scontrol resume {first}; sleep 5")
    (lab.home / "awake").touch()
    assert q.result(id, timeout=SECONDS)[1] == first
    assert q.plane.get(id)["fence"] == 1
