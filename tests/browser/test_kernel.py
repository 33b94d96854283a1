"""Run All in a fine-tuning notebook on a lab machine with a stand-in GPU, while the laptop is closed."""

import shutil
import subprocess
import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path

import nbformat
import psutil
import pytest
from playwright.sync_api import expect
from support.lab_machine import SYSTEM_PYTHON, LabMachine, needs_sshd
from support.standins import STANDINS
from support.waiting import wait_until

from lakeshore.kernel.host.ledger import CellLedger
from tests.browser.conftest import Front, _page, jupyter_server

pytestmark = [pytest.mark.browser, pytest.mark.slow, needs_sshd, pytest.mark.timeout(900)]

NOTEBOOK = """\
import os, socket, time
print(socket.gethostname())
while not os.path.exists(os.path.expanduser('~/go')): time.sleep(0.1)

import standin, pandas as pd, torch
from tqdm.auto import tqdm
from text import encode
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments

reviews = pd.read_csv('data/reviews.csv')
rows = [{'input_ids': encode(text), 'labels': label} for text, label in tqdm(reviews.values)]
reviews.head(2)

torch.manual_seed(0)
model = BertForSequenceClassification(BertConfig(vocab_size=128, hidden_size=16,
    num_hidden_layers=1, num_attention_heads=1, intermediate_size=16, attn_implementation='eager'))
arguments = TrainingArguments('out', max_steps=20, logging_steps=10, optim='adamw_torch',
    report_to=[], dataloader_pin_memory=False)
trainer = Trainer(model, arguments, train_dataset=rows)
trainer.train()

import matplotlib.pyplot as plt
plt.plot([row['loss'] for row in trainer.state.log_history[:-1]]);

for n in range(4000): print('prediction', n, flush=True)

model.save_pretrained('tuned')
print('all done')"""
CELLS = NOTEBOOK.split("\n\n")


@pytest.fixture
def machine(tmp_path, home, monkeypatch):
    """A lab machine that has this environment's packages, so that PyTorch need not be installed there."""
    if find_spec("transformers") is None:
        pytest.skip("needs Transformers")
    machine = LabMachine()
    try:
        environment = machine.folder / "environment"
        subprocess.run([SYSTEM_PYTHON, "-m", "venv", "--without-pip", environment], check=True)
        packages = next(environment.glob("lib/*/site-packages"))
        mounts = {Path(sysconfig.get_path("purelib")): packages}
        machine.add_host(
            "trainer", mounts=mounts, variables={"STANDIN_EVERYWHERE": "1", "OMP_NUM_THREADS": "1"}
        )
        monkeypatch.setenv("LAKESHORE_SSH", machine.ssh)
        monkeypatch.setenv("JUPYTER_DATA_DIR", str(tmp_path / "jupyter"))
        add = ["kernel", "add", "trainer", "--python", environment]
        subprocess.run([sys.executable, "-m", "lakeshore.cli", *add], check=True)
        yield machine
    finally:
        machine.close()


def write_project(root):
    (root / "data").mkdir(parents=True)
    (root / "data" / "reviews.csv").write_text("text,label\n" + "good,1\npoor,0\n" * 16)
    (root / "text.py").write_text("def encode(text):\n    return list(text.encode())\n")
    shutil.copy(STANDINS / "standin.py", root)
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(code) for code in CELLS])
    notebook.metadata["kernelspec"] = {"name": "lakeshore-trainer", "display_name": "", "language": "python"}
    nbformat.write(notebook, root / "tune.ipynb")


@pytest.mark.long
def test_run_all_and_close_the_laptop(machine, browser, tmp_path, home, request):
    def n_cells():
        return sum(len(CellLedger(path).unfinished()) for path in machine.agent.glob("kernels/*/ledger"))

    root = tmp_path / "project"
    write_project(root)
    page = _page(browser)
    request.addfinalizer(page.context.close)
    with jupyter_server(root, home) as url:
        lab = Front(page, url, root)
        lab.open("tune.ipynb")
        lab.run_all()
        expect(lab.output(0)).to_contain_text("trainer")
        wait_until(lambda: n_cells() == len(CELLS), timeout=120)

        found = psutil.process_iter(["cmdline"])
        spec = f"--spec={tmp_path}/jupyter/kernels/lakeshore-trainer"
        (relay,) = [each for each in found if spec in (each.info["cmdline"] or ())]
        relay.suspend()
        try:
            with machine.offline():
                (machine.home / "go").touch()
                wait_until(lambda: n_cells() == 0, timeout=600)
        finally:
            relay.resume()

        expect(lab.output(2)).to_contain_text("poor")
        expect(lab.output(2).locator(".widget-hbox")).to_contain_text("32/32")
        expect(lab.output(3)).to_contain_text("Training Loss")
        expect(lab.output(3)).to_contain_text("global_step=20")
        expect(lab.output(4).locator(".jp-RenderedImage img")).to_be_visible()
        expect(lab.output(5)).to_contain_text("prediction 3999")
        expect(lab.output(6)).to_contain_text("all done")
        expect(lab.cell("model.device")).to_contain_text("type='gpu'")
        wait_until((root / "tuned" / "model.safetensors").exists)

        lab.save()
        page.evaluate("() => window.jupyterapp.shell.currentWidget.sessionContext.shutdown()")
        wait_until(lambda: not machine.processes("lakeshore.kernel", "process"), timeout=240)
        lab = Front(page, url, root, "notebook")
        lab.open("tune.ipynb")
        expect(lab.cell("model.device.type, trainer.state.global_step")).to_contain_text("('gpu', 20)")
        output = lab.cell("from ipywidgets import interact\ninteract(lambda on=False: print('on is', on));")
        output.get_by_role("checkbox").check()
        expect(output).to_contain_text("on is True")
