"""`%lakeshore auto`: which code becomes a job. The jobs themselves run in `tests/notebook/test_auto.py`."""

import sys
import types

import pytest

from lakeshore.cell_jobs.client.command import Run
from lakeshore.errors import PickleRefused
from lakeshore.magics import completion
from lakeshore.notebook.render.text import place_text
from lakeshore.planes.place import machine_id


@pytest.fixture
def jobs(nb, monkeypatch, tmp_path):
    """The code of each job, without its padding, after `auto` has been switched on. None of it runs."""
    bodies = []

    def record(self, header, body, number):
        bodies.append("\n".join(line for line in body.splitlines() if line not in ("#", "pass")))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Run, "run", record)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("AUTO_TEST_TOKEN", "")
    monkeypatch.setattr("builtins.input", lambda prompt="": "typed")
    nb("%lakeshore auto gpu")
    return bodies


@pytest.mark.parametrize(
    ("before", "cell"),
    [
        ("", "x = 1\nx"),
        ("", "for input, target in [(1, 2)]:\n    print(input)\nprint(input)"),
        ("import pdb\nclass Config: pass\ncfg = Config()\ncfg.stop = pdb.set_trace", "train(cfg)"),
        ("input = [1]", "len(input)"),
        ("", "def ask():\n    return input()\ntrained = 1"),
        ("", "import getpass\ngetpass.getuser()"),
        ("", "from tqdm.auto import tqdm\nfor _ in tqdm(range(2)): pass"),
        ("from tqdm.notebook import tqdm", "list(tqdm(range(2)))"),
        ("", "import lakeshore\nlakeshore.run.log(loss=1)"),
        ("", "is_colab = 'google.colab' in str(get_ipython())"),
        ("", "!nvidia-smi"),
        ("", "ls"),
        ("", "%%time\n%env A=1\ntrain()"),
        ("", "%%capture\ntrain()"),
        ("", "%%bash\necho 1"),
        ("", "%timeit train()"),
        ("", "import torch\nif torch.cuda.is_available():\n    use_gpu = True\n    %env A=1"),
        ("", "if has_gpu():\n    os.environ['A'] = '1'"),
    ],
)
def test_ordinary_cells_are_jobs(nb, jobs, before, cell):
    nb(f"%%lakeshore local\nimport os\n{before}")
    assert nb.run(cell).out == ""
    assert jobs == [cell]


@pytest.mark.parametrize(
    ("before", "cell", "reason"),
    [
        ("", "name = input()\ny = 1", "input"),
        ("", "%%time\nname = input()", "input"),
        ("", "def ask():\n    return input()\nname = ask()", "input"),
        (
            "def ask(): return input()\ndef outer(): return ask()\ncalls = {'a': outer}",
            "calls['a']()",
            "input",
        ),
        ("class Chat:\n    def ask(self): return input()\nchat = Chat()", "chat.ask()", "input"),
        ("import functools\n@functools.cache\ndef ask(): return input()", "ask()", "input"),
        ("import functools\nask = functools.partial(max, key=lambda _: input())", "ask([1])", "input"),
        ("import getpass as g", "if len(''): g.getpass()", "input"),
        ("def f():\n    import getpass\n    getpass.getpass()", "if len(''): f()", "input"),
        ("", "if len(''): breakpoint()", "debugger"),
        ("import ipywidgets as w", "slider = w.IntSlider()", "widgets"),
        ("from ipywidgets import IntSlider as S\nsliders = [S()]", "sliders[0].value", "widgets"),
        ("", "import lakeshore\nq = lakeshore.SyncQueue('gpu')", "API"),
        ("from lakeshore import SyncQueue\nq = SyncQueue('gpu')", "q.name", "API"),
        ("import subprocess", "if len(''): subprocess.run(['pip', 'install', 'x'])", "installs"),
        ("", "%%bash\nfalse && pip install x\ntrue", "installs"),
        ("", "shell = get_ipython()", "shell"),
        ("", "if len(''):\n    !pip install x\n    device = 'cuda'", "installs"),
        ("get_ipython().register_magic_function(len, 'line', 'mine')", "%mine 1", "%mine"),
    ],
)
def test_a_cell_that_needs_the_kernel_says_why_in_one_line(nb, jobs, before, cell, reason):
    nb(f"%%lakeshore local\n{before}")
    ran = nb.run(cell)
    assert ran.error is None
    [line] = [line for line in ran.out.splitlines() if line.startswith("lakeshore:")]
    assert reason in line
    assert jobs == []


@pytest.mark.parametrize(
    "cell",
    [
        "",
        "# only a comment",
        "%who",
        "len?",
        "%cd .",
        "%env AUTO_TEST_TOKEN=1",
        "%%writefile made.py\nx = 1",
        "%%javascript\n1",
        "rows = %lakeshore ls",
        "%%capture\nif len(''):\n    !pip install x\n%load_ext storemagic",
        "import sys; sys.path.append('src')",
        "try:\n    import google.colab\n    IN_COLAB = True\nexcept ImportError:\n    IN_COLAB = False",
        "%%lakeshore local\nx = 1",
        "%%lakeshore local\n%%time\nx = 1",
        "%%time\n%%lakeshore local\nx = 1",
    ],
)
def test_a_cell_that_acts_on_the_kernel_runs_there_without_a_remark(nb, jobs, cell):
    ran = nb.run(cell)
    assert ran.error is None
    assert "lakeshore:" not in ran.out
    assert jobs == []


def test_the_code_around_the_kernels_lines_is_still_a_job(nb, jobs):
    nb(
        "import os\nos.environ['AUTO_TEST_TOKEN'] = 'secret'\n"
        "a = 1\n%cd -q \\\n .\n@str\ndef f(): 1\nb = 2; c = 3"
    )
    assert jobs == ["a = 1", "@str\ndef f(): 1\nb = 2; c = 3"]
    assert nb.names["os"].environ["AUTO_TEST_TOKEN"] == "secret"
    assert not {"a", "b", "c", "f"} & nb.names.keys()


def test_a_change_of_directory_that_jobs_do_not_follow_is_mentioned(nb, jobs, monkeypatch, tmp_path):
    (tmp_path / "sub").mkdir()
    assert "lakeshore:" not in nb.run("%cd sub").out
    monkeypatch.setattr(type(nb.plane), "placement", lambda self: {"directory": "/data/project"})
    assert "/data/project" in nb.run("%cd ..").out


def test_figures_stay_in_the_kernel_with_an_interactive_backend(nb, jobs, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", types.ModuleType("matplotlib"))
    sys.modules["matplotlib"].rcParams = {"backend": "module://ipympl.backend_nbagg"}
    assert "figures" in nb.run("import matplotlib\nmatplotlib.rcParams").out
    assert jobs == []


def test_auto_takes_effect_within_its_cell_every_time(nb, jobs):
    nb("%unload_ext lakeshore")
    for _ in range(2):
        nb("here = 1\n%load_ext lakeshore\n%lakeshore auto gpu\nthere = 1")
    nb("there = 2\n%lakeshore auto off\nhere = 2")
    assert jobs == ["there = 1", "there = 1", "there = 2"]
    assert nb("here") == 2


def test_auto_survives_a_reload_and_ends_with_unloading(nb, jobs):
    nb("%reload_ext lakeshore\na = 1")
    assert "run gpu" in nb.run("%lakeshore auto").out
    nb("%unload_ext lakeshore\n%load_ext lakeshore\nb = 1")
    assert "off" in nb.run("%lakeshore auto").out
    assert jobs == ["a = 1"]


def test_nested_and_silent_code_runs_in_the_kernel(nb, jobs):
    nb("%%lakeshore local\nget_ipython().run_cell('a = 1', store_history=True)")
    nb.shell.run_cell("b = 1", silent=True)
    nb.shell.run_cell("c = 1", store_history=False)
    assert jobs == []
    assert {"a", "b", "c"} <= nb.names.keys()


def test_local_is_a_plain_cell_when_auto_is_off(nb):
    assert nb("%%lakeshore local\nimport asyncio\nawait asyncio.sleep(0, 42)") == 42
    assert "-> 3" in nb.run("%%lakeshore local\nx = 1\n1 / 0").out


def test_auto_does_nothing_in_a_notebook_that_is_a_job(nb, monkeypatch):
    monkeypatch.setenv("LAKESHORE_NOTEBOOK", "train.ipynb")
    nb("%lakeshore auto gpu")
    assert "lakeshore:" not in nb.run("x = get_ipython()").out


@pytest.mark.parametrize("line", ["auto on", "auto off --fresh", "auto gpu --attach x", "auto ''", "local"])
def test_a_wrong_line_leaves_auto_off(nb, line):
    nb.refused(f"%lakeshore {line}")
    assert "off" in nb.run("%lakeshore auto").out


def test_consent_is_settled_when_auto_is_switched_on(nb, home):
    line = "%lakeshore auto gpu --plane http://127.0.0.1:9"
    assert isinstance(nb.run(line).error, PickleRefused)
    assert "off" in nb.run("%lakeshore auto").out
    nb(f"{line} --allow-pickled")
    assert "127.0.0.1:9" in (home / "allowed-planes.txt").read_text()


def test_completion(nb):
    assert completion._complete("%lakeshore auto o", lambda: nb.plane)[1] == ["off"]
    assert completion._complete("%%lakeshore l", lambda: nb.plane)[1] == ["local"]


@pytest.mark.parametrize(
    ("facts", "agent", "text"),
    [
        ({"machine": machine_id()}, None, "this machine (CPU)"),
        ({"accelerators": ["NVIDIA A100"]}, "ssh://ada@gpubox", "gpubox (NVIDIA A100)"),
        ({"accelerators": ["NVIDIA L4"] * 2, "is_node": True}, "ssh://cluster", "n17 (2 x NVIDIA L4)"),
        ({}, None, "n17 (CPU)"),
    ],
)
def test_the_status_line_names_the_host_and_its_hardware(facts, agent, text):
    hardware = {"machine": "other", "host": "n17", "is_node": False, "accelerators": [], **facts}
    assert place_text(hardware, agent) == text
