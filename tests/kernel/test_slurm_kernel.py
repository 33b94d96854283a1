"""Kernels on a cluster, with the real SLURM."""

import pickle
import shutil
import subprocess
import sys
import time
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.cell_result import CellResult
from support.cells import GATE
from support.kernel import SECONDS
from support.kernel_uses import use_lakeshore
from support.lab_machine import SYSTEM_PYTHON
from support.notebook import notebooks, restore_command
from support.slurm_cluster import needs_slurm
from support.standins import STANDINS
from support.waiting import wait_until

from lakeshore.agent.bridge import GateAddress
from lakeshore.kernel.client.specs import Spec
from lakeshore.kernel.host.address import Address
from lakeshore.kernel.options import KernelFolder

pytestmark = [pytest.mark.slow, needs_slurm, pytest.mark.timeout(900)]
ALLOCATION = "int(__import__('os').environ['SLURM_JOB_ID'])"


@pytest.fixture
def lab(cluster, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SSH", cluster.ssh)
    yield cluster
    for address in cluster.agent.glob("kernels/*/address"):
        address.unlink(missing_ok=True)  # its keeper then exits
    cluster.admin("scancel --partition=gpu; scontrol update PartitionName=gpu State=UP")
    until(lambda: not cluster.jobs())


@pytest.fixture
def on_cluster(lab, folder, home):
    with notebooks(folder, home, "lakeshore-cluster") as open_notebook:

        def on_cluster(slurm, name="train.ipynb", **options):
            Spec("lakeshore-cluster", "cluster", python=SYSTEM_PYTHON, slurm=slurm, **options).install()
            return open_notebook(name)

        yield on_cluster


def until(condition):
    return wait_until(lambda: condition() or time.sleep(0.2), SECONDS)


@pytest.mark.long
def test_run_all_waits_for_the_allocation_which_ends_when_the_kernel_is_idle(lab, on_cluster):
    lab.admin("scontrol update PartitionName=gpu State=DOWN")
    nb = on_cluster("--gres=gpu:2", idle=3)
    count_logs = f"len(glob.glob(f'{lab.agent}/logs/slurm-{{first}}[.-]*'))"
    first = nb.send(f"import glob, os\nfirst = {ALLOCATION}\n{count_logs}")
    second = nb.send("os.environ['CUDA_VISIBLE_DEVICES']")
    nb.read_until(first, lambda seen: "the partition is down" in seen.text)
    (allocation,) = lab.jobs()
    lab.admin("scontrol update PartitionName=gpu State=UP")
    assert nb.wait(second).value == "'0,1'"
    assert int(nb.wait(first).value) > 0
    until(lambda: not lab.jobs())
    until(lambda: not list(lab.agent.glob(f"logs/slurm-{allocation}[.-]*")))
    job = nb.record.job
    nb.close()
    nb = on_cluster("--gres=gpu:2", idle=3)
    runs, contents = nb.recall()
    assert [run["status"] for run in runs] == ["ok", "ok"]
    assert {"text/plain": "'0,1'"} in [each.get("data") for each in contents]
    assert (nb.record.job, list(lab.jobs())) == (job, [])
    assert nb.ok(f"first, {ALLOCATION} > first") == f"({allocation}, True)"


@pytest.mark.long
def test_a_reopened_page_sees_why_its_cells_wait_and_can_interrupt_them(lab, on_cluster):
    lab.admin("scontrol update PartitionName=gpu State=DOWN")
    nb = on_cluster("--gres=gpu:1")
    cell = nb.send("trained = True")
    nb.read_until(cell, lambda seen: "the partition is down" in seen.text)
    nb.close()
    nb = on_cluster("--gres=gpu:1")
    assert [run["status"] for run in nb.recall()[0]] == ["open"]
    nb.results[cell] = CellResult()
    nb.read_until(cell, lambda seen: "the partition is down" in seen.text)
    nb.interrupt()
    assert nb.read_until(cell, lambda seen: seen.is_idle).error == "KeyboardInterrupt"
    assert [run["status"] for run in nb.recall()[0]] == ["error"]
    lab.admin("scontrol update PartitionName=gpu State=UP")
    assert nb.ok("'trained' in dir()") == "False"


@pytest.mark.long
def test_files_on_the_node_keep_the_allocation_and_tab_requests_none(lab, on_cluster):
    nb = on_cluster("--gres=gpu:1", idle=2)
    data = nb.ok("import tempfile\ndata = tempfile.mkdtemp()\nopen(f'{data}/a.txt', 'w').close()\ndata")[1:-1]
    (reason,) = until(lambda: [each for each in nb.survey().stays_for if data in each])
    assert list(nb.survey().missing) == [reason]
    nb.ok("data", "%lakeshore kernel stop")
    until(lambda: not lab.jobs())
    shutil.rmtree(data)
    assert nb.client.complete("da", reply=True, timeout=SECONDS)["content"]["status"] == "aborted"
    assert not lab.jobs()
    assert reason in nb.run("pass").text


def test_a_kernel_keeps_its_allocation_and_only_admits_the_token(lab, on_cluster):
    nb = on_cluster("--gres=gpu:1", allocations=1)
    process = nb.process()
    gate = GateAddress(**Address.of(KernelFolder(lab.agent / "kernels" / nb.record.id)).gate)
    ask = "import pickle, sys; print([gate.ask('connect') for gate in pickle.load(sys.stdin.buffer)])"
    gates = pickle.dumps([gate, replace(gate, token=""), replace(gate, token="wrong")])
    answers = subprocess.check_output([*lab.inside(), sys.executable, "-c", ask], input=gates)
    assert answers.strip() == b"[True, False, False]"

    other = on_cluster("--gres=gpu:1 --time=30", "other.ipynb", allocations=1)
    waiting = other.send("1 + 1")
    other.read_until(waiting, lambda seen: "--allocations 1" in seen.text)
    assert nb.process() == process
    nb.close(now=False)
    assert other.wait(waiting).value == "2"


@pytest.mark.long
def test_cells_run_through_files_if_a_firewall_hides_the_compute_nodes(lab, on_cluster):
    nb = on_cluster("--gres=gpu:1")
    nb.ok("x = 1")
    port = Address.of(KernelFolder(lab.agent / "kernels" / nb.record.id)).gate["port"]
    lab.admin(f"ip rule add dport {port} prohibit")
    try:
        lab.cut()
        assert nb.ok("x += 1", "x") == "2"
        cell = nb.send("import time\nprint('begun', flush=True)\ntime.sleep(600)")
        nb.read_until(cell, lambda seen: seen.stdout)
        nb.interrupt()
        assert nb.wait(cell).error == "KeyboardInterrupt"
    finally:
        lab.admin(f"ip rule del dport {port} prohibit")


@pytest.mark.long
def test_jobs_run_in_the_kernels_allocation_if_they_get_no_other(lab, on_cluster):
    nb = on_cluster("--gres=gpu:1", idle=600)
    own = nb.ok(ALLOCATION)
    lab.admin("scontrol update PartitionName=gpu State=DOWN")
    use_lakeshore(nb)
    assert nb.ok(f"%%lakeshore run gpu\nwhere = {ALLOCATION}", "where") == own
    nb.ok("%lakeshore connect cluster --queue cpu --slurm=--time=9")
    cell = nb.send(f"%%lakeshore run cpu\nwhere = str({ALLOCATION})")
    seen = nb.read_until(cell, lambda seen: f"holds SLURM job {own}" in seen.text or seen.is_idle)
    assert "%lakeshore kernel stop" in seen.text and "Jobs of queue 'gpu'" in seen.text
    lab.admin("scontrol update PartitionName=gpu State=UP")
    assert nb.ok("int(where)") != own


@pytest.mark.long
def test_scancel_saves_a_cell_and_repeats_a_script_that_it_has_killed(
    lab, on_cluster, far_folder, monkeypatch
):
    monkeypatch.setenv("HF_TOKEN", "of-the-laptop")
    nb = on_cluster("--gres=gpu:1", env=["HF_TOKEN"], saves=str(lab.home / "scratch"))
    allocation = nb.ok(f"places = []\n{ALLOCATION}")
    loop = nb.send(f"places.append({ALLOCATION})\n{GATE}\nplaces.append({ALLOCATION})")
    until((far_folder / "started").exists)
    lab.admin(f"scancel {allocation}")
    until(lambda: allocation not in lab.jobs())
    (far_folder / "go").touch()
    assert nb.wait(loop).status == "ok"
    assert nb.ok("places[0], places[1] > places[0]") == f"({allocation}, True)"

    allocation = nb.ok(ALLOCATION)
    nb.wait_until_saved()
    script = nb.send("lines = !test -e once || (touch once; sleep 600) && echo whole")
    until((far_folder / "once").exists)
    lab.admin(f"scancel {allocation}")
    assert nb.wait(script).status == "ok"
    assert nb.ok("lines") == "['whole']"

    lab.admin(f"scancel {nb.ok(f'last = {ALLOCATION}; last')}")
    until(lambda: not lab.jobs())
    assert nb.ok(f"{ALLOCATION} > last") == "True"
    assert nb.ok("len(os.environ['HF_TOKEN'])") == "13"
    assert "HF_TOKEN" not in nb.process().parent().environ()  # SLURM would have stored it


TRAIN = """\
places = []
while len(set(places)) < 2:
    step()
    places.append(os.environ['SLURM_JOB_ID'])
    print(len(places))
    time.sleep(0.2)
"""
SET_UP = """\
import os, time, torch, standin
torch.manual_seed(0)
data = torch.randn(8, 4)
model = torch.nn.Linear(4, 1)
def step():
    optimizer.zero_grad()
    model((data + torch.randn(8, 4)).to('gpu')).square().mean().backward()
    optimizer.step()
"""
TO_DEVICE = "optimizer = torch.optim.SGD(model.to('gpu').parameters(), 0.001, momentum=0.9)"
RESULTS = "model.weight.cpu().tolist(), optimizer.state[model.bias]['momentum_buffer'].item(), torch.rand(1)"


@pytest.mark.long
@pytest.mark.skipif(find_spec("torch") is None, reason="PyTorch is not installed")
def test_a_training_leaves_the_laptop_crosses_a_time_limit_on_a_device_and_returns(
    readable_packages, lab, on_cluster, notebook, monkeypatch
):
    monkeypatch.setenv("PYTHONPATH", str(STANDINS))
    monkeypatch.setenv("STANDIN_KERNEL_ONLY", "1")  # only the plain kernel has the device on this machine
    plain = notebook("plain.ipynb", "python3")
    laptop = notebook()
    monkeypatch.delenv("PYTHONPATH")
    laptop.ok(SET_UP)
    laptop.close(now=False)

    nb = on_cluster("--gres=gpu:1 --time=2", setup="export STANDIN_EVERYWHERE=1")
    first = nb.run("import sysconfig; print(sysconfig.get_path('purelib'))")
    packages = Path(first.stdout.strip())
    shutil.copy(STANDINS / "standin.py", packages)
    (packages / "zzz-torch.pth").write_text(readable_packages)
    cells = [nb.send(code) for code in (restore_command(first.text), TO_DEVICE, TRAIN, "len(places)")]
    *_, training, n_steps = map(nb.wait, cells)
    assert training.stdout.split() == [str(n + 1) for n in range(int(n_steps.value))], training.text
    assert nb.ok("model.weight.device.type") == "'gpu'"
    nb.close(now=False)

    monkeypatch.setenv("PYTHONPATH", str(STANDINS))
    laptop = notebook()
    laptop.ok(restore_command(laptop.run("pass").text))
    assert laptop.ok("model.weight.device.type") == "'cpu'"
    plain.ok(SET_UP, TO_DEVICE, f"for _ in range({n_steps.value}): step()")
    assert laptop.ok(RESULTS) == plain.ok(RESULTS)
