"""A job on a host keeps the project that it was submitted with, and can be compared and repeated."""

import importlib.util
import subprocess
import sys

import pytest
from support.editable import Editable, write
from support.lab_machine import SYSTEM_PYTHON
from support.waiting import wait_until

SUBMIT = "%%lakeshore submit gpu -q"
STEPS = """\
import json, os, time
from pathlib import Path
ROOT = Path(__file__).resolve().parents[2]
def step(gate=None):
    while gate and not os.path.exists(gate):
        time.sleep(0.05)
    return json.loads((ROOT / "config.json").read_text())["seed"], VERSION
def computed(gate):
    Path(f"{gate}.reached").touch()
    while not os.path.exists(gate):
        time.sleep(0.05)
    return Path("lmay.a"[::-1]).read_text()
def save(n, gate):
    for name in ("best.pt", f"only{n}.pt", *(f"many/{k}" for k in range(210))):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(str(n))
    Path(f"{gate}{n}").touch()
    while not os.path.exists(f"{gate}{1 - n}"):
        time.sleep(0.05)
    return Path("best.pt").read_text()
def count():
    file = ROOT / "notebooks" / "count.txt"
    file.write_text(f"{file.read_text() if file.exists() else ''}x")
    return file.read_text()
"""
TRAIN = """\
from pathlib import Path
import torch, yaml
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments, set_seed
ROOT = Path(__file__).resolve().parents[2]
def fit(lr):
    config = yaml.safe_load((ROOT / "configs" / "base.yaml").read_text())
    set_seed(config["seed"])
    lines = [list(map(int, line.split())) for line in (ROOT / config["data"]).read_text().splitlines()]
    rows = [{"input_ids": torch.tensor(ids), "labels": label} for label, *ids in lines]
    sizes = dict(hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1)
    model = BertForSequenceClassification(BertConfig(vocab_size=10, **sizes))
    arguments = TrainingArguments("out", learning_rate=lr, max_steps=4, use_cpu=True, report_to=[])
    return {"loss": Trainer(model, arguments, train_dataset=rows).train().training_loss}
"""


def result(kernel, name):
    return kernel.literal(f"%lakeshore result {name} --timeout 400")


@pytest.mark.long
def test_jobs_keep_their_inputs_and_their_outputs(lab, home, tmp_path):
    editable, project, gate = Editable(tmp_path), tmp_path / "repo", lab.home / "gate"

    def edit(n):
        write(project / "config.json", f'{{"seed": {n}}}')
        editable.write("steps.py", f"{STEPS}VERSION = {n}")
        kernel.ok("import importlib, lab.steps; importlib.reload(lab.steps)")

    (project / "notebooks").mkdir()
    with editable.kernel(project / "notebooks", home) as kernel:
        kernel.ok(f"%lakeshore connect gpubox --python {SYSTEM_PYTHON}")
        edit(0)
        kernel.ok(f"{SUBMIT}\nold = [lab.steps.step(gate) for gate in [{str(gate)!r}, None, None, None]]")
        edit(1)
        kernel.ok(f"{SUBMIT}\nnew = lab.steps.step()")
        gate.touch()
        assert list(map(tuple, result(kernel, "old"))) == [(0, 0)] * 4
        assert tuple(result(kernel, "new")) == (1, 1)

        kernel.ok(f"{SUBMIT}\nfirst = lab.steps.count()")
        kernel.ok(f"{SUBMIT} --after first\nsecond = lab.steps.count()")
        assert result(kernel, "second") == "xx"
        for job, text in [("first", "x"), ("second", "xx"), ("first", "x")]:
            kernel.ok(f"%lakeshore fetch {job}")
            assert (project / "notebooks/count.txt").read_text() == text


def test_jobs_that_run_at_the_same_time_keep_their_versions(lab, home, tmp_path):
    editable, folder, gate = Editable(tmp_path), tmp_path / "repo", lab.home / "parallel"
    editable.write("steps.py", STEPS)
    with editable.kernel(folder, home) as kernel:
        kernel.ok(
            f"%lakeshore connect gpubox --python {SYSTEM_PYTHON}", f"import lab.steps\ng = {str(gate)!r}"
        )
        write(folder / "a.yaml", "old")
        kernel.ok(f"{SUBMIT}\nold = lab.steps.computed(g)")
        wait_until(gate.with_suffix(".reached").exists, 120)
        write(folder / "a.yaml", "new")
        kernel.ok(f"{SUBMIT}\nnew = lab.steps.computed(g + '.reached')")
        assert result(kernel, "new") == "new"
        gate.touch()
        assert result(kernel, "old") == "old"

        kernel.ok(f"{SUBMIT}\njobs = [lab.steps.save(n, g) for n in (0, 1)]")
        ids = kernel.value("list(map(str, jobs))")
        assert kernel.value("[__import__('lakeshore').SyncQueue('gpu').result(id) for id in jobs]") == [
            "0",
            "1",
        ]
        found = set()
        for n in (0, 1, 0):
            kernel.ok(f"%lakeshore fetch {ids[n]}")
            assert {file.read_text() for file in (folder / "best.pt", *folder.glob("many/*"))} == {str(n)}
            assert len(list(folder.glob("many/*"))) == 210  # more than a job stores
            found = {*found, n}
            assert {file.name for file in folder.glob("only*")} == {f"only{k}.pt" for k in found}

        kept = lab.agent / "worker-home/job-files/jobs"
        kernel.ok(f"%lakeshore delete {ids[0]} --yes")
        assert [(kept / id).exists() for id in ids] == [False, True]


@pytest.mark.long
@pytest.mark.skipif(not importlib.util.find_spec("transformers"), reason="needs Transformers")
def test_a_fine_tuning_is_swept_edited_compared_and_repeated(lab, home, tmp_path):
    if subprocess.run([*lab.ssh.split(), "gpubox", "test", "-x", sys.executable]).returncode:
        pytest.skip("the host's user cannot use this environment")
    editable, project = Editable(tmp_path), tmp_path / "repo"
    editable.write("train.py", TRAIN)
    write(project / "pyproject.toml", "")
    write(project / "configs/base.yaml", "seed: 0\ndata: data/train.txt\n")
    write(project / "data/train.txt", "0 1 2 3\n1 4 5 6\n0 3 2 1\n1 7 8 9\n")
    (project / "notebooks").mkdir()
    with editable.kernel(project / "notebooks", home) as kernel:
        kernel.ok(
            f"%lakeshore connect gpubox --python {sys.executable} --gpus 0", "import importlib, lab.train"
        )
        kernel.ok(f"{SUBMIT} --name before\nbefore = [lab.train.fit(lr) for lr in (0.1, 0.01)]")
        write(project / "configs/base.yaml", "seed: 7\ndata: data/train.txt\n")
        editable.write("train.py", TRAIN.replace("max_steps=4", "max_steps=5"))
        kernel.ok("importlib.reload(lab.train)", f"{SUBMIT} --name after\nafter = lab.train.fit(0.1)")
        before, after = result(kernel, "before"), result(kernel, "after")
        assert len({each["loss"] for each in (*before, after)}) == 3
        kernel.ok("first = before[0]")
        comparison = kernel.run("%lakeshore compare first after --text").text
        assert "seed: 7" in comparison and "max_steps=5" in comparison
        kernel.ok("again = %lakeshore rerun first")
        assert result(kernel, "again") == before[0]
