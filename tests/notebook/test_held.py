"""Variables stay with the worker: live objects, placeholders, and what remains when a worker dies."""

import psutil
import pytest
from support.cells import COUNT, HOLD, RUN
from support.far_plane import FAR, FarPlane
from support.long_form import LONG
from support.projects import project
from support.waiting import wait_until

LARGE = 4_000_000
"""The size of the array that `BIG` makes, in bytes."""
BIG = "np.random.default_rng(0).random(500_000)"
DATABASE = "import sqlite3\ndb = sqlite3.connect(':memory:')\ndb.execute('create table t (a)');"

THREAD = """
import queue, threading
asked, told = queue.Queue(), queue.Queue()
def serve(x):
    asked.get()
    told.put(x[0])
threading.Thread(target=serve, args=(big,)).start()
"""


@pytest.fixture(scope="module")
def far(tmp_path_factory):
    plane = FarPlane(tmp_path_factory.mktemp("far"))
    yield plane
    plane.close()


@pytest.fixture(scope="module")
def start(far, tmp_path_factory):
    with project(tmp_path_factory.mktemp("held")) as start:

        def with_numpy(**env):
            kernel = start(**{"LAKESHORE_URL": far.url, "LAKESHORE_LARGE_VARIABLE": "1M", **env})
            kernel.ok("import numpy as np")
            return kernel

        yield with_numpy


@pytest.fixture(scope="module")
def shared_kernel(start):
    return start()


@pytest.fixture
def k(shared_kernel, far):
    shared_kernel.ok("%reset -f", "import numpy as np", "!rm -rf runs go ../home/cache")
    far.n_bytes = 0
    return shared_kernel


def runs(kernel):
    return len((kernel.folder / "runs").read_text())


@pytest.mark.quick
def test_a_large_variable_crosses_the_link_only_when_a_plain_cell_uses_it(k, far):
    seen = k.run(FAR + f"big = {BIG}\nrow = big[:3]\nmean = round(big.mean(), 2)")
    assert "`big`, `row` stay with the worker" in seen.text
    assert k.ok("float(mean)") == "0.5"
    assert k.ok(FAR + "big += 1\nfloat(round(big.mean(), 2))") == "1.5"
    k.ok("print('big is done')", "%whos", "def later():\n    return big", FAR + "big", "!echo big")
    assert "not fetched yet: `big`, `row`" in k.run("%lakeshore status").text
    assert far.n_bytes < LARGE / 4
    assert (
        k.ok("type(big) is np.ndarray, np.shares_memory(big, row), float(round(big.mean(), 2))")
        == "(True, True, 1.5)"
    )
    assert k.ok("any(value is big for value in Out.values())") == "True"
    assert LARGE < far.n_bytes < 1.5 * LARGE


@pytest.mark.long
def test_each_job_of_a_sweep_starts_from_the_variable_that_stayed_with_the_worker(k, far):
    k.ok("lr = 9.0", FAR + f"big = {BIG}\nbig[0] = 0")
    cell = "lr = 9.0\nbig += lr\nprint(f'loss={abs(2 - big[0])}')\nnp.save('first.npy', big[0])"
    k.ok(FAR.replace("\n", " --grid lr=[1,2,4]\n") + cell, "ids = _lakeshore", "%lakeshore wait ids")
    assert k.ok("runs = %lakeshore table ids", "runs['loss'].tolist()") == "[1.0, 0.0, 2.0]"
    assert far.n_bytes < LARGE / 4
    assert "version of first.npy" in k.run("%lakeshore load").text
    assert k.ok(FAR + "lr, float(big[0])") == "(2, 2.0)"
    assert "changed after" not in k.run("%lakeshore load {ids[2]}").text
    assert k.ok("lr, float(big[0])") == "(4, 4.0)"

    # The notebook now has `big`, and only the changes to it stay with the worker.
    k.ok("alias = big", FAR.replace("\n", " --grid lr=[-1,-2]\n") + cell, "ids = _lakeshore")
    k.ok("%lakeshore wait ids")
    assert "have changed `big`" in k.run(FAR + "big[0]").text
    assert "loaded `big`" in k.run("%lakeshore load").text
    assert k.ok("lr, float(big[0]), alias is big") == "(-2, 2.0, True)"
    k.ok("%lakeshore load {ids[0]}")
    assert k.ok("lr, float(big[0]), alias is big") == "(-1, 3.0, True)"


@pytest.mark.long
def test_every_way_to_a_large_variable_sees_its_new_value(k, far):
    k.ok(
        f"import sys, pandas as pd\nbig = {BIG}\n"
        "held = {'w': big}\nview = big[:2]\nimport weakref; weak = weakref.ref(big)\n"
        "frame = pd.DataFrame(big, copy=False)\nboxed = np.array([None, None]); boxed[0] = big\n"
        "def first():\n    return big[0]\n"
        "class Model:\n    weights = big\n    def read(self): return big[0]\n"
        "def default(x=big): return x[0]\ndef frames(): return sys._getframe(1).f_globals['big'][0]"
    )
    ways = [
        "held['w'][0]",
        "first()",
        "globals()['b' + 'ig'][0]",
        "view[0]",
        "frame.iloc[0, 0]",
        "boxed[0][0]",
    ]
    ways += [
        "Model.weights[0]",
        "Model().read()",
        "default()",
        "weak()[0]",
        "frames()",
        "sys.modules['__main__'].big[0]",
    ]
    for n, way in enumerate(ways):
        k.ok(FAR + f"big += 1\nbig[0] = {n}")
        before = far.n_bytes
        assert k.ok(f"int({way})") == str(n), way
        assert far.n_bytes - before > LARGE, way
    assert k.ok("big[0] = 70", FAR + "int(held['w'][0])") == "70"


@pytest.mark.variants("module")
@pytest.mark.parametrize(
    ("setup", "read"),
    [
        ("import json; json.kept = big", "import json; first = json.kept[0]; del json.kept"),
        (
            THREAD,
            "asked.put(0); first = told.get()",
        ),
    ],
    ids=["module", "thread"],
)
def test_an_object_that_is_reachable_without_a_variable_is_fetched_at_once(k, setup, read):
    k.ok(f"big = {BIG}", setup, FAR + "big[0] = 3")
    assert k.ok(read, "int(first)") == "3"


def test_small_objects_that_a_held_variable_has_are_the_notebooks_own(k, far):
    k.ok("config = {'lr': 1}\nclass Model:\n    def __init__(self, config): self.config = config")
    k.ok(FAR + f"model = Model(config)\nmodel.weights = {BIG}\nmodel.losses = losses = [1]")
    assert (
        k.ok(
            "config['lr'] = 2\nlosses.append(2)",
            FAR + "model.losses.append(model.config['lr'] + 1)",
            "losses",
        )
        == "[1, 2, 3]"
    )
    far.kill_workers()
    assert k.ok("config['lr'] = 4", FAR + "model.config['lr'], model.losses is losses") == "(4, True)"
    assert far.n_bytes < LARGE / 4
    assert (
        k.ok("model.config is config, model.losses is losses, type(model) is Model") == "(True, True, True)"
    )


@pytest.mark.long
def test_assigning_or_deleting_a_name_needs_no_download_and_frees_the_worker(k, far):
    k.ok(
        "import weakref, json",
        FAR + f"a = {BIG}\nb = a + 1\nc = a + 2\njson.refs = [weakref.ref(x) for x in (a, b, c)]",
    )
    k.ok("a = 1\ndel b")
    assert k.ok(FAR + "c = None\n[ref() is None for ref in vars(json).pop('refs')]") == "[True, True, True]"
    assert far.n_bytes < LARGE / 4


@pytest.mark.long
@pytest.mark.parametrize("in_thread", [False, True])
def test_the_help_and_the_variable_view_of_vs_code_fetch_nothing(k, far, in_thread):
    """See `sendPythonInspectRequest` and vscodeGetVariableInfo.py in vscode-jupyter."""
    k.ok(FAR + f"big = {BIG}\nrows = [big, big]\nbox = slice(big)")
    request = """
import threading
def look(*values):
    global seen
    get_ipython().kernel.do_inspect('big', 3, 0)
    get_ipython().kernel.do_inspect('big.sum', 7, 0)
    seen = [(getattr(x, 'shape', None), hasattr(x, '__len__') and len(x), hasattr(x, 'size')) for x in values]
asking = threading.Thread(target=look, args=(big, rows, box))
"""
    request += "asking.start()\nasking.join()" if in_thread else "asking.run()"
    k.run(request, store_history=False)
    assert k.ok("seen") == "[((500000,), 500000, False), (None, 2, False), (None, False, False)]"
    assert far.n_bytes < LARGE / 4

    k.run("total = big.sum()", store_history=False)
    assert k.ok("bool(total == big.sum())") == "True"


def test_a_download_that_does_not_fit_in_memory_is_refused(k, far):
    k.ok(FAR + f"big = {BIG}", "import psutil\nfree = psutil.virtual_memory")
    k.ok("psutil.virtual_memory = lambda: free()._replace(available=1000)")
    seen = k.run("big.sum()")
    k.ok("psutil.virtual_memory = free")
    assert (seen.error, "%%lakeshore run q" in seen.text) == ("VariableTooLarge", True)
    assert k.ok("len(big)") == "500000"


def test_a_prune_keeps_what_the_notebook_has_not_fetched(k, far):
    k.ok(FAR + f"big = {BIG} * 3")
    far.kill_workers()
    far.command("prune", "--older-than", "0s")
    assert k.ok(FAR + "len(big)", "float(round(big.mean(), 1))") == "1.5"


def test_an_object_that_cannot_be_pickled_is_there_for_the_next_job(k, far):
    count = k.ok(FAR + DATABASE, "len(In) - 2")
    k.ok("rows = [(1,), (2,)]", FAR + "db.executemany('insert into t values (?)', rows);")
    k.ok("import os; os.environ['ANY_SETTING'] = '1'")
    assert k.ok(FAR + "db.execute('select sum(a) from t').fetchone()") == "(3,)"
    assert "only in the worker's process" in k.ok("del os.environ['ANY_SETTING']", "db")
    assert [k.run(code).error for code in ("db is None", "alias = db", "print(db)")] == ["NameError"] * 3
    assert "only in the worker's process" in k.run("db.commit()").text
    assert k.ok("try:\n    db.close()\nexcept NameError:\n    pass", FAR + "db.total_changes") == "2"

    far.kill_workers()
    seen = k.run(FAR + COUNT + "db.commit()")
    assert (seen.error, "`db`" in seen.text, f"Run cell {count} again" in seen.text) == (
        "VariableGone",
        True,
        True,
    )
    assert not (k.folder / "runs").exists()
    assert k.ok(FAR + DATABASE, FAR + "db.execute('select count(*) from t').fetchone()") == "(0,)"


def test_a_live_object_sees_what_a_plain_cell_changes_in_its_parts(k):
    k.ok(
        "settings = {'step': 1}",
        FAR + f"big = {BIG}\nsteps = ((s['step'], int(x[0])) for s, x in [(settings, big)] * 9)",
    )
    assert k.ok("settings['step'] = 2", FAR + "next(steps)") == "(2, 0)"
    assert k.ok("big[0] = 5", FAR + "next(steps)") == "(2, 5)"


@pytest.mark.long
def test_a_change_that_cannot_be_pickled_lasts_as_long_as_the_process(k, far):
    k.ok("state = {}", FAR + "state['steps'] = (n for n in range(9))")
    assert k.ok(FAR + "next(state['steps']), next(state['steps'])") == "(0, 1)"
    far.kill_workers()
    seen = k.run(FAR + "len(state)")
    assert (seen.value, "made to `state` no longer exists" in seen.text) == ("0", True)


def test_what_a_cell_writes_to_an_open_file_is_there_afterwards(k):
    assert (
        k.ok(
            FAR + "log = open('log.txt', 'w')\nlog.write('a');",
            FAR + "log.write('b');",
            "open('log.txt').read()",
        )
        == "'ab'"
    )


@pytest.mark.long
def test_a_cancelled_cell_keeps_the_live_objects(k):
    k.ok(FAR + DATABASE)
    seen = k.run(
        FAR.replace("\n", " --on-interrupt cancel\n") + "db.execute('insert into t values (1)')\n" + HOLD,
        then=k.interrupt,
    )
    assert seen.error == "InvocationCancelled"
    assert k.ok(FAR + "db.execute('select count(*) from t').fetchone()") == "(1,)"


@pytest.mark.long
def test_attaching_again_keeps_the_live_objects(k):
    k.ok("rows = [1]", FAR + f"steps = iter(len(r) for r in [rows] * 9)\nbig = {BIG}")
    cell = FAR + "big += next(steps)\n" + HOLD
    assert k.run(cell, then=k.interrupt).error == "Detached"
    assert k.run(cell, then=(k.folder / "go").touch, once="attached to job").error is None
    assert k.ok("rows.append(2)", FAR + "next(steps), int(big[0])") == "(2, 1)"
    assert runs(k) == 1


def test_keep_limits_what_is_stored(k, far):
    k.ok("history = []")
    k.ok(FAR.replace("\n", " --keep score\n") + f"big = {BIG} * 5\nhistory.append(1)\nscore = 3")
    assert (k.ok("score"), k.run("big.sum()").error, k.run("len(history)").error) == (
        "3",
        "NameError",
        "NameError",
    )
    assert (
        k.ok(FAR.replace("\n", " --keep 1K\n") + "small = [len(big), len(history)]", "small, history")
        == "([500000, 1], [1])"
    )
    assert k.run("big.sum()").error == "NameError"
    assert k.ok(FAR + "big += 1", "len(big)") == "500000"


def test_release_frees_the_worker_and_names_what_is_lost(k):
    pid = k.ok(FAR + DATABASE + f"\nbig = {BIG}\nimport os\nos.getpid()")
    assert "holds this notebook's objects" in k.run("%lakeshore status").text
    assert "`db` existed only there" in k.run("%lakeshore release").text
    assert k.ok("import psutil", f"psutil.pid_exists({pid})") == "False"
    assert (k.run(FAR + "db").error, k.ok(FAR + "len(big)")) == ("VariableGone", "500000")


def test_the_variables_of_a_job_can_be_loaded_later(k):
    k.ok(
        f"given = {BIG}",
        FAR + "given += 1\nmade = given * 2",
        FAR + "made += 1\nscore = 1\n",
        "job = _lakeshore",
    )
    k.ok("del made, score", "%lakeshore load {job}")
    assert k.ok("float(round(made.mean())), score") == "(4.0, 1)"


@pytest.mark.long
def test_an_edited_module_is_imported_again_and_other_live_objects_remain(k):
    module = k.folder / "held_tools.py"
    module.write_text("class Scale:\n    def factor(self): return 2\n")
    k.ok(
        "import held_tools, importlib",
        FAR + DATABASE + f"\nscale = held_tools.Scale()\nscale.weights = {BIG}",
    )
    assert k.ok(FAR + "isinstance(scale, held_tools.Scale), scale.factor()") == "(True, 2)"
    module.write_text("class Scale:\n    def factor(self): return 30\n")
    k.ok("importlib.reload(held_tools)")
    assert k.ok(FAR + "db.commit(), held_tools.Scale().factor(), scale.factor()") == "(None, 30, 30)"


@pytest.mark.long
def test_a_graph_lasts_from_one_cell_to_the_next(k):
    pytest.importorskip("torch")
    k.ok(
        "import torch",
        FAR + "w = torch.ones(2, requires_grad=True)\nwide = torch.ones(400_000, requires_grad=True)",
    )
    k.ok(FAR + "loss = (3 * w).sum() + wide.sum()", "float(loss.detach())", FAR + "loss.backward()")
    assert k.ok("w.grad.tolist(), int(wide.grad.sum())") == "([3.0, 3.0], 400000)"


PEEKS = [(True, False), (False, True), *([(False, False)] if LONG else [])]


@pytest.mark.long
@pytest.mark.parametrize(("peeks_before", "peeks_after"), PEEKS)
def test_a_new_kernel_reuses_jobs_whether_or_not_it_has_fetched_their_inputs(
    k, start, far, peeks_before, peeks_after
):
    cells = [
        f"given = {BIG} + {peeks_before + 2 * peeks_after}",
        FAR + COUNT + "given += 1\nmade = {'w': given * 2}",
        FAR + "import os\nmade['w'] += given\ngiven += 1\nscore = os.urandom(8)",
    ]
    first = start()  # other tests have changed libraries in the shared kernel
    first.ok(*cells[:2], "len(made), len(given)" if peeks_before else "", cells[2])
    expected = first.ok("float(made['w'].sum()), float(given.sum()), score")
    second = start()
    second.reuses = True
    second.ok(*cells[:2], "len(made), len(given)" if peeks_after else "", cells[2])
    assert second.ok(FAR + "float(made['w'].sum()), float(given.sum()), score") == expected
    assert second.ok("float(made['w'].sum()), float(given.sum()), score") == expected
    assert runs(k) == 1
    first.close()
    second.close()


@pytest.mark.long
def test_an_array_that_is_held_for_lack_of_room_keeps_its_views_and_aliases(k):
    k.ok(FAR + "medium = np.zeros(80_000)\nview = medium[:3]\nconfig = {'data': medium}")
    assert k.ok("config['data'] is medium, np.shares_memory(view, medium)") == "(True, True)"


@pytest.mark.long
def test_the_question_in_a_new_kernel_names_the_objects_that_are_gone(k, start):
    k.ok(FAR + COUNT + DATABASE)
    second = start()
    assert "cannot get `db`" in second.run(FAR + COUNT + DATABASE, answer="n").text
    assert second.ok(FAR + "db.execute('select 1').fetchone()") == "(1,)"
    assert runs(k) == 2
    pid = int(second.ok(FAR + "import os\nos.getpid()"))
    second.close(now=False)
    wait_until(lambda: not psutil.pid_exists(pid))


@pytest.mark.long
def test_on_a_local_file_no_plain_cell_meets_a_placeholder(start):
    local = start(LAKESHORE_URL="")
    local.ok(f"given = {BIG}", RUN + "given += 1\nmade = given * 2", RUN + "made += 1")
    assert (
        local.ok("[type(get_ipython().user_ns[name]).__name__ for name in ('given', 'made')]")
        == "['ndarray', 'ndarray']"
    )
    assert local.ok(RUN + "made += 1", "float(round(made.mean()))") == "5.0"


@pytest.mark.long
def test_a_job_that_used_a_vanished_object_can_be_attached_to(k, start):
    first = FAR + "steps = (n for n in range(9))"
    second = FAR + COUNT + "score = next(steps)"
    k.ok(first, "one = _lakeshore", second)
    jobs = eval(k.ok("one, _lakeshore"))
    again = start()
    for cell, job in zip((first, second), jobs, strict=True):
        again.ok(cell.replace("\n", f" --attach {job}\n", 1))
    assert (again.ok("score"), runs(k)) == ("0", 1)
    assert again.run(FAR + "next(steps)").error == "VariableGone"
    again.close()


@pytest.mark.long
def test_a_lost_change_stops_only_the_jobs_that_need_it(k):
    k.ok("rows = []", FAR.replace("\n", " --keep none\n") + "rows.append(1)", "%lakeshore release")
    assert k.ok(FAR + "'done' in dir()") == "False"
    assert k.run(FAR + "len(rows)").error == "VariableGone"


def test_a_misspelled_name_after_keep_is_rejected(k):
    assert k.run(FAR.replace("\n", " --keep totl\n") + COUNT + "total = 3").error == "UsageError"
    assert not (k.folder / "runs").exists()


@pytest.mark.long
def test_a_job_says_that_it_lacks_the_changes_of_an_interrupted_one(k):
    k.ok("losses = []")
    assert k.run(FAR + "losses.append(1)\n" + HOLD, then=k.interrupt).error == "Detached"
    (k.folder / "go").touch()
    seen = k.run(FAR + "len(losses)")
    assert (seen.value, "gets `losses` from before a job" in seen.text) == ("0", True)


ROW = "class Row:\n    def __init__(self, n): self.n, self.tags = n, [n]"
ROWS = "rows = [Row(n) for n in range(30_000)]"


@pytest.mark.long
def test_many_small_objects_keep_their_aliases_when_the_worker_dies(k, far):
    k.ok(ROW, "mine = [7]")
    assert "with the worker" in k.run(FAR + ROWS).text
    far.kill_job_processes()
    k.ok(f"{FAR}tags = rows[5].tags", f"{FAR}row = rows[6]", f"{FAR}rows[7].tags = mine")
    k.ok("tags.append(0); row.tags.append(1); mine.append(2)", f"{FAR}rows[8].tags.append(3)")
    far.kill_job_processes()
    look = "[each.tags for each in rows[5:9]], rows[5].tags is tags, rows[6] is row"
    assert k.ok(FAR + look) == k.ok(look) == "([[5, 0], [6, 1], [7, 2], [8, 3]], True, True)"


@pytest.mark.long
def test_many_small_objects_of_an_earlier_job_are_of_the_notebooks_class(k):
    k.ok(ROW, FAR + ROWS, "job = _lakeshore", "del rows", "%lakeshore load {job} rows")
    assert k.ok("{type(row) for row in rows} == {Row}") == "True"


@pytest.mark.long
def test_tools_look_at_a_placeholder_without_fetching_it(k, far):
    """This test is the last, since completion fills the memory that the shared kernel has to search."""
    k.ok(FAR + f"big = {BIG}")
    k.client.complete("bi", reply=True, timeout=60)
    k.client.inspect("big", reply=True, timeout=60)
    k.client.inspect("big.sum", reply=True, timeout=60)
    k.client.complete("big.s", reply=True, timeout=60)
    inspector = (
        "shown = [repr(value) for name, value in globals().items() "
        "if name == 'big' and not isinstance(value, type)]"
    )
    k.run(inspector, store_history=False)
    assert "ndarray, shape (500000,): stays with the worker" in k.ok("shown")
    assert far.n_bytes < LARGE / 4
