"""A submitted call gives the result of the same call in the notebook, whichever worker runs it."""

import contextlib
import shutil

import pytest
from support.call_situations import MODES, NET, ONCE, ROUND_TRIP, SITUATIONS, TRAINER, TRIAL
from support.editable import AUTORELOAD, write
from support.far_plane import FarPlane
from support.long_form import LONG
from support.submitting import Submitter

WORKERS = ["api", "thread", *(["process", "detached"] if LONG else [])]


@pytest.fixture(scope="module", params=WORKERS)
def nb(request, tmp_path_factory):
    root = tmp_path_factory.mktemp("calls")
    with contextlib.closing(Submitter(root, request.param, one_folder=True)) as submitter:
        yield submitter


@pytest.fixture(scope="module")
def far(tmp_path_factory):
    """A notebook whose worker belongs to a server, and does not have the editable package."""
    root = tmp_path_factory.mktemp("far")
    with contextlib.closing(FarPlane(root / "server")) as plane:
        env = {"LAKESHORE_URL": plane.direct_url}
        with contextlib.closing(Submitter(root, "server", **env)) as submitter:
            submitter.url = plane.direct_url
            yield submitter


@pytest.mark.parametrize("name", SITUATIONS)
def test_two_jobs_give_the_result_of_a_direct_call(nb, name):
    files, cell, call, result, then = SITUATIONS[name]
    nb.enter(files, cell)
    assert nb.call(f"[{call}, {call}]") == [result, result]
    assert nb.kernel.value(then) is True
    assert nb.kernel.literal(call) == result


@pytest.mark.parametrize("name", SITUATIONS)
def test_a_worker_without_the_files_gives_it_too(far, name):
    files, cell, call, result, _ = SITUATIONS[name]
    far.enter(files, cell)
    repository = far.root / "repo"
    with far.busy():
        far.submit(call)
        far.ok("os.chdir('..')")
        shutil.rmtree(far.folder)
        hidden = repository.rename(far.root / "hidden")
    try:
        assert far.result() == result
    finally:
        hidden.rename(repository)


def test_the_automatic_worker_gives_it_too(tmp_path):
    names = [
        "a notebook's class is pickled",
        "a neighbor is imported in the function",
        "the call sets an editable global",
    ]
    with contextlib.closing(Submitter(tmp_path, "automatic")) as nb:
        for files, cell, call, result, _ in map(SITUATIONS.get, names):
            nb.enter(files, cell)
            assert nb.call(call) == result


def test_a_job_does_not_run_the_module_of_another_member(far, tmp_path):
    cell = (
        "def train():\n    import sys\n    sys.path.append('src')\n"
        "    import model\n    return model.AUTHOR, os.getpid()"
    )
    with contextlib.closing(Submitter(tmp_path, "server", LAKESHORE_URL=far.url)) as other:
        far.enter({"src/model.py": "AUTHOR = 'a'"}, cell)
        other.enter({"src/model.py": "AUTHOR = 'b'"}, cell)
        authors, pids = zip(far.call("train()"), far.call("train()"), other.call("train()"), strict=True)
        assert other.kernel.value("q.status(job)['fence']") == 1  # the new process needs no second claim
    assert authors == ("a", "a", "b")
    assert len(set(pids)) == 3


@pytest.mark.quick
def test_the_notebook_loads_the_model_that_a_job_has_saved(nb):
    save = "def train():\n    with open('best.pkl', 'wb') as file:\n        pickle.dump(Net(), file)"
    nb.enter({}, f"import pickle\n{NET}{save}")
    with nb.busy():
        nb.submit("train()")
        nb.ok(NET)  # the class's cell runs again
    nb.result()
    assert nb.ok("type(pickle.load(open('best.pkl', 'rb'))) is Net") == "True"


def test_queued_jobs_run_the_code_of_their_submission(nb):
    def version(n):
        return {"lab/losses.py": f"import lab.logs\ndef loss():\n    return {n}\n", "helper.py": f"N = {n}\n"}

    cell = "from lab.losses import loss\ndef train():\n    import helper\n    return loss(), helper.N"
    nb.enter({"lab/logs.py": ONCE, **version(1)}, AUTORELOAD, cell)
    try:
        with nb.busy():
            nb.submit("[train(), loss()]", "first")
            nb.write(version(22))
            assert "duplicate" not in nb.submit("[train(), loss()]", "second", flags="--text")
            again = nb.submit("[train(), loss()]", "again", flags="--text")
            assert ("duplicate" in again) == (nb.worker != "api")
            nb.write(version(333))
            assert nb.ok("loss()") == "333"
        assert (nb.result("first"), nb.result("second")) == ([(1, 1), 1], [(22, 22), 22])
    finally:
        nb.ok("%autoreload 0")
    nb.write(version(4444))  # the notebook now keeps the version that it has imported
    assert nb.call("train()") == (333, 4444)


def test_queued_jobs_have_the_state_of_their_submission(nb):
    nb.enter({"lab/queued.py": TRAINER}, "from lab import queued")
    with nb.busy():
        for lr in (1, 2, 3):
            nb.ok(f"queued.LR = {lr}")
            nb.submit("queued.fit()", f"job{lr}")
    assert [nb.result(f"job{lr}") for lr in (1, 2, 3)] == [1, 2, 3]


def test_a_pickle_that_only_names_an_editable_function_has_its_project(nb):
    nb.enter({"lab/named.py": TRAINER}, "from lab import named")
    for lr in (2, 3):
        call = "q.result(q.submit(thunk(named.fit).with_options(transport='pickle')))"
        assert nb.kernel.literal(f"named.LR = {lr}", call) == lr


def test_a_jobs_changes_to_an_editable_package_do_not_reach_the_next(nb):
    source = f"{TRAINER}SEEN = []\ndef see():\n    SEEN.append(1)\n    return len(SEEN)\n"
    nb.enter(
        {"lab/state.py": source}, f"from lab import state as trainer{TRIAL}", "from lab.state import fit, see"
    )
    assert nb.call("[trial(5), fit(), see(), see()]") == [5, 1, 1, 1]


def test_a_job_gets_the_utils_of_its_own_project(nb):
    for name in ("first", "second"):
        nb.enter({"utils.py": f"NAME = {name!r}"}, "def name():\n    import utils\n    return utils.NAME")
        assert nb.call("name()") == name


def test_a_job_imports_an_unnamed_module_as_submitted_or_says_that_it_has_not(nb):
    cell = "import pydoc\ndef build():\n    return pydoc.locate(open('name.txt').read())"
    nb.enter({"unnamed.py": "N = 1", "name.txt": "unnamed.N"}, cell)
    with nb.busy():
        nb.submit("build()")
        nb.ok("import time; time.sleep(0.05)")  # the times of files are coarse
        (nb.folder / "unnamed.py").write_text("N = 22")
    n, note = (22, "unnamed was edited") if nb.worker == "api" else (1, "unnamed.py has changed")
    assert nb.result() == n
    assert note in nb.log()


def test_a_traceback_shows_the_submitted_source(nb):
    nb.enter(
        {"bad.py": "def fail():\n    raise KeyError('old line')\n"},
        "def f():\n    import bad\n    bad.fail()",
    )
    with nb.busy():
        nb.submit("f()")
        nb.write({"bad.py": "def fail():\n    pass\n"})
    assert "raise KeyError('old line')" in nb.kernel.run("q.result(job, timeout=80)").error_text


@pytest.mark.parametrize(
    "way",
    [
        "q.result(q.submit(thunk(both, Mode.TRAIN)))",
        "lakeshore.udf(queue=q.name)(both)(Mode.TRAIN)",
        "lakeshore.Executor(q).submit(both, Mode.TRAIN).result()",
        "joblib.Parallel(2, backend=lakeshore.joblib.Backend(q))([joblib.delayed(both)(Mode.TRAIN)])[0]",
        "q.result(q.submit(thunk(both, Mode.TRAIN).with_options(ranks=2)))",
        "q.result(q.result(q.submit(thunk(parent, q.name))))",
    ],
)
def test_every_way_to_submit_has_the_same_modules(nb, way):
    cell = f"""
import joblib, lakeshore.joblib, trainer
from lab import ways
from modes import Mode{TRIAL}{ROUND_TRIP}
ways.LR = 3
def both(mode):
    import helper
    return trial(5), copied(mode), helper.Mode is type(mode), ways.fit()
def parent(queue):
    return str(SyncQueue(queue).submit(thunk(both, Mode.TRAIN)))
"""
    files = {
        "trainer.py": TRAINER,
        "lab/ways.py": TRAINER,
        "modes.py": MODES,
        "helper.py": "from modes import Mode",
    }
    nb.enter(files, cell)
    assert nb.kernel.literal(way) == (5, True, True, 3)


def test_load_applies_a_cells_changes_to_the_notebooks_own_module(nb):
    nb.enter({"trainer.py": TRAINER, "helper.py": "N = 2"}, "import trainer")
    nb.ok(f"%%lakeshore submit {nb.queue} --cell -o job\nimport helper\ntrainer.LR = 5\nrate = trainer.fit()")
    assert (nb.result(), nb.ok("trainer.LR")) == (5, "1")
    nb.ok("%lakeshore load job")
    assert (
        nb.ok("rate, trainer.fit(), trainer is sys.modules['trainer'], helper is sys.modules['helper']")
        == "(5, 5, True, True)"
    )


def test_a_worker_frees_the_objects_of_a_job_before_the_next(nb):
    cell = """
import gc, weakref
class Model:
    pass
def train():
    earlier = vars(sys).setdefault('models', [])
    earlier.append(weakref.ref(model))
    n_alive = sum(each() is not None for each in earlier)
    model.weights, model.cycle = b'x' * 50_000_000, model
    gc.collect(1)  # a long job's objects are old
    return len(earlier), n_alive
model = Model()
"""
    nb.enter({}, cell)
    n_earlier = range(4) if nb.worker == "api" else [0] * 4  # only those calls share a process
    assert nb.call("[train() for _ in range(4)]") == [(n + 1, 1) for n in n_earlier]


def test_sources_are_stored_once_and_without_unused_secrets(nb):
    files = {
        "zoo/__init__.py": "",
        "zoo/net_1.py": "N = 1  # a-sent-comment\n" + "#" * 3000,
        "zoo/api_keys.py": "KEY = 'an-unsent-key'",
        ".private/hidden.py": "VALUE = 'an-unsent-key'",
    }
    cell = """
sys.path.append(os.path.abspath('.private'))
import hidden, pickle
API_KEY = 'an-unsent-key'
class Client:
    def key(self):
        return API_KEY
def build(n):
    return importlib.import_module(f'zoo.net_{n}').N, pickle.loads is None
"""
    nb.enter(files, cell)
    assert nb.call("[build(1) for _ in range(5)]") == [(1, False)] * 5
    files = [file for file in (nb.root / "home").rglob("*") if file.is_file()]
    stored = b"".join(file.read_bytes() for file in files if "records" not in file.parts)  # those are private
    assert (stored.count(b"a-sent-comment"), stored.count(b"an-unsent-key")) == (1, 0)


def test_loaded_objects_have_the_classes_of_the_notebooks_modules(nb):
    nb.enter({"nets.py": NET + TRAINER, "modes.py": MODES}, "import modes, nets\nfrom nets import Net")
    cell = "from modes import Mode\nfrom nets import fit\nnet, mode = Net(), Mode.TRAIN"
    nb.ok(f"%%lakeshore submit {nb.queue} --cell -o job\n{cell}", "%lakeshore load job")
    assert nb.ok("type(net) is nets.Net, mode is modes.Mode.TRAIN, fit is nets.fit") == "(True, True, True)"


def test_a_reload_reaches_the_modules_of_a_job_as_it_does_those_of_the_notebook(nb):
    user = "from lab.reloaded import LR, version\ndef both():\n    return LR, version()\n"
    files = {
        "lab/reloaded.py": "LR = 1\ndef version():\n    return 1\n",
        "lab/user.py": user,
        "fresh.py": user,
    }
    nb.enter(
        files,
        "from lab import reloaded, user\ndef f():\n    import fresh\n    return user.both(), fresh.both()",
    )
    assert nb.call("f()") == ((1, 1), (1, 1))
    nb.write({"lab/reloaded.py": "LR = 22\ndef version():\n    return 22\n"})
    nb.ok("importlib.reload(reloaded)")
    assert nb.call("f()") == nb.kernel.value("f()") == ((1, 1), (22, 22))


def test_an_autoreloaded_function_keeps_the_globals_of_its_module(nb):
    cell = "from lab import twin\nfrom lab.twin import fit\ndef trial():\n    twin.LR = 5\n    return fit()"
    nb.enter({"lab/twin.py": TRAINER}, AUTORELOAD, cell)
    try:
        nb.write({"lab/twin.py": f"{TRAINER}assert LR\n"})
        assert nb.call("trial()") == 5
    finally:
        nb.ok("%autoreload 0")


def test_a_job_runs_the_edit_of_a_package_that_is_too_large_to_send(nb):
    file = nb.editable.package.with_name("large") / "__init__.py"
    padding = "#" * 1_100_000
    write(file, f"def version():\n    return 1\n{padding}")
    nb.enter({}, "import large\ndef version():\n    return large.version()")
    assert nb.call("version()") == 1
    write(file, f"def version():\n    return 22\n{padding}")
    nb.ok("importlib.reload(large)")
    assert nb.call("version()") == 22
