"""A submitted call gets the settings and environment variables of its notebook."""

import contextlib
import os
import subprocess
import sys

import pytest
from integration.served import Process
from support.projects import project
from support.stored_texts import assert_not_stored

from lakeshore import Dispatch, HttpDispatch, SyncQueue, thunk, wire
from lakeshore.base import posix
from lakeshore.cells.settings import call_variables as variables
from lakeshore.cells.settings import environment, of_notebook

SECRET = "tulip-" + os.urandom(6).hex()
PRELUDE = """import os, sys, logging, lakeshore
from lakeshore import thunk
def getenv(name):
    return os.environ.get(name.upper())"""
ARCADE = """
games = {}
mode = "easy"
LIMIT = 1
def register(name, kind):
    games[name] = kind
def set_mode(new):
    global mode
    mode = new
"""


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    root = tmp_path_factory.mktemp("surroundings")
    with project(root) as start_kernel:

        def started(**env):
            kernel = start_kernel(**env)
            kernel.ok(PRELUDE)
            return kernel

        yield started


@pytest.fixture(scope="module")
def kernel(start):
    kernel = start()
    kernel.ok("%lakeshore worker start child --process", "%lakeshore worker start thread")
    kernel.ok("q = lakeshore.SyncQueue('child')")
    return kernel


def result(kernel):
    return kernel.literal("value = %lakeshore result job --timeout 100", "value")


def call(kernel, code, line="child"):
    kernel.ok(f"%%lakeshore submit {line} --retries 0 -q -o job\n{code}")
    return result(kernel)


def log(kernel):
    return kernel.run("%lakeshore logs job").text


def envelope_of(kernel):
    with contextlib.closing(Dispatch(kernel.home / "dispatch.sqlite")) as plane:
        return bytes(plane.envelope(kernel.literal("str(job)")))


def file_of(kernel):
    name = wire.Envelope.from_bytes(envelope_of(kernel)).fn["parcel"]["environment"]["file"]
    return posix.private_folder("calls") / name


@pytest.mark.quick
def test_a_job_has_the_notebooks_environment_variables(kernel):
    kernel.ok("%env DATASET=full", f"%env HUB_TOKEN={SECRET}")
    assert call(kernel, "[getenv(name) for name in ('dataset', 'hub_token')]", "") == ["full", SECRET]
    assert call(kernel, "x = getenv('hub_token')\nx", "--cell") == SECRET
    assert_not_stored(envelope_of(kernel), SECRET, control="DATASET")
    kernel.ok("del os.environ['DATASET'], os.environ['HUB_TOKEN']")
    assert call(kernel, "[getenv(name) for name in ('dataset', 'hub_token')]", "") == [None, None]


def test_each_submit_of_a_loop_has_its_own_values_also_for_the_jobs_children(kernel):
    kernel.ok("""def parent():
    return lakeshore.SyncQueue('child').submit(thunk(getenv, 'fold'))
folds, ids = ['1', '2', 'a b ' * 2000], []
for os.environ['FOLD'] in folds:
    ids.append(q.submit(thunk(parent)))
del os.environ['FOLD']""")
    assert kernel.literal("[q.result(q.result(id, timeout=100), timeout=100) for id in ids] == folds")


def test_ranks_keep_their_own_variables(kernel):
    kernel.ok("os.environ.update(RANK='7', WORLD_SIZE='9', SPLIT='test')")
    kernel.ok("def three():\n    return [getenv(name) for name in ('rank', 'world_size', 'split')]")
    assert call(kernel, "three()", "--ranks 2") == ["0", "2", "test"]
    kernel.ok("del os.environ['RANK'], os.environ['WORLD_SIZE']")


def test_each_line_is_logged_once_and_the_notebook_does_not_overwrite_it(kernel):
    kernel.ok("""handlers = [logging.FileHandler('train.log', 'w'), logging.StreamHandler()]
logging.basicConfig(level=logging.INFO, format='<%(message)s>', handlers=handlers, force=True)
def say(text):
    logging.getLogger('train').info(text)
    return 1""")
    for text in ("one", "two"):
        call(kernel, f"say({text!r})")
        assert log(kernel).count(f"<{text}>") == 1
    kernel.ok("say('three')", "logging.basicConfig(level=logging.WARNING, handlers=[], force=True)")
    call(kernel, "say('four')")
    assert (kernel.folder / "train.log").read_text().split() == ["<one>", "<two>", "<three>"]


def test_warning_filters_apply_until_they_are_reverted(kernel):
    kernel.ok("""import warnings
def raises():
    try:
        warnings.warn('careful')
    except UserWarning:
        return True
    return False
with warnings.catch_warnings(action='error', category=UserWarning):
    job = q.submit(thunk(raises))""")
    assert result(kernel) is True
    assert call(kernel, "raises()") is False


def test_a_job_has_the_notebooks_settings(kernel):
    pytest.importorskip("sklearn")
    kernel.ok("""import decimal, sklearn, joblib
sklearn.set_config(transform_output='pandas')
decimal.getcontext().prec = 5
def output():
    found = [sklearn.get_config()['transform_output'], decimal.getcontext().prec]
    sklearn.set_config(transform_output='polars')
    return found""")
    for line in ("", "", "thread", "thread"):
        assert call(kernel, "output()", line) == ["pandas", 5]
    kernel.ok("""import lakeshore.joblib
with joblib.parallel_config(backend=lakeshore.joblib.Backend('child')):
    found = joblib.Parallel(2, batch_size=1, pre_dispatch=1)(joblib.delayed(output)() for _ in range(6))""")
    assert kernel.literal("found") == [["pandas", 5]] * 6
    kernel.ok("sklearn.set_config(transform_output='default'); decimal.getcontext().prec = 28")
    assert call(kernel, "output()") == ["default", 28]


def test_a_library_that_the_function_imports_has_its_settings(kernel):
    pytest.importorskip("torch")
    kernel.ok("""import torch, matplotlib
torch.set_default_dtype(torch.float64)
torch.manual_seed(5)
matplotlib.rcParams['lines.linewidth'] = 7
def late():
    import torch, matplotlib.pyplot as plt
    return [str(torch.ones(1).dtype), plt.plot([1])[0].get_linewidth(), torch.initial_seed() == 5]""")
    assert call(kernel, "late()") == ["torch.float64", 7, True]
    assert "lakeshore:" not in log(kernel)


def test_a_setting_that_uses_what_cannot_be_sent_is_refused(kernel):
    seen = kernel.run("""import numpy, threading
lock = (n for n in ())
with numpy.printoptions(formatter={'int': lambda x: str(lock)}):
    job = q.submit(thunk(lambda: int(numpy.power(2, 3))))""")
    assert seen.error == "CaptureError" and "generator" in seen.text


def test_set_up_statements_and_plug_ins_are_repeated(start, tmp_path):
    packages = tmp_path / "site-packages"
    packages.mkdir()
    (packages / "arcade.py").write_text(ARCADE)
    (packages / "arcade_pong.py").write_text("import arcade\narcade.register('pong', int)")
    kernel = start(PYTHONPATH=os.pathsep.join(filter(None, [str(packages), os.getenv("PYTHONPATH")])))
    kernel.ok("import arcade, arcade_pong", "arcade.set_mode('hard')", "arcade.LIMIT = 2")
    kernel.ok("""def play():
    import arcade
    found = [arcade.mode, arcade.LIMIT, sorted(arcade.games)]
    arcade.set_mode('spoiled')
    return found""")
    for _ in range(2):
        assert call(kernel, "play()", "") == ["hard", 2, ["pong"]]
    kernel.ok("arcade.LIMIT = 1")
    assert call(kernel, "play()", "") == ["hard", 1, ["pong"]]
    kernel.ok(
        "SIZE = 1\nclass Maze:\n    def size(self):\n        return SIZE", "arcade.register('maze', Maze)"
    )
    kernel.ok("def size():\n    return arcade.games['maze']().size()")
    for size in (3, 4, 3):
        kernel.ok(f"SIZE = {size}")
        assert call(kernel, "size()", "") == size
    assert call(kernel, "play()", "") == ["hard", 1, ["maze", "pong"]]
    kernel.ok("import pkgutil", "arcade.register('named', '__main__:Maze')")
    assert call(kernel, "pkgutil.resolve_name(arcade.games['named'])().size()", "--cell") == 3


def test_a_schedule_outlives_its_kernel_and_the_worker_of_another_kernel_has_its_variables(start, kernel):
    other = start()
    other.ok(f"%env NIGHT_TOKEN={SECRET}")
    assert call(other, "[getenv('night_token') for _ in 'a']", "thread") == [SECRET]
    other.ok("%%lakeshore submit child --cron '0 3 1 1 *' --name nightly\ngetenv('night_token')")
    other.ok("%env NIGHT_TOKEN=another")
    assert call(other, "getenv('night_token')") == "another"
    unneeded = file_of(other)
    assert unneeded.stat().st_mode & 0o777 == 0o600
    other.shut_down()
    assert not unneeded.exists()
    for _ in range(2):
        kernel.ok("job = q.run_schedule('nightly')")
        assert result(kernel) == SECRET


def test_an_old_file_is_removed_once_no_job_can_need_it(plane):
    name = environment.PrivateFiles(plane).write({"TOKEN": SECRET}, {})
    path = posix.private_folder("calls") / name
    queue = SyncQueue("late", dispatch=plane)
    id = queue.submit(thunk(pow, 2, 3))
    os.utime(path, (0, 0))
    environment.PrivateFiles(plane)
    assert path.exists()
    queue.cancel(id)
    environment.PrivateFiles(plane)
    assert not path.exists()


def test_a_shared_plane_stores_only_what_is_named(start, tmp_path):
    with Process(tmp_path, "--no-auth", "--log", "off") as server:
        kernel = start(LAKESHORE_URL=server.url, FROM_LOGIN="1")
        kernel.ok("%env DB_LOGIN=ann:tulip7", "%env MAX_TOKENS=512", f"%env HF_TOKEN={SECRET}")
        kernel.ok(
            "def read():\n    return [os.getenv('MAX_TOKENS'), len(getenv('hf_token')), getenv('db_login')]"
        )
        refused = kernel.run(f"%%lakeshore submit gpu --env HF_TOKEN={SECRET}\nread()")
        assert "--env" in refused.text
        assert SECRET not in refused.text
        shown = kernel.run("%%lakeshore submit gpu --env HF_TOKEN --text\njob = read()").text
        assert "DB_LOGIN" in shown
        id = kernel.literal("str(job)")
        with contextlib.closing(HttpDispatch(server.url)) as plane:
            stored = bytes(plane.envelope(id))
        assert_not_stored(stored, "tulip7", control=SECRET)
        name = wire.Envelope.from_bytes(stored).fn["parcel"]["environment"]["file"]
        (posix.private_folder("calls") / name).unlink()  # as on another machine

        def cli(*words):
            command = [sys.executable, "-m", "lakeshore.cli", *words]
            env = os.environ | {"LAKESHORE_URL": server.url}
            return subprocess.run(command, env=env, cwd=tmp_path, capture_output=True, text=True).stdout

        work = ["worker", "start", "--queue", "gpu", "--allow-pickled", "--once"]
        cli(*work)
        assert result(kernel) == ["512", len(SECRET), None]
        assert "DB_LOGIN" in log(kernel)
        for text in (shown, kernel.run("%lakeshore show job").text, cli("show", id, "--json")):
            assert "read" in text
            assert SECRET not in text

        kernel.ok("%%lakeshore submit gpu --retries 0\njob = (lambda: os.environ['FROM_LOGIN'])()")
        cli(*work)
        assert "--env FROM_LOGIN" in log(kernel)

        said = kernel.run("%%lakeshore run gpu --background --allow-pickled\nx = 1").text
        assert "them: DB_LOGIN, MAX_TOKENS\n" in said


@pytest.mark.parametrize(
    ("assignment", "is_stored"),
    [
        ("MAX_TOKENS=512", True),
        ("TOKEN_LIMIT=4096", True),
        ("USE_AUTH=false", True),
        ("MODEL=meta-llama/Llama-3.1-8B-Instruct", True),
        ("JUDGE_MODEL=gpt-4o-mini-2024-07-18", True),
        ("TOKEN=123456", False),
        ("MAX_PASSWORD=1234", False),
        ("MODEL_KEY=ab-12/cd", False),
        ("SERVICE=123e4567-e89b-12d3-a456-426614174000", False),
        ("AWS=wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY", False),
    ],
)
def test_quantities_and_models_are_no_credentials(assignment, is_stored):
    name, value = assignment.split("=")
    stored, _ = of_notebook.split({name: value})
    assert (name in stored) == is_stored


@pytest.mark.parametrize(
    ("name", "value", "is_taken"),
    [
        ("CUDA_VISIBLE_DEVICES", "3", True),
        ("CUDA_VISIBLE_DEVICES", "0", False),
        ("CUDA_VISIBLE_DEVICES", "", False),
        ("PATH", "/opt/laptop/bin", False),
        ("HF_HOME", "/no/such/folder", False),
        ("HF_HOME", "/usr/cache", True),
    ],
)
def test_a_worker_keeps_its_gpus_and_the_paths_of_its_machine(monkeypatch, name, value, is_taken):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3")
    sent = variables.Variables({name: value}, [], [], "another machine")
    changes, notes = variables.for_child(sent.packed(), None, is_automatic=False)
    assert (name in changes) == is_taken
    assert any(name in note for note in notes) != is_taken
