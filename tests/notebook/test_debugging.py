"""``%debug`` and ``%lakeshore debug`` open the frames of a job that has failed or was interrupted."""

import re

import pytest
from support.debugger import debug
from support.projects import project
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue
from lakeshore.base.short_ids import shorten_ids

MODULE = """\
import dataclasses
FACTOR = 3
@dataclasses.dataclass
class Scale:
    by: int
def scale(x):
    how = Scale(FACTOR)
    tripled = x * how.by
    return tripled / 0
"""
MEAN = "def mean(rows, n=1234):\n    total = n * 2\n    return total / len(rows)\n"
SPIN = (
    "def spin(n):\n    doubled = 2 * n\n    open('.started', 'w').close()\n    while True: time.sleep(0.01)\n"
)


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    with project(tmp_path_factory.mktemp("debugging")) as start:
        yield start


@pytest.fixture(scope="module")
def kernel(start):
    kernel = start()
    (kernel.folder / "scaling.py").write_text(MODULE)
    kernel.ok("%colors nocolor", "import importlib, threading, time, lakeshore, scaling, numpy as np")
    kernel.ok("%lakeshore worker start thread", "%lakeshore worker start process --process")
    kernel.ok("q = lakeshore.SyncQueue('thread')")
    return kernel


@pytest.fixture(scope="module")
def q(kernel):
    with Dispatch(kernel.literal("str(q.plane.path)")) as plane:
        yield SyncQueue("thread", dispatch=plane)


@pytest.fixture(params=["thread", "process"])
def submit(request):
    return f"%%lakeshore submit {request.param}"


def interrupt_once_started(kernel):
    wait_until((kernel.folder / ".started").exists)
    (kernel.folder / ".started").unlink()
    kernel.ok("%lakeshore interrupt _lakeshore")
    assert kernel.run("%lakeshore wait _lakeshore").error == "InvocationCancelled"


@pytest.mark.quick
def test_debug_opens_the_frame_of_a_failed_call(kernel, submit):
    kernel.ok("class Config:\n    def __init__(self): self.lr = 0.5", "EPOCHS = 7")
    cell = "def work(x):\n    config, n = Config(), EPOCHS\n    return scaling.scale(x)\njob = work(5)"
    seen = kernel.run(f"{submit} --wait\n{cell}")
    assert seen.error == "InvocationFailed"
    assert "%debug" in seen.text
    kernel.ok("EPOCHS = 8")
    opening, inner, _, outer, where, _ = debug(
        kernel, "p tripled, how, FACTOR", "up", "p config.lr, type(config) is Config, EPOCHS", "where"
    )
    assert "return tripled / 0" in opening
    assert inner == "(15, Scale(by=3), 3)"
    assert outer == "(0.5, True, 7)"
    assert re.findall(r"\)(\w+)\(\)", where) == ["work", "scale"]


@pytest.mark.parametrize(
    "call", ["q.result(job)", "list(q.stream(job))", "await lakeshore.Queue('thread').result(job)"]
)
def test_an_error_from_python_has_no_frames_of_lakeshore_and_opens_the_job(kernel, call):
    kernel.ok(MEAN + "job = q.submit(lakeshore.thunk(mean, []))")
    seen = kernel.run(call)
    assert seen.error == "InvocationFailed"
    assert "return total / len(rows)" in seen.error_text
    assert not re.search(r"lakeshore/\w+|hidden", seen.error_text)
    assert debug(kernel, "p total")[1] == "2468"


@pytest.mark.parametrize("header", ["submit thread --cell --wait", "run process --background"])
def test_the_frame_of_a_whole_cell_has_the_variables_of_the_job(kernel, header):
    kernel.ok("ratio = 'of the notebook'")
    kernel.run(f"%%lakeshore {header} --retries 0\nfor row in [1, 2]:\n    ratio = row / (2 - row)")
    assert kernel.run("%lakeshore wait _lakeshore").error == "InvocationFailed"
    assert debug(kernel, "p row, ratio")[1] == "(2, 1.0)"
    assert kernel.ok("ratio") == "'of the notebook'"


def test_a_job_with_ranks_has_the_frames_of_the_rank_that_failed(kernel):
    cell = "def train():\n    rank = int(__import__('os').environ['RANK'])\n    1 / (1 - rank)\njob = train()"
    kernel.run(f"%%lakeshore submit process --ranks 2 --retries 0 --wait\n{cell}")
    assert debug(kernel, "p rank")[1] == "1"


def test_a_failure_in_a_panel_is_opened_until_the_next_exception(kernel):
    kernel.run("1 / 0")
    kernel.ok(f"%%lakeshore submit thread --retries 0\n{MEAN}job = mean([], 21)")
    wait_until(lambda: debug(kernel, "p total")[1] == "42")
    kernel.run("mean([], 4)")
    assert debug(kernel, "p total")[1] == "8"
    assert debug(kernel, "p total", cell="%lakeshore debug job")[1] == "42"
    assert debug(kernel, "p total")[1] == "8"


@pytest.mark.parametrize(
    ("header", "ending"),
    [
        ("submit thread", "job = spin(21)"),
        ("submit process --resume", "job = spin(21)"),
        ("submit process --cell", "spin(21)"),
        ("run process --background", "spin(21)"),
    ],
)
def test_an_interrupted_job_shows_where_it_was(kernel, q, header, ending):
    kernel.ok(f"%%lakeshore {header}\n{SPIN}{ending}")
    interrupt_once_started(kernel)
    opening, answer, where, _ = debug(kernel, "p doubled", "where", cell="%lakeshore debug _lakeshore")
    assert "while True" in opening
    assert answer == "42"
    assert "lakeshore/" not in where
    assert q.status(kernel.value("_lakeshore"))["attempt"] == 1


def test_an_interrupted_cell_returns_its_variables_and_its_frames(kernel, q):
    request = kernel.send(f"%%lakeshore run process\n{SPIN}so_far = 5\nspin(so_far)")
    wait_until((kernel.folder / ".started").exists)
    (kernel.folder / ".started").unlink()
    (running,) = q.plane.invocations("process", state="running")
    assert q.interrupt(running["id"])
    assert kernel.wait(request).error == "InvocationCancelled"
    assert debug(kernel, "p doubled, so_far")[1] == "(10, 5)"


def test_a_new_kernel_debugs_the_code_as_it_was_and_requeue_says_that_it_runs_that(start, kernel):
    cell = "def work(x):\n    config = Config()\n    return scaling.scale(x)\njob = work(6)"
    kernel.ok("class Config:\n    def __init__(self): self.lr = 0.5")
    kernel.run(f"%%lakeshore submit thread --wait\n{cell}")
    job = kernel.value("job")
    (kernel.folder / "scaling.py").write_text("# Repaired.\n" + MODULE.replace("/ 0", "/ 2"))
    try:
        later = start()
        later.ok("%colors nocolor")
        opening, tripled, outer, config, _ = debug(
            later, "p tripled", "up", "p config", cell=f"%lakeshore debug {job}"
        )
    finally:
        (kernel.folder / "scaling.py").write_text(MODULE)
    assert re.search(r"-> 9 +return tripled / 0", opening)
    assert "scaling.scale(x)" in outer
    assert (tripled, config) == ("18", "Config(lr=0.5)")
    assert "code as it was submitted" in kernel.run("%lakeshore requeue job").text
    kernel.run("%lakeshore wait job")


def test_frames_leave_out_credentials_and_stay_small(kernel, q, submit):
    cell = """def leak():
    password = 'hunter' + '2-horse'
    alias, line = password, 'login ' + password
    config = {'lr': 0.25, 'api_key': 'swordfish' + '-abc-77'}
    url = 'postgres://me:' + 'pa55' + 'w0rd@db/x'
    big, lock = np.zeros(10**8, 'u1'), threading.Lock()
    many = [np.full(40_000, n) for n in range(100)]
    a, b, c, d, e, f = (np.full(40_000, n) for n in range(6))
    small = 'visible' + '-text'
    raise ValueError
job = leak()"""
    kernel.run(f"{submit} --wait\n{cell}")
    stored, _ = q.plane.post_mortem(kernel.value("job"))
    assert b"visible-text" in stored
    assert not re.search(rb"hunter2|swordfish-abc|pa55w0rd", stored)
    assert len(stored) < 1.1 * 2**20
    _, known, password, _ = debug(kernel, "p config['lr'], big.shape, small", "p password")
    assert known == "(0.25, (100000000,), 'visible-text')"
    assert "may contain a credential" in password


def test_small_objects_of_libraries_are_available_and_keep_their_identity(kernel):
    cell = """def work():
    import pathlib, dateutil.tz, pandas as pd
    df = pd.DataFrame({'n': [1, 2], 'token': ['the', 'cat']})
    kinds, days = df.token.astype('category'), pd.date_range('2020', periods=2)
    config = {'df': df, 'start': days[0], 'rng': np.random.default_rng(0), 'path': pathlib.Path('x')}
    zone, medium, same = dateutil.tz.tzoffset('z', 60), np.arange(20_000), df
    users = pd.DataFrame({'password': ['sword' + 'fish-1']})
    notes = pd.Series(['a', 'sk-' + 'Ab1' * 8])
    raise ValueError
job = work()"""
    kernel.run(f"%%lakeshore submit thread --wait\n{cell}")
    expected = {
        "p df.token.tolist(), kinds.cat.codes.tolist(), days[1].day": "(['the', 'cat'], [1, 0], 2)",
        "p config['df'].shape, config['start'].year, config['path'].name": "((2, 2), 2020, 'x')",
        "p config['rng'].random() == np.random.default_rng(0).random()": "True",
        "p zone.utcoffset(None).seconds, int(medium[-1]), same is df": "(60, 19999, True)",
        "p users": "may contain a credential",
        "p notes": "may contain a credential",
    }
    _, *answers, _ = debug(kernel, *expected)
    for wanted, answer in zip(expected.values(), answers, strict=True):
        assert wanted in answer


@pytest.mark.parametrize("header", ["submit thread --wait", "run process"])
def test_the_debugger_lists_chained_exceptions_and_opens_the_cause(kernel, header):
    if not kernel.literal("hasattr(__import__('IPython.core.debugger').core.debugger.Pdb, 'do_exceptions')"):
        pytest.skip("this debugger has no `exceptions` command")
    cell = """def parse(row):
    field = row.upper()
    return {}[field]
def load(rows):
    same = rows
    try:
        parse(rows[0])
    except KeyError as error:
        raise RuntimeError('bad row') from error
job = load(['x'])"""
    kernel.run(f"%%lakeshore {header}\n{cell}")
    _, listed, same, cause, field, _ = debug(
        kernel, "exceptions", "p same is rows", "exceptions 0", "p field"
    )
    assert listed.split() == "0 KeyError('X') > 1 RuntimeError('bad row')".split()
    assert "return {}[field]" in cause
    assert (same, field) == ("True", "'X'")


def test_a_sweep_opens_its_only_failed_job_or_names_the_failed_ones(kernel):
    def sweep(values):
        cell = f"def invert(n):\n    return 1 / n\nsweep = [invert(n) for n in {values}]"
        kernel.run(f"%%lakeshore submit thread --wait --retries 0\n{cell}")
        return kernel.literal("list(sweep)")

    sweep([1, 0])
    assert debug(kernel, "p n", cell="%lakeshore debug sweep")[1] == "0"
    ids = sweep([1, 0, 0.0])
    message = kernel.run("%lakeshore debug sweep").error_text
    assert [shorten_ids(id) in message for id in ids] == [False, True, True]
    assert "ZeroDivisionError" in message
    sweep([1, 2])
    assert "none of the jobs of sweep has failed" in kernel.run("%lakeshore debug sweep").error_text


def test_only_the_first_jobs_that_fail_at_one_place_keep_their_frames(kernel, q):
    define = "def typo(n):\n    X = np.random.random((200, 200))\n    return X.mena() if n else 1 / n\n"
    kernel.ok(f"%%lakeshore submit thread -q\n{define}jobs = [typo(n) for n in (1, 2, 3, 4, 5, 0)]")
    kernel.run("%lakeshore wait jobs")
    jobs = kernel.literal("list(jobs)")
    assert [len(q.plane.post_mortem(job)[0]) > 300_000 for job in jobs] == [True] * 3 + [False] * 2 + [True]
    note, n, _ = debug(kernel, "p n", cell=f"%lakeshore debug {jobs[4]}")
    assert ("at the same place as earlier jobs" in note, n) == (True, "1")
    q.delete(jobs[0])
    assert "repeat it with" in kernel.run(f"%lakeshore debug {jobs[4]}").text
    kernel.run(f"%lakeshore rerun {jobs[4]} --wait")
    assert debug(kernel, "p n", cell="%lakeshore debug _lakeshore")[1] == "5"


def test_the_first_error_is_shown_and_opened_while_the_retry_runs(kernel, q):
    cell = f"""{SPIN}def flaky():
    tried = lakeshore.run.attempt
    return spin(1) if tried > 1 else {{}}['first try']
job = flaky()"""
    kernel.ok(f"%%lakeshore submit process --retries 1 --quiet\n{cell}")
    wait_until((kernel.folder / ".started").exists)
    shown = kernel.run("%lakeshore stream job --text").text
    assert "an earlier attempt failed with KeyError" in shown
    assert "in flaky" in shown
    opening, tried, _ = debug(kernel, "p tried", cell="%lakeshore debug job")
    assert ("attempt 1 of job" in opening, tried) == (True, "1")
    interrupt_once_started(kernel)
    job = kernel.value("job")
    assert q.plane.post_mortem(job)
    q.delete(job)
    assert q.plane.post_mortem(job) is None


def test_a_job_that_has_timed_out_shows_where_it_was(kernel, submit):
    kernel.run(f"{submit} --wait --timeout 2 --retries 0\n{SPIN}job = spin(4)")
    (kernel.folder / ".started").unlink()
    assert debug(kernel, "p doubled")[1] == "8"


def test_a_job_without_frames_gets_the_reason(kernel):
    kernel.ok("%%lakeshore submit thread --wait\ndef fine(): pass\njob = fine()")
    assert "has succeeded" in kernel.run("%lakeshore debug job").error_text
    assert "already finished" in kernel.run("%lakeshore interrupt job").text
