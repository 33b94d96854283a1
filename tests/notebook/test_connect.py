"""`%lakeshore connect` in a real kernel, whose small environment is copied to a host with only sshd."""

import os
import random
import re
import signal
import sys

import pytest
from support import pythons, slurm_cluster
from support.kernel import Kernel
from support.lab_machine import ROOT, LabMachine, install, make_laptop, needs_sshd
from support.waiting import wait_until

from tests.repository.test_docs import blocks, checked

pytestmark = [pytest.mark.slow, needs_sshd, pytest.mark.timeout(900)]
SECONDS = 600


def other_python():
    """Return a Python of another minor version than the host's if there is one, so that it must be sent."""
    return next(filter(None, map(pythons.find, reversed(pythons.OTHERS))), sys.executable)


def project(folder, name, files):
    """Write a package that is on no index, and return its directory."""
    (folder / name / "src" / name).mkdir(parents=True)
    (folder / name / "pyproject.toml").write_text(
        f'[project]\nname = "{name}"\nversion = "1.0"\n[project.scripts]\n{name} = "{name}:main"\n'
        '[build-system]\nrequires = ["hatchling"]\nbuild-backend = "hatchling.build"\n'
    )
    for file, text in files.items():
        (folder / name / "src" / name / file).write_text(text)
    return folder / name


@pytest.fixture(scope="module")
def laptop(tmp_path_factory):
    return make_laptop(tmp_path_factory.mktemp("laptop") / "venv", "scikit-learn", python=other_python())


@pytest.fixture(scope="module")
def lab():
    machine = LabMachine() if slurm_cluster.missing() else slurm_cluster.Cluster()
    yield machine
    machine.close()


@pytest.fixture
def notebook(lab, laptop, home, tmp_path, monkeypatch):
    """Start kernels on the laptop."""
    monkeypatch.setenv("LAKESHORE_SSH", lab.ssh)
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS", "never")
    started = []

    def start(python=laptop):
        started.append(Kernel(tmp_path, home, python=python, timeout=SECONDS))
        ok(started[-1], "%load_ext lakeshore")
        return started[-1]

    yield start
    for kernel in started:
        kernel.close()


def ok(kernel, code):
    reply = kernel.run(code)
    assert reply.status == "ok", reply.text
    return reply.static_text


def wait_for_output(kernel, words):
    """Wait until the kernel publishes something that contains these words."""
    while words not in str((message := kernel.receive())["content"]):
        assert message["msg_type"] != "error", message["content"]


DATA = """\
import numpy as np
X = np.random.default_rng(0).random((1_250_000, 10))
"""
TRAINING = """\
%%lakeshore run gpu
import os, socket, time
from sklearn.linear_model import SGDClassifier
import features

weights = np.loadtxt("weights.csv", delimiter=",")
y = features.labels(X, weights)
model = SGDClassifier(random_state=0)
for epoch in range(4):
    while epoch >= 2 and not os.path.exists(os.path.expanduser("~/go")):
        time.sleep(0.05)
    model.partial_fit(X[epoch::100], y[epoch::100], classes=[False, True])
    print(f"epoch {epoch} on {socket.gethostname()}")
"""


def test_a_training_survives_the_link_and_the_kernel(lab, notebook, tmp_path):
    (tmp_path / "features.py").write_text("def labels(X, weights):\n    return X @ weights > 0.5\n")
    (tmp_path / "weights.csv").write_text("1,0,0,0,0,0,0,0,0,0\n")
    kernel = notebook()
    assert "connected to gpubox" in ok(kernel, "%lakeshore connect gpubox")
    ok(kernel, DATA)
    pid = kernel.process().pid
    kernel.begin(TRAINING)
    wait_for_output(kernel, "epoch 1")
    with lab.offline():
        wait_for_output(kernel, "offline")
        os.kill(pid, signal.SIGKILL)
        (lab.home / "go").touch()
        wait_until(
            lambda: any("succeeded" in log.read_text() for log in lab.agent.glob("logs/worker-*")), 120
        )

    kernel = notebook()
    assert "installing" not in ok(kernel, "%lakeshore connect gpubox")
    ok(kernel, DATA)
    output = ok(kernel, TRAINING.replace("run gpu", "run gpu --attach"))
    assert re.findall(r"epoch \d on \w+", output) == [f"epoch {n} on gpubox" for n in range(4)]
    assert "attached to job" in output
    assert kernel.value("float(model.score(X[:1000], X[:1000, 0] > 0.5))") > 0.9


SWEEP = """\
%%lakeshore run --grid lr=[0.25,0.5,1.0]
lr = 9.0
target = float(open("target.txt").read())
for epoch in range(4):
    model["w"] += steps.size(lr)
    print(f"epoch {epoch} loss={abs(target - model['w'])}")
for name in ("model.pt", f"model-{lr}.pt"):
    with open(name, "w") as file:
        file.write(str(model["w"]))
!echo {lr} >> rows.csv
"""


@pytest.mark.long
def test_a_loaded_job_of_a_sweep_brings_its_files(notebook, tmp_path):
    (tmp_path / "steps.py").write_text("def size(lr):\n    return lr\n")
    (tmp_path / "target.txt").write_text("2")
    kernel = notebook()
    ok(kernel, "%lakeshore connect gpubox")
    ok(kernel, "import steps\nlr, model = 9.0, {'w': 0.0}")
    (tmp_path / "rows.csv").write_text("lr\n")
    (tmp_path / "model.pt").write_text("old")
    ok(kernel, SWEEP)
    ok(kernel, "%lakeshore wait _lakeshore")
    assert (tmp_path / "model.pt").read_text() == "old"
    assert "3 of 3" in ok(kernel, SWEEP)
    output = ok(kernel, "ids = _lakeshore\n%lakeshore load")
    assert kernel.value("(lr, model)") == (0.5, {"w": 2.0})
    assert (tmp_path / "model-0.5.pt").read_text() == "2.0"
    assert (tmp_path / "model.pt").read_text() == "2.0"
    assert "changed after" not in output

    ok(kernel, "%lakeshore load {ids[0]}\n%lakeshore wait ids")
    assert (tmp_path / "model.pt").read_text() == "1.0"
    assert (tmp_path / "model-1.0.pt").read_text() == "4.0"
    assert sorted((tmp_path / "rows.csv").read_text().split()) == ["0.25", "0.5", "1.0", "lr"]
    assert "has 1.0" in ok(kernel, "%%lakeshore run\nprint('has', open('model.pt').read())")

    (tmp_path / "model.pt").write_text("mine")
    assert "kept your version of model.pt" in ok(kernel, "%lakeshore load {ids[2]}")
    assert (tmp_path / "model.pt").read_text() == "mine"


OPEN_JOB = """\
%%lakeshore submit gpu
import time
from IPython.display import HTML, display
def wait():
    total = 4321 * 2
    display(HTML("<audio>own</audio>"))
    yield "waiting"
    time.sleep(600)
job = wait()
"""


@pytest.mark.long
def test_a_call_on_a_host_is_displayed_inspected_interrupted_and_debugged(notebook):
    kernel = notebook()
    ok(kernel, "%lakeshore connect gpubox")
    kernel.ok(OPEN_JOB, "import lakeshore\nq = lakeshore.SyncQueue('gpu')\nnext(q.stream(job, timeout=None))")
    assert "time.sleep(600)" in ok(kernel, "%lakeshore stack job")
    ok(kernel, "%lakeshore interrupt job")
    seen = kernel.run("%lakeshore stream job --wait")
    assert "<audio>own</audio>" in [shown.get("data", {}).get("text/html") for _, shown in seen.outputs]
    request = kernel.send("%lakeshore debug job", allow_stdin=True)
    kernel.answer("p total")
    kernel.answer("q")
    assert "8642" in kernel.wait(request).text


def test_a_notebook_that_starts_a_worker_also_runs_on_a_host(notebook):
    kernel = notebook()
    ok(kernel, "%lakeshore connect gpubox")
    for flags in ("", "--detach --workers 2"):
        (line,) = ok(kernel, f"%lakeshore worker start gpu {flags}").splitlines()
        assert "starts no worker" in line
    ok(kernel, "%%lakeshore submit gpu -q -w -r power\npow(2, 3)")
    assert kernel.value("power") == 8
    ok(kernel, "%lakeshore worker stop gpu")


@pytest.mark.parametrize(
    "page", ["guide/other-machine.md", pytest.param("lab-machine.md", marks=pytest.mark.long)]
)
def test_the_examples_of_the_guide_run(notebook, page):
    kernel = notebook()
    for cell in blocks(ROOT / "docs" / page, "python", "ipython"):
        ok(kernel, checked(cell))


@pytest.mark.long
def test_a_prompt_appears_in_the_notebook_and_a_panel_says_that_it_is_offline(lab, notebook):
    lab.add_host("guarded", hostname="gpubox", password="open sesame")
    kernel, asked, outputs = notebook(), [], []

    def run(code):
        def answer(request):
            asked.append(request["content"])
            kernel.client.input("open sesame")

        reply = kernel.client.execute_interactive(
            code, timeout=SECONDS, allow_stdin=True, stdin_hook=answer, output_hook=outputs.append
        )
        assert reply["content"]["status"] == "ok", reply["content"]

    run("%lakeshore connect guarded")
    run("%%lakeshore submit gpu --delay 1h\n1")
    assert [(each["password"], "password:" in each["prompt"]) for each in asked] == [(True, True)]
    lab.cut()
    wait_for_output(kernel, "log in again")
    run("%lakeshore cancel _lakeshore")
    assert len(asked) == 2 and "sesame" not in str(outputs)


@pytest.mark.long
def test_the_host_follows_installs_and_edits_and_keeps_environments_apart(lab, notebook, laptop, tmp_path):
    kernel = notebook()
    ok(kernel, "%lakeshore connect gpubox")
    main = "def main():\n    print('script', VALUE)\n"
    edited = project(
        tmp_path / "projects", "edited", {"__init__.py": f"VALUE = 1\n{main}", "data.txt": "data"}
    )
    install(laptop, "tomli-w==1.0.0", "-e", str(edited))
    ok(kernel, "import site; site.addsitedir(site.getsitepackages()[0]); from subprocess import getoutput")
    probe = """\
%%lakeshore run gpu --fresh
from importlib import metadata, resources
found = metadata.version("tomli-w"), getoutput("edited"), (resources.files("edited") / "data.txt").read_text()
"""
    assert "installing" in ok(kernel, probe)
    assert kernel.value("found") == ("1.0.0", "script 1", "data")
    (edited / "src" / "edited" / "__init__.py").write_text(f"VALUE = 2\n{main}")
    assert "installing" not in ok(kernel, probe)
    assert kernel.value("found") == ("1.0.0", "script 2", "data")

    # A second environment, whose packages the laptop downloads because this login has no network.
    lab.add_host("offline", hostname="gpubox", internet=False)
    other = make_laptop(tmp_path / "other", "tomli-w==1.1.0", python=other_python())
    (packages,) = other.parents[1].glob("lib/*/site-packages")
    for name, file in (("pure", "pure.py"), ("compiled", "compiled.so")):
        info = packages / f"lakeshore_test_{name}-1.0.dist-info"
        info.mkdir()
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: lakeshore-test-{name}\nVersion: 1.0\n")
        (info / "RECORD").write_text(f"{file},,\n")
        (packages / file).write_text("VALUE = 3\n")
    second = notebook(other)
    refused = second.run("%%lakeshore submit gpu --plane ssh://gpubox\n1")
    assert refused.error == "PlaneUnavailable" and "connect gpubox" in refused.static_text
    output = ok(second, "%lakeshore connect offline")
    assert "this machine is downloading" in output
    assert "lakeshore-test-compiled 1.0 was not copied" in output and "lakeshore-test-pure" not in output
    ok(
        second,
        "%%lakeshore run gpu\nimport importlib.metadata as m, pure\nfound = m.version('tomli-w'), pure.VALUE",
    )
    assert second.value("found") == ("1.1.0", 3)
    ok(kernel, probe)
    assert kernel.value("found[0]") == "1.0.0"


@pytest.mark.long
@slurm_cluster.needs_slurm
def test_a_cluster_runs_its_guide_and_a_cell_with_files_and_shows_what_it_waits_for(lab, notebook, tmp_path):
    kernel = notebook()
    ok(kernel, "%lakeshore connect gpubox\n%lakeshore disconnect --stop")  # its login node shares this home
    lab.admin("scontrol update PartitionName=gpu State=DOWN")
    assert "--slurm" in ok(kernel, "%lakeshore connect cluster")
    ok(kernel, "%lakeshore connect cluster --slurm --gres=gpu:1 --idle 10 min")
    (tmp_path / "features.py").write_text("def labels(X, weights):\n    return X @ weights > 0.5\n")
    (tmp_path / "weights.csv").write_text("1,0,0,0,0,0,0,0,0,0\n")
    (lab.home / "go").touch()
    ok(kernel, DATA.replace("1_250_000", "10_000"))
    kernel.begin("%%lakeshore submit gpu --wait\nsorted([2, 1])")
    wait_for_output(kernel, "PartitionDown")
    lab.admin("scontrol update PartitionName=gpu State=UP")
    assert re.search(r"epoch 3 on n[12]", ok(kernel, TRAINING))
    ok(kernel, "assert model.coef_.argmax() == 0")
    for cell in blocks(ROOT / "docs" / "slurm.md", "python", "ipython"):
        ok(kernel, checked(cell))


@pytest.mark.long
@slurm_cluster.needs_slurm
def test_a_script_that_slurm_ends_is_not_a_success(lab, notebook, tmp_path):
    (tmp_path / "train.py").write_text(
        "import os, time\n"
        "for epoch in range(1, 9):\n"
        "    open('epoch.txt', 'w').write(str(epoch))\n"
        "    if epoch == 4 and not os.path.lexists(mark := os.path.expanduser('~/allocation')):\n"
        "        os.symlink(os.environ['SLURM_JOB_ID'], mark)\n"
        "        time.sleep(600)\n"
    )
    kernel = notebook()
    ok(kernel, "%lakeshore connect cluster --slurm=--time=10")
    kernel.begin("%%lakeshore run gpu\n!python train.py\nepochs = int(open('epoch.txt').read())")
    wait_until((lab.home / "allocation").is_symlink, SECONDS)
    lab.admin(f"scancel {(lab.home / 'allocation').readlink()}")
    ok(kernel, "assert epochs == 8")


OUTLASTING = """\
%%lakeshore run gpu
allocations = set()
for epoch in range(10_000):
    total += rng.random()
    print("epoch", epoch)
    allocations.add(os.environ["SLURM_JOB_ID"])
    if len(allocations) == 2:
        break
    time.sleep(0.5)
"""


@pytest.mark.long
@slurm_cluster.needs_slurm
def test_a_loop_outlasts_the_time_limit_and_one_long_call_ends_at_it(lab, notebook):
    kernel = notebook()
    other = notebook()
    ok(kernel, "%lakeshore connect cluster --slurm=--time=1")
    ok(other, "%lakeshore connect cluster --slurm=--time=1 --queue stuck")
    stuck = other.begin("%%lakeshore run stuck\nimport time\nbefore = 1\ntime.sleep(600)")
    ok(kernel, "import os, random, time\nrng = random.Random(0)\ntotal = 0")
    output = ok(kernel, OUTLASTING)
    n_epochs = kernel.value("epoch") + 1
    assert re.findall(r"epoch (\d+)\n", output) == [str(epoch) for epoch in range(n_epochs)]
    assert "died" not in output
    expected = random.Random(0)
    assert kernel.value("total") == pytest.approx(sum(expected.random() for _ in range(n_epochs)), rel=1e-12)

    assert re.search("TimeoutError.*60 s.*--time", other.wait(stuck).reply["evalue"])
    assert other.value("before") == 1
    assert len(lab.admin("squeue -h -t all -n lakeshore-stuck -o %A").split()) == 1
    ok(kernel, "%lakeshore disconnect cluster --remove")
