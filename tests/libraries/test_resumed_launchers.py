"""A job resumes behind the decorators and the command lines of real libraries."""

import contextlib

import pytest
from support.resumed_calls import same_as_direct
from support.resuming import ALWAYS, CRASH, times_run
from support.submitting import Submitter

pytestmark = pytest.mark.slow

LOOP = f"""{CRASH}
import random
results = []
def fit(n, describe=str):
    random.seed(7)
    for step in range(n):
        reached(step, 3)
        results.append((random.random(), describe()))
"""
SCRIPTS = {
    "typer": "app = typer.Typer()\n@app.command()\ndef main(n: int = 1): fit(n)\napp(standalone_mode=False)",
    "fire": "class Tool:\n    def train(self, n=1): fit(n)\nfire.Fire(Tool, ['train', *sys.argv[1:]])",
    "absl": """
from absl import app, flags
flags.DEFINE_integer("n", 1, "", allow_override=True)
RATE = flags.DEFINE_float("rate", 0.5, "", allow_override=True)
for name in ["defined"]: reached(name, name)
def main(argv): fit(flags.FLAGS.n, lambda: (flags.FLAGS.n, RATE.value))
try: app.run(main)
except SystemExit as end: results.append(end.code)
""",
    "omegaconf": """
omegaconf.OmegaConf.register_new_resolver("twice", lambda n: FACTOR * n, replace=True)
FACTOR = 2
fit(5, lambda: omegaconf.OmegaConf.create({"size": "${twice:4}"}).size)
""",
    "hydra": """
import logging, pathlib, time
from hydra.core.hydra_config import HydraConfig
sys.argv[1:] = ["+n=5", "hydra.job.chdir=True"]
@hydra.main(version_base="1.3", config_path=None)
def main(config):
    home, folder = hydra.utils.get_original_cwd(), os.getcwd()
    for step in range(config.n):
        logging.getLogger("train").info("step %d", step)
        time.sleep(step == 3)  # the name of the directory has the second
        os.chdir(home)
        reached(step, 3)
        os.chdir(folder)
        results.append(HydraConfig.get().runtime.output_dir == folder)
    results.append([line[-6:] for line in pathlib.Path("train.log").read_text().splitlines()])
main()
results.append(os.path.exists("train.py"))
""",
}
START = """
import runpy, sys
def start():
    before, sys.argv = sys.argv, ["train.py", "--n", "5"]
    try: return runpy.run_path("train.py", run_name="__main__")["results"]
    finally: sys.argv = before
"""


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("launchers"), "thread", **ALWAYS)) as started:
        yield started


@pytest.mark.variants("typer", "omegaconf", "hydra")
@pytest.mark.parametrize("library", SCRIPTS)
def test_a_command_line_resumes(notebook, library):
    pytest.importorskip(library)
    notebook.enter({"train.py": f"{LOOP}\nimport {library}\n{SCRIPTS[library]}"})
    notes = same_as_direct(notebook, "start()", set_up=START, flags="--retries 2")
    assert times_run(notebook, 0) == 1, notes


def test_the_modes_of_pytorch_hold_within_their_functions_and_end_with_them(notebook):
    pytest.importorskip("torch")
    definitions = """
import torch
def modes():
    return torch.is_grad_enabled(), torch.is_inference_mode_enabled(), torch.is_autocast_enabled("cpu")
@torch.inference_mode()
@torch.autocast("cpu")
def evaluate(n):
    for step in range(n):
        reached(step, 3)
        results.append(modes())
@torch.no_grad()
def run(n):
    results.clear()
    evaluate(n)
    results.append(modes())
def train(n):
    return run(n), results, modes()
"""
    notebook.enter({})
    notes = same_as_direct(notebook, "train(5)", set_up=LOOP + definitions)
    assert times_run(notebook, 0) == 1, notes
