"""`%lakeshore undo`, and the history behind it."""

import random
import re
from pathlib import Path

import pytest
from waiting import wait_until

pytestmark = pytest.mark.slow
UNDO = "%lakeshore undo"


@pytest.fixture
def nb(notebook, monkeypatch):
    """A notebook that is saved before each cell, as when a person runs them."""
    monkeypatch.setenv("LAKESHORE_SNAPSHOT_EVERY", "0")
    return notebook()


def peek(nb, expression):
    """Evaluate an expression without making it the last cell."""
    seen = nb.run(f"print(repr(({expression})), end='')", store_history=False)
    assert seen.status == "ok", seen.text
    return seen.stdout


def refusal(nb, code):
    seen = nb.run(code)
    assert seen.status == "error"
    return seen.text


def test_an_undo_replaces_only_what_has_changed_and_can_be_undone(nb, folder):
    assert "no cell to undo" in refusal(nb, UNDO)
    nb.ok(
        "import pandas as pd, socket\ndf = pd.DataFrame({'x': [1, None]})\nlink = socket.socket()\n"
        "import matplotlib.pyplot as plt\nfig, ax = plt.subplots()\n"
        "class Net: pass\nmodel, other = Net(), Net()\nmodel.config = config = {}"
    )
    identities = "id(other), id(config), id(link)"
    before = peek(nb, identities)
    nb.ok("df = df.dropna()\ndf.to_csv('clean.csv')\nadded = []", "del model")
    assert "--force" in refusal(nb, f"{UNDO} --forse")
    assert "Did you mean undo?" in refusal(nb, "%lakeshore undoo")
    assert "kernel restore?" in refusal(nb, "%lakeshore restore 3")
    text = nb.run(f"# oops\n{UNDO}").text
    assert "Restored: model." in text
    assert "were not saved: link." in text
    assert peek(nb, "type(model) is Net, model.config is config, len(df)") == "(True, True, 1)"
    second = nb.run(UNDO).text
    assert "Restored: df.\nRemoved: added.\n" in second
    assert "undid cell [3] `df = df.dropna()`" in second
    assert "Changes to files" in second
    assert (peek(nb, "len(df)"), peek(nb, identities)) == ("2", before)
    assert (folder / "clean.csv").exists()
    assert re.search(r"4 +del model", nb.run("%lakeshore kernel history").text)
    nb.ok(*re.findall(r"%lakeshore kernel restore \d+", text))
    assert peek(nb, "len(df), 'model' in dir()") == "(1, False)"
    assert nb.ok(UNDO, "len(df)") == "2"
    assert "are not kept" in refusal(nb, "%lakeshore kernel restore 99")
    assert "cell of its own" in refusal(nb, f"{UNDO}\nlen(df)")


def test_losses_and_failures_are_named_before_anything_changes(nb, folder):
    (folder / "config.py").write_text("RATE = 1")
    (folder / "labels").touch()
    nb.ok(
        "import config, socket, tempfile\nclass Model:\n"
        "    def __setstate__(self, state): open('labels').close()\nmodel = Model()\nmodel.n = a = 1",
        "a = 2\nlink = socket.socket()\nscratch = tempfile.TemporaryDirectory(dir='.')",
    )
    assert "would lose:\n  link: " in refusal(nb, UNDO)
    assert peek(nb, "a, link.fileno() > 0") == "(2, True)"
    assert nb.ok(f"{UNDO} --force", "a, 'link' in dir()") == "(1, False)"
    assert list(folder.glob("tmp*"))
    nb.ok("config.RATE = model = a = 3")
    (folder / "labels").unlink()
    assert "fail to load:\n  model: FileNotFoundError" in refusal(nb, UNDO)
    assert peek(nb, "config.RATE, model, a") == "(3, 3, 3)"
    (folder / "labels").touch()
    assert nb.ok(UNDO, "config.RATE, type(model) is Model, a") == "(1, True, 1)"


def test_only_a_reloaded_module_keeps_its_globals(nb, folder):
    (folder / "config.py").write_text("OPTIONS = {'rate': 1}")
    (folder / "tools.py").write_text("SIZE = 1")
    nb.ok("import importlib, config, tools\nfrom config import OPTIONS")
    (folder / "tools.py").write_text("SIZE = 22")
    nb.ok("importlib.reload(tools)\nOPTIONS['rate'] = 9")
    assert "tools has been reloaded" in nb.run(UNDO).text
    assert nb.ok("OPTIONS is config.OPTIONS, OPTIONS['rate'], tools.SIZE") == "(True, 1, 22)"


def test_a_moment_that_was_not_saved_is_not_replaced_by_another(notebook):
    nb = notebook()
    nb.ok("import time\nclass Slow:\n    def __reduce__(self): return time.sleep(600)\nx = 1")
    nb.wait_until_saved()
    nb.ok("x = 2\nslow = Slow()", "x = 3\ndel slow")
    assert "just before cell [3] `x = 3` were not saved" in refusal(nb, UNDO)
    assert nb.ok("x") == "3"
    assert nb.ok("%lakeshore kernel restore 1", "x") == "1"


def test_the_history_stays_within_its_budget(nb):
    nb.ok("import os\n%env LAKESHORE_HISTORY_SIZE=5M")
    nb.ok(*(f"n = {n}\ndata = os.urandom(2 << 20)" for n in range(6)))
    nb.wait_until_saved()
    wait_until(lambda: nb.survey().size_bytes >> 20 == 8)
    assert nb.ok("%lakeshore kernel restore 4", "n") == "2"
    nb.ok("%env LAKESHORE_HISTORY_SIZE=0", "n = 7", UNDO)
    assert "deleted to save disk space" in refusal(nb, UNDO)
    nb.ok("%env LAKESHORE_HISTORY_SIZE=plenty")
    assert "'plenty' is not a size" in nb.run("pass").text


def test_unsaved_state_outside_the_variables_is_named(nb):
    pytest.importorskip("duckdb")
    nb.ok("n = 1", "import duckdb\nduckdb.sql('create table trips as from range(5)');", UNDO, "import duckdb")
    assert nb.ok("duckdb.sql('show tables').fetchall()") == "[]"
    nb.ok("duckdb.sql('create temp table stops as from range(5)');", "n = 2")
    assert re.search(r"(?i)Not undone, because.*duckdb", nb.run(UNDO).text)
    nb.ok("duckdb.sql('create table trips as from range(5)');")
    assert "`stops`" in refusal(nb, UNDO)
    assert "Restored: the database of `duckdb.sql`." in nb.run(f"{UNDO} --force").text


def test_a_training_step_on_a_device_is_undone(nb):
    pytest.importorskip("torch")
    step = "optimizer.zero_grad()\nmodel(torch.rand(3, device='gpu')).sum().backward()\noptimizer.step()"
    nb.ok(
        f"import sys\nsys.path.append({str(Path(__file__).parents[1])!r})\nimport standin, torch",
        "model = torch.nn.Linear(3, 1).to('gpu')\nrow = model.weight.data[0]\n"
        "optimizer = torch.optim.SGD(model.parameters(), 0.5, momentum=0.9)",
        step,
        step,
    )
    state = "row.device.type, row.cpu().tolist(), model.weight.cpu().tolist()"
    expected = peek(nb, state)
    nb.ok(UNDO, "del row", UNDO, "del optimizer", UNDO, "del model, optimizer", UNDO, step)
    assert peek(nb, state) == expected
    nb.ok("loss = model(row).sum()", "row += 1")
    assert "Repeat the forward pass" in nb.run(UNDO).text


SET_UP = """import random, numpy as np
random.seed(0)
class Box(list): pass
a, b, c, d = [], [], Box(), Box()
grid = np.zeros(10_000)
view = grid[:3]
def outline():
    seen = {}
    def walk(value):
        if not isinstance(value, list):
            return value
        if id(value) in seen:
            return f'#{seen[id(value)]}'
        seen[id(value)] = len(seen)
        return type(value) is Box, [*map(walk, value)]
    return walk([*map(globals().get, 'abcd')]), grid.sum(), view.tolist(), hash(random.getstate()[1])"""
CELLS = (
    "{0} = {1}",
    "{0} = Box({1})",
    "{0} = [{1}, {2}]",
    "{0}.append({1})",
    "{0}.append(random.random())",
    "{0}, {1} = {1}, {0}",
    "{0}.clear(); 1 / 0",
    "del {0}",
    "{0}",
    "view += 1",
    "view = grid[2:5]",
    "grid = grid + 1",
)


@pytest.mark.parametrize("seed", range(2))
def test_cells_undos_and_kills_give_the_results_of_a_plain_kernel_without_the_undone_cells(
    nb, notebook, seed
):
    plain = notebook("plain.ipynb", "python3")
    assert "needs a durable kernel" in refusal(plain, f"%load_ext lakeshore\n{UNDO}")
    draw = random.Random(seed)
    path = [[]]  # the cells that have led to each state which undos can return to
    by_count = {nb.run(SET_UP).count: []}
    for step in range(50):
        chance = draw.random()
        if step % 17 == 9:
            nb.kill()
        elif chance < 0.3 and len(path) > 1:
            nb.ok(UNDO)
            path.pop()
        elif chance < 0.4:
            count = draw.choice(list(by_count))
            nb.ok(f"%lakeshore kernel restore {count}")
            path.append(by_count[count])
        else:
            code = draw.choice(CELLS).format(*draw.sample("abcd", 3))
            path.append([*path[-1], code])
            by_count[nb.run(code).count] = path[-1]
        plain.ok(SET_UP, f"for code in {path[-1]}:\n    try: exec(code)\n    except Exception: pass")
        assert peek(nb, "outline()") == peek(plain, "outline()"), path[-1]
