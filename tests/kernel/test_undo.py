"""`%lakeshore undo`, and the history behind it."""

import random
import re
import time

import ipykernel
import pytest
from support.cells import GATE
from support.long_form import LONG
from support.notebook import notebooks
from support.small_disk import mounted
from support.standins import STANDINS
from support.waiting import wait_until

from lakeshore.kernel.client.records import kernels_folder
from lakeshore.kernel.options import KernelFolder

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


@pytest.mark.long
def test_only_a_reloaded_module_keeps_its_globals(nb, folder):
    (folder / "config.py").write_text("OPTIONS = {'rate': 1}")
    (folder / "tools.py").write_text("SIZE = 1")
    nb.ok("import importlib, config, tools\nfrom config import OPTIONS")
    (folder / "tools.py").write_text("SIZE = 22")
    nb.ok("importlib.reload(tools)\nOPTIONS['rate'] = 9")
    assert "tools has been reloaded" in nb.run(UNDO).text
    assert nb.ok("OPTIONS is config.OPTIONS, OPTIONS['rate'], tools.SIZE") == "(True, 1, 22)"


@pytest.mark.long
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


@pytest.mark.long
def test_unsaved_state_outside_the_variables_is_named(nb):
    pytest.importorskip("duckdb")
    nb.ok("n = 1", "import duckdb\nduckdb.sql('create table trips as from range(5)');", UNDO, "import duckdb")
    assert nb.ok("duckdb.sql('show tables').fetchall()") == "[]"
    nb.ok("duckdb.sql('create temp table stops as from range(5)');", "n = 2")
    assert re.search(r"(?i)Not undone, because.*duckdb", nb.run(UNDO).text)
    nb.ok("duckdb.sql('create table trips as from range(5)');")
    assert "`stops`" in refusal(nb, UNDO)
    assert "Restored: the database of `duckdb.sql`." in nb.run(f"{UNDO} --force").text


@pytest.mark.long
def test_a_training_step_on_a_device_is_undone(nb):
    pytest.importorskip("torch")
    step = "optimizer.zero_grad()\nmodel(torch.rand(3, device='gpu')).sum().backward()\noptimizer.step()"
    nb.ok(
        f"import sys\nsys.path.append({str(STANDINS)!r})\nimport standin, torch",
        "model = torch.nn.Linear(3, 1).to('gpu')\nrow = model.weight.data[0]\n"
        "optimizer = torch.optim.SGD(model.parameters(), 0.5, momentum=0.9)",
        step,
        step,
    )
    state = "row.device.type, row.cpu().tolist(), model.weight.cpu().tolist()"
    expected = peek(nb, state)
    nb.ok(UNDO, "del row", UNDO, "del optimizer", UNDO, "del model, optimizer", UNDO, step)
    assert peek(nb, state) == expected


@pytest.mark.long
def test_an_autograd_graph_matters_to_an_undo_only_once_it_is_used(nb):
    pytest.importorskip("torch")
    forward = "y = model(torch.ones(3))"
    nb.ok("import torch\nmodel = torch.nn.Linear(3, 1)\nparts = [model, 1, torch.nn.LazyLinear(1)]", forward)
    for cell in ("n = 1", "parts[1] = 2", "del parts", "z = model(torch.zeros(3))"):
        nb.ok(cell)
        seen = nb.run(UNDO)
        assert seen.error is None, seen.text
        assert not re.search("graph|forward|Not undone", seen.text)
    assert nb.ok("y.backward()", "model.bias.grad.item()") == "1.0"

    nb.ok(forward, "y = 2 * model(torch.zeros(3))", UNDO)
    assert "lacks its autograd graph" in nb.run("y.backward()").text
    nb.ok(forward, "model.zero_grad()", UNDO)
    assert "Repeat the forward pass" in nb.run("y.backward()").text
    assert nb.ok(forward, "y.backward()", "model.bias.grad.item()") == "2.0"


OWNERS = """import asyncio, collections, dataclasses, enum, functools, logging, pathlib, socket, uuid
import ipywidgets, multiprocessing, numpy as np, pandas as pd
from multiprocessing import shared_memory
link = socket.socket()
class Owner:
    def __init__(self, *parts): self.parts, self.link = parts, [link]
def closure(items):
    def add(*_): items.append(link)
    return add
def counter(n=0):
    def count():
        nonlocal n
        n += 1
    return count
def button(callback):
    made = ipywidgets.Button()
    made.on_click(callback)
@dataclasses.dataclass(frozen=True)
class Config: rate: float = 0.1
later = asyncio.get_running_loop().call_later"""
DETACHING = {
    "x = np.zeros(2); owner = Owner(x)": "x += 1",
    "x = [1]; owner = Owner(x)": "x = [2]",
    "x = {1}; owner = Owner(x)": "del x",
    "x = [0]; owner = Owner()": "owner.parts = x; x.append(1)",
    "x = np.zeros(9); owner = Owner(x[2:4].reshape(1, 2))": "x += 1",
    "x = bytearray(9); owner = memoryview(x)[2:], link": "x[3] = 1",
    "x = pd.DataFrame({'a': [1.0]}); owner = Owner(x)": "x['b'] = 2",
    "x = {'deep': [{'log': []}]}; owner = Owner({'a': [x['deep'][0]['log']]})": "x['n'] = 1",
    "x = [{'n': n} for n in range(9000)]; owner = Owner([*map(list, [()] * 9000), x[8000]])": "x[0]['n'] = 7",
    "x = []; owner = Owner(closure(x))": "x.append(1)",
    "x = []; owner = Owner(x.append)": "x.append(1)",
    "x = []; owner = functools.partial(print, link, x)": "x.append(1)",
    "x = counter(); owner = Owner(x)": "x()",
    "class x: log = []\nowner = Owner(x())": "x.log.append(1)",
    "x = []; button(closure(x))": "x.append(1)",
    "x = []; owner = later(600, x.append, 1); del owner": "x.append(1)",
    "x = []; asyncio.create_task(asyncio.sleep(600, x));": "x.append(1)",
    "owner = multiprocessing.Array('d', 2); x = np.frombuffer(owner.get_obj())": "x += 1",
    "owner = shared_memory.SharedMemory(create=True, size=8); owner.unlink()\n"
    "x = np.ndarray(1, float, owner.buf)": "x += 1",
}
HARMLESS = {
    "x = []; owner = Owner([])": "x.append(1)",
    "x = []; button(lambda _: x.append(link))": "x.append(1)",
    "x = []; later(600, lambda: x.append(1));": "x.append(1)",
    "x = [[]]; kept = x[0]; owner = Owner(kept)": "x.append(1)",
    "x = pd.DataFrame({'a': [1.0], 'b': 's'}); owner = Owner(x.copy(), x[['a']], x.columns)": "x['c'] = 2",
    "x = ['a' * 99_999, (1, 2), np, Owner, Config(), uuid.uuid4(), pathlib.Path(), np.dtype(int), pd.NA,\n"
    "    logging.getLogger('x'), object(), closure, np.mean, np.int8(1)]\nowner = Owner(*x)": "x.append(1)",
    "@dataclasses.dataclass\nclass x(Owner):\n    def f(self): super().f()\nowner = Owner(x())": "x = 1",
    "x = enum.Enum('x', 'a b'); owner = Owner(x.a, x)": "x = 1",
}


@pytest.mark.long
def test_an_undo_is_refused_only_if_it_would_detach_a_variable_from_an_unsaved_owner(nb):
    nb.ok(OWNERS)
    for set_up, mistake in (HARMLESS | DETACHING).items():
        nb.ok(f"x = owner = None\n{set_up}", mistake)
        before = peek(nb, "id(globals().get('x'))")
        seen = nb.run(UNDO)
        assert seen.status == ("ok" if set_up in HARMLESS else "error"), (set_up, seen.text)
        if set_up in DETACHING:
            assert re.search(r"(?s)link between x and (owner|a widget|an asyncio).*--force", seen.text), (
                set_up
            )
            assert peek(nb, "id(globals().get('x'))") == before
    assert "Lost: the link between x and owner" in nb.run(f"{UNDO} --force").text


@pytest.mark.long
def test_an_undo_does_not_detach_a_tensor_or_a_global_of_a_module(nb, folder):
    pytest.importorskip("torch")
    (folder / "tools.py").write_text("owner = None")
    nb.ok("import socket, torch, tools\nx = torch.zeros(3)\nowner = x.numpy(), socket.socket()", "x += 1")
    assert "between x and owner" in refusal(nb, UNDO)
    nb.ok("x = torch.nn.Linear(1, 1)\nowner = x.weight.data, owner[1]", "x.eval();")
    assert "between x and owner" in refusal(nb, UNDO)
    nb.ok("owner = x.weight.clone(), x.weight.dtype, x.weight.device, owner[1]", "x.train();", UNDO)
    nb.ok("tools.owner = x, owner[-1]", "x.train();")
    assert "between x and tools.owner" in refusal(nb, UNDO)


@pytest.mark.long
@pytest.mark.parametrize("start", ["asyncio.create_task(fetch());", "poll()"])
def test_what_a_task_or_a_timer_has_done_is_undone_and_saved(notebook, folder, start):
    nb = notebook()

    def finish():
        nb.wait_until_saved()
        (folder / "go").touch()
        wait_until(lambda: not (folder / "go").exists())

    nb.ok(
        "import asyncio, os\nrows = []\ndef finish():\n    rows.append(1)\n    os.remove('go')\n"
        "async def fetch():\n    while not os.path.exists('go'): await asyncio.sleep(0.02)\n    finish()\n"
        "def poll():\n"
        "    finish() if os.path.exists('go') else asyncio.get_running_loop().call_later(0.02, poll)"
    )
    nb.wait_until_saved()
    nb.ok(start)
    finish()
    assert nb.ok(UNDO, "rows") == "[]"
    nb.wait_until_saved()
    nb.ok(start)
    finish()
    time.sleep(0.2)  # a person has sent the next cell
    nb.ok("rows.append(2)")
    assert nb.run(UNDO).error or nb.ok("rows") == "[1]"
    nb.ok(start)
    nb.kill()
    assert "an asyncio t" in nb.run("rows").text


@pytest.mark.long
def test_an_undo_keeps_what_a_task_has_done_before_the_cell(notebook, folder):
    nb = notebook()
    nb.ok(
        "import asyncio, os\nrows = []\nasync def fetch():\n    while True:\n"
        "        if os.path.exists('go'): rows.append(1); os.remove('go')\n"
        "        await asyncio.sleep(0.02)\nasyncio.create_task(fetch());"
    )
    nb.wait_until_saved()
    (folder / "go").touch()
    wait_until(lambda: not (folder / "go").exists())
    nb.ok("rows.append(2)")
    assert nb.run(UNDO).error or nb.ok("rows") == "[1]"


GATED = """import os, time
get_ipython().kernel._saver._budget.allowance = lambda *args, **options: 0
__import__('lakeshore.kernel.saving.cell_session').kernel.saving.budget._WAIT_SECONDS = 600
class Gated:
    def __reduce__(self):
        open('saving', 'w').close()
        while not os.path.exists('open'): time.sleep(0.01)
        return Gated, ()
gated, x = Gated(), 1"""


@pytest.mark.long
def test_requests_wait_for_a_save_until_an_interrupt(notebook, folder):
    nb = notebook()
    nb.ok(GATED)
    wait_until((folder / "saving").exists)
    cell = nb.send("x = 2")
    wait_until(lambda: nb.survey().n_cells)
    nb.interrupt()
    assert nb.wait(cell).status != "ok"
    (folder / "saving").unlink()
    wait_until((folder / "saving").exists)
    nb.client.complete("gat")
    cell = nb.send("x = 3")
    wait_until(lambda: nb.survey().n_cells)
    time.sleep(0.5)  # a save that gives way has done so by now
    (folder / "open").touch()
    nb.wait(cell)
    assert nb.ok(UNDO, "x") == "1"

    cells = [nb.send(code) for code in (GATE, "x = 4", "x = 5", "x = 6", UNDO)]
    wait_until(lambda: nb.survey().n_cells == len(cells))
    (folder / "go").touch()
    assert nb.wait(cells[-1]).status == "ok"
    assert "x = 4" not in nb.run("%lakeshore kernel history").text  # only the last cell has waited
    assert nb.ok("x") == "5"


@pytest.mark.long
@pytest.mark.skipif(ipykernel.version_info < (7,), reason="subshells need ipykernel 7")
def test_a_save_starts_again_if_a_subshell_runs_code(notebook, folder):
    nb = notebook()
    nb.ok(GATED)
    wait_until((folder / "saving").exists)
    (folder / "saving").unlink()
    nb.client.control_channel.send(nb.client.session.msg("create_subshell_request"))
    request = nb.client.session.msg("execute_request", {"code": "x = 2", "silent": True})
    request["header"]["subshell_id"] = nb.client.get_control_msg(timeout=60)["content"]["subshell_id"]
    nb.client.shell_channel.send(request)
    wait_until((folder / "saving").exists)
    (folder / "open").touch()


@pytest.mark.long
def test_a_recovery_does_not_advise_repeating_an_undo(nb):
    process = nb.process()
    nb.ok("get_ipython().kernel._saver._plan = lambda: None", "x = 3", f"# oops\n{UNDO}")
    refusal(nb, UNDO)
    process.kill()
    wait_until(lambda: not process.is_running())
    text = refusal(nb, "x")
    assert "The undo in cell [3] was not saved" in text
    assert "Run them again" not in text
    assert "[4]" not in text


@pytest.mark.long
def test_older_saves_give_way_to_the_users_files_and_a_failed_write_names_the_rest(folder, monkeypatch):
    with mounted(folder, 150), notebooks(folder, folder / "home") as open_notebook:
        monkeypatch.setenv("LAKESHORE_HOME", str(folder / "home"))
        nb = open_notebook()
        for code in ("import errno, os, numpy as np\nx = np.random.rand(50 << 17)", "x = x * 2"):
            nb.ok(code)
            nb.wait_until_saved()
        nb.ok("np.save('x', x)", "os.remove('x.npy')")
        for write in (
            "np.save('y', np.tile(x, 3))",
            "!head -c 150000000 /dev/zero > y.npy",
            (
                "try: open('y.npy', 'wb').write(bytes(150 << 20))\n"
                "except OSError as error:\n    os.remove('y.npy')\n    raise RuntimeError from error"
            ),
        ):
            assert re.search(r"saves of this kernel take 5\d.*`del`", nb.run(write).text), write
            assert "saves" not in nb.run("!rm -f y.npy\n1 / 0").text
        # While the disk was full, the keeper gave up its list of cells, so no cell would count as unsaved.
        wait_until(KernelFolder(kernels_folder() / nb.record.id).ledger.exists)
        nb.kill()
        assert nb.ok("len(x) >> 17") == "50"


@pytest.mark.long
def test_a_full_quota_deletes_the_older_saves_and_another_full_disk_does_not(nb):
    nb.ok("import errno, os", *["x = os.urandom(2 << 20)"] * 3)
    assert "saves" not in refusal(nb, "raise OSError(errno.ENOSPC, 'No space left on device', '/dev/full')")
    nb.ok("%lakeshore kernel restore 2")
    assert "older saves has freed" in refusal(nb, "raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))")
    assert "are not kept" in refusal(nb, "%lakeshore kernel restore 3")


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


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2 if LONG else 1))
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
